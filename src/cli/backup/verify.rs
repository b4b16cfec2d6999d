//! `kontiki backup verify`: proves that the latest state can be restored.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use kontiki_api::time::unix_micros;
use kontiki_backup::credentials::Credentials;
use kontiki_backup::restore::Restored;
use kontiki_backup::state::Keep;
use kontiki_backup::stolen::{Assessment, KeySources};
use kontiki_backup::{SECOND, text_of};
use kontiki_console::duration;
use serde_json::json;

use super::open::OpenBackup;
use super::source::Source;
use super::{keys, stolen_keys};
use crate::encryption::EncryptionFlags;
use crate::progress::ProgressFlag;

/// How far the cluster's clock may be ahead of this machine's.
const MAX_CLOCK_SKEW: u64 = 300 * SECOND;

#[derive(Args)]
pub(super) struct Verify {
    #[command(flatten)]
    source: Source,
    /// Fail if the latest restore point is older than this. An idle cluster adds a restore point every hour
    #[arg(long, value_name = "duration", default_value = "2h", value_parser = duration)]
    max_age: Duration,
    #[command(flatten)]
    encryption: EncryptionFlags,
    #[command(flatten)]
    progress: ProgressFlag,
}

pub(super) fn run(flags: &Verify) -> anyhow::Result<()> {
    if flags.max_age.is_zero() {
        eprintln!("warning: --max-age 0 doesn't turn the check off: every backup is older than that");
    }

    let (repository, catalog) = flags.source.current_cluster()?;
    let backup = OpenBackup::from_catalog(repository, catalog, &flags.encryption, &flags.progress)?;
    let latest = backup.verify()?;
    ensure_no_stolen_keys(&backup, &latest, &flags.encryption)?;
    let state = &latest.state;
    let repository = &backup.repository;
    let time = text_of(state.time);
    let age = unix_micros().saturating_sub(state.time) / SECOND;

    // What a restore needs besides the backup.
    let mut needs = Vec::new();
    if repository.keys.is_empty() {
        needs.push("the cluster's pki directory".to_owned());
        needs.extend(crate::own_keys::other_required_files(state));
        eprintln!("warning: an unencrypted backup has no CAs and keys. A restore will need {}", needs.join(", and "));
    } else {
        let found = Credentials::newest(repository, &backup.catalog.listing, Some(&latest))?;
        let found = found.context("the newest CAs and keys can't be read")?;
        keys::check(&found.with_context(|| format!("{} lacks the CAs and keys", repository.files))?, state)?;
    }

    ensure!(
        state.time < unix_micros() + MAX_CLOCK_SKEW,
        "the backup ends at {time}, which is in the future: a clock is wrong"
    );
    ensure!(state.is_proven, "the state of {time} has no recorded hash yet, because the backup is catching up");
    ensure!(
        age <= flags.max_age.as_secs(),
        "the backup is healthy, but ends at {time}, {age}s ago, which is more than --max-age"
    );

    let cluster = format!("{:016x}", state.cluster);
    let hash = format!("{:016x}", state.hash);
    let objects = state.count();
    let text = format!("cluster {cluster} at {time}, {age}s ago: {objects} objects have the recorded hash {hash}\n");
    let report = json!({
        "cluster": cluster, "time": time, "ageSeconds": age, "revision": state.revision, "objects": objects, "hash": hash,
        "needs": needs,
    });
    flags.source.output.print(&text, &report);
    Ok(())
}

/// Fails if a restore of the latest state would install a stolen key.
fn ensure_no_stolen_keys(backup: &OpenBackup, latest: &Restored, encryption: &EncryptionFlags) -> anyhow::Result<()> {
    // A restore takes the keys of a later descendant. If that is unreadable, only this cluster's own keys can be restored.
    let assess_successor = || {
        let successor = backup.successor(encryption).ok()??;
        assess(&successor, &successor.restore(None, Keep::Few).ok()?).ok()
    };
    let assessment = assess_successor().map_or_else(|| assess(backup, latest), Ok)?;

    stolen_keys::warn_of_failed_lookup(&assessment);
    let Some(names) = stolen_keys::names(&assessment) else { return Ok(()) };
    bail!(
        "a restore would bring back keys that are marked as stolen ({names}), and needs --allow-stolen-keys. If an emergency has \
         paused the backup, write a new key to the --snapshot-encryption-key-file on every replica. If the cluster still \
         uses these keys, run `kontiki rotate emergency`"
    )
}

fn assess(backup: &OpenBackup, latest: &Restored) -> anyhow::Result<Assessment> {
    // Unreadable credentials install nothing. They fail the verification with their own error.
    let credentials = Credentials::newest(&backup.repository, &backup.catalog.listing, Some(latest))?.unwrap_or(None);
    let sources = KeySources { state: &latest.state, backed_up: credentials.as_ref(), supplied: &BTreeMap::new() };
    Ok(sources.assess(&*backup.repository.files))
}
