//! Defaults and validation of Job and CronJob, as in upstream's `pkg/apis/batch`.

pub mod cron;
mod cron_job;
mod job;
mod spec;
pub mod status;

pub use self::cron_job::CronJob;
pub use self::job::Job;
pub use self::spec::is_indexed;
use crate::Kind;

pub static KINDS: &[&dyn Kind] = &[&Job, &CronJob];
