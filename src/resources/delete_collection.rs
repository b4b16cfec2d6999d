//! Delete of a collection: lists the objects and deletes them one by one, with limited concurrency.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kontiki_api::error::{ApiError, Result};
use kontiki_storage::Record;
use kontiki_store::split_key;

use super::options::DeleteOptions;
use super::{Answer, Request, delete, list};

/// Chosen for the throughput of the log.
const MAX_CONCURRENT_DELETES: usize = 32;

/// Deletes the listed objects and returns them as they were. Not atomic: on failure, some may already be deleted.
pub async fn delete_collection(request: &mut Request) -> Result<Answer> {
    // Validate the list and delete options before listing.
    list::Options::read(request)?;
    let options = DeleteOptions::read(request)?;
    delete::warn_of_default(request, &options);
    let Answer::List(found) = list::list(request).await? else {
        return Err(ApiError::internal("listing the objects to delete returned something other than a list"));
    };
    let (mut records, mut running) = (found.records.iter(), FuturesUnordered::new());
    loop {
        // Each deletion has a copy of the request, so it is made when its turn has come.
        while running.len() < MAX_CONCURRENT_DELETES
            && let Some(record) = records.next()
        {
            running.push(one(request, record.clone(), options.clone()));
        }
        match running.next().await {
            Some(deleted) => deleted?,
            None => break,
        }
    }
    Ok(Answer::List(found))
}

fn one(request: &Request, record: Arc<Record>, options: DeleteOptions) -> impl Future<Output = Result<()>> + use<> {
    let body = request.body.clone();
    let mut request = request.about(split_key(&request.resource, &record.key).1);
    // Webhooks get the options.
    request.body = body;
    async move {
        match delete::delete_object(&mut request, options).await {
            Err(error) if error.code != 404 => Err(error),
            _ => Ok(()),
        }
    }
}
