//! The task that marks stolen keys in the backup location (see `kontiki_backup::stolen`).
//!
//! This task is separate from the backup's jobs, because an emergency pauses those. It needs no backup key and no quorum, and nothing waits
//! for it. Every replica runs it, because each may have its own directory, or be the only one that reaches the bucket.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kontiki_backup::location::Location;
use kontiki_backup::stolen::{known_to_cluster, markers};
use kontiki_base::backoff::Backoff;
use kontiki_base::tasks;
use kontiki_operations::{Server, keys};
use kontiki_server::config::Config;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::loops::change_of;

const RETRIES: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(15));
/// How often deleted markers are written again. Requests to a bucket are billable.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const BUCKET_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) fn start(server: &Arc<Server>, config: &Config) {
    let Some(snapshots) = &config.snapshots else { return };
    let location = snapshots.location.clone();
    let task_server = server.clone();
    tasks::spawn_restarting("marks compromised keys in the backup", &server.context.serving, move || {
        run(task_server.clone(), location.clone())
    });
}

async fn run(server: Arc<Server>, location: Location) {
    let news = [server.context.replica.store().news(keys::TABLE)];
    let check_interval = match location {
        Location::Local(_) => DIRECTORY_CHECK_INTERVAL,
        Location::S3(_) => BUCKET_CHECK_INTERVAL,
    };
    let mut failures: u32 = 0;
    loop {
        let change = change_of(&news);
        let error = write_markers(&server, &location).await.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| failures == 0) {
            tracing::warn!(error, "failed to mark the stolen keys in the backup; retrying");
        }
        let pause = if error.is_some() { RETRIES.pause(failures) } else { check_interval };
        failures = if error.is_some() { failures.saturating_add(1) } else { 0 };
        *server.keys.marker_error.lock() = error;

        // Either the pause or a change of the keys ends the wait.
        let _ = timeout(pause, change).await;
    }
}

async fn write_markers(server: &Server, location: &Location) -> io::Result<()> {
    let stolen = known_to_cluster(&server.context.replica.store().view());
    if stolen.is_empty() {
        return Ok(());
    }
    let files = location.files();
    spawn_blocking(move || markers::write(&*files, &stolen)).await?
}
