//! The released functions that work on whole records. The server's own lists have [`Kept`] ones, and put each value together
//! only while it is sent.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

pub mod outside;

use std::sync::Arc;

use http::Response;
use kontiki_api::error::Result;
use kontiki_limits::body::Body;
use kontiki_limits::connections::Connection;
use kontiki_outgoing::external::Decided;
use kontiki_storage::{Kept, Record, View};
use serde_json::Value;

use super::commit::Plan;
use super::list::{List, Start};
use super::options::WriteOptions;
use super::selection::Selection;
use super::subresource::Strategy;
use super::update::{self, Update};
use super::versions::{Item, Listed};
use super::{Answer, Request, delete_collection::delete_listed, list, respond, versions};

fn opened(answer: Answer<Kept>) -> Answer {
    answer.map(|kept| kept.open())
}

pub async fn run(request: &mut Request) -> Result<Answer> {
    super::handle(request).await.map(opened)
}

pub async fn list(request: &mut Request) -> Result<Answer> {
    list::requested(request).await.map(Answer::List).map(opened)
}

pub async fn delete_collection(request: &mut Request) -> Result<Answer> {
    delete_listed(request).await.map(Answer::List).map(opened)
}

pub async fn select(
    request: &Request,
    view: &View,
    selection: Selection,
    from: Start,
    limit: usize,
) -> Result<(List, Selection)> {
    let (list, selection) = list::selected(request, view, selection, from, limit).await?;
    Ok((list.map(|kept| kept.open()), selection))
}

pub async fn converted(request: &Request, answer: Answer) -> Result<Answer> {
    versions::convert_answer(request, answer.map(Kept::from)).await.map(opened)
}

pub fn answer(request: &Request, answer: Result<Answer>, connection: &Arc<Connection>) -> Response<Body> {
    respond::encode(request, answer.map(|answer| answer.map(Kept::from)), connection)
}

pub fn takes_long(request: &Request, answer: &Result<Answer>) -> bool {
    respond::is_long(request, answer, |record| record.value.len())
}

pub fn decide(
    request: &mut Request,
    view: &View,
    options: &WriteOptions,
    strategy: Strategy,
    create: bool,
    uid: &str,
    make: impl FnOnce(&mut Request, Option<&Value>) -> Decided<Value>,
) -> Decided<Plan> {
    update::plan(request, view, Update { options, strategy, create, uid, excerpt: None }, make)
}

impl Listed {
    pub fn item(&mut self, record: Arc<Record>) -> Result<Item> {
        Ok(match self.item_of(record.clone().into())? {
            Item::Ready(message) => Item::Ready(message),
            Item::Later(_, length) => Item::Later(record, length),
        })
    }
}
