//! Records why a member stopped itself, such as memory corruption, so that the status can report it after the restart.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_api::time::Time;
use kontiki_raft::Replica;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Checks;
use crate::records;
use kontiki_operations::status::finding::{FAILED, Finding};
use kontiki_server::config::Config;

/// How long after a start the failure is reported. Every start within a week of the failure reports it again.
const REPORT_TIME: Duration = Duration::from_secs(24 * 3600);
/// Short, because a hung disk may be the cause of the failure.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Failure {
    /// Unix seconds.
    time: i64,
    reason: String,
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("last-failure.json")
}

/// Waits until the replica fails, and returns the reason once it is on disk.
pub(crate) async fn record_failure(replica: &Replica, config: &Config) -> String {
    let reason = replica.failed().await;
    let path = file(&config.data_dir);
    let failure = Failure { time: Time::now().seconds, reason: reason.clone() };
    let writing = tokio::task::spawn_blocking(move || {
        let file = File::create(path)?;
        serde_json::to_writer(&file, &failure)?;
        // A disk that can't sync still shows the file to the next process.
        drop(file.sync_all());
        anyhow::Ok(())
    });
    if !matches!(timeout(WRITE_TIMEOUT, writing).await, Ok(Ok(Ok(())))) {
        tracing::warn!("can't record this failure, so the status won't show it after the restart");
    }
    reason
}

impl Checks {
    pub(super) fn last_failure(&self) -> Option<Finding> {
        let name = self.replica.name();
        let path = file(&self.baseline.config.data_dir);
        let message = match records::read::<Failure>(&path) {
            _ if self.started.elapsed() > REPORT_TIME => return None,
            Ok(Some(Failure { time, .. })) if Time::now().seconds - time > 7 * REPORT_TIME.as_secs() as i64 => {
                return None;
            }
            Ok(Some(Failure { time, reason })) => {
                format!("{name} stopped itself at {}: {reason}", Time::from_unix(time))
            }
            Ok(None) => return None,
            Err(error) => format!("{name} has stopped itself, and {error:#}"),
        };
        Some(FAILED.at(name, message))
    }
}
