//! `kontiki snapshot save`: downloads a snapshot and verifies it.
//!
//! The command never fails over. With `--stale` or `--at`, the content depends on the replica, and a download of the whole state
//! should not move to another machine or link unasked.

use std::io::{self, BufReader, Seek, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use http_body_util::BodyExt;
use kontiki_api::time::Time;
use kontiki_arguments::OutputFile;
use kontiki_backup::location::create_file;
use kontiki_console::block_on;
use kontiki_console::connection::{ConnectionFlags, Request};
use kontiki_console::moment::moment;
use kontiki_console::output::OutputFlag;
use kontiki_operations::snapshot::SNAPSHOT;
use kontiki_storage::{SnapshotHeader, check_archive};
use kontiki_undo::history::archive::Archive;
use tokio::time::timeout;

use super::json_report;

/// The longest time without data from the server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Args)]
pub(super) struct SaveFlags {
    /// File to write, or - for stdout. It contains every Secret in the cluster
    file: OutputFile,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Skip the linearizable read and save the replica's own state, which may be outdated. Works without a quorum
    #[arg(long)]
    stale: bool,
    /// Save the objects as they were just before this time, or this long ago, for example 14:05, yesterday or 10m
    #[arg(long, value_name = "time", value_parser = moment, conflicts_with = "stale")]
    at: Option<Time>,
    #[command(flatten)]
    output: OutputFlag,
}

struct Saved {
    header: SnapshotHeader,
    bytes: u64,
}

pub(super) fn run(flags: &SaveFlags) -> anyhow::Result<()> {
    let Saved { header, bytes } = match flags.file.path() {
        Some(path) => save_to_file(path, flags)?,
        None => save_to_stdout(flags)?,
    };
    let text = format!(
        "{}: {} objects at revision {}, state hash {:016x}\n",
        flags.file, header.records, header.revision, header.hash
    );
    flags.output.print_beside(&flags.file, &text, &json_report(&header, bytes)?);
    Ok(())
}

fn save_to_file(path: &Path, flags: &SaveFlags) -> anyhow::Result<Saved> {
    // The file is replaced, which must not happen to a device or a pipe.
    let is_special = path == "/dev/stdout" || path.metadata().is_ok_and(|found| !found.is_file());
    ensure!(!is_special, "{} is not a regular file: name a file, or use - for stdout", path.display());

    create_file(path, |file| {
        let bytes = block_on(download(flags, |data| file.write_all(data)))?;
        file.rewind()?;
        let header = check_archive(BufReader::with_capacity(BUFFER_BYTES, file), None);
        Ok(Saved { header: header.with_context(|| path.display().to_string())?, bytes })
    })
}

/// Verifies the snapshot as it passes through, so that no copy of the Secrets touches the disk.
fn save_to_stdout(flags: &SaveFlags) -> anyhow::Result<Saved> {
    flags.file.reject_terminal()?;
    let mut stdout = flags.file.create()?;
    let (mut reader, mut to_verifier) = io::pipe()?;
    let verifier = std::thread::spawn(move || {
        let header = check_archive(BufReader::with_capacity(BUFFER_BYTES, &mut reader), None);
        // Keep reading, so that a corrupt snapshot isn't reported as a broken pipe.
        io::copy(&mut reader, &mut io::sink())?;
        header.context("the snapshot that was written to stdout is unusable")
    });

    let bytes = block_on(download(flags, |data| stdout.write_all(data).and_then(|()| to_verifier.write_all(data))))?;
    drop(to_verifier);
    let header = verifier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    Ok(Saved { header, bytes })
}

/// Passes the snapshot to `write`, and returns its size.
async fn download(flags: &SaveFlags, mut write: impl FnMut(&[u8]) -> io::Result<()>) -> anyhow::Result<u64> {
    let archive = Archive::new(flags.connection.cluster()?.pinned());
    let cluster = archive.cluster();
    let response = match flags.at {
        Some(at) => archive.snapshot(at).await?,
        None => {
            let path = if flags.stale { format!("{SNAPSHOT}?resourceVersion=0") } else { SNAPSHOT.to_owned() };
            cluster.stream(&Request::get(path).timeout(IDLE_TIMEOUT)).await?
        }
    };

    let mut body = response.into_body();
    let mut next_frame = async || {
        let frame = timeout(IDLE_TIMEOUT, body.frame())
            .await
            .with_context(|| format!("{} does not answer", cluster.server()))?;
        frame.transpose().context("the connection was lost during the snapshot")
    };
    let mut bytes = 0;
    while let Some(frame) = next_frame().await.map_err(|error| cluster.name_alternatives(error))? {
        if let Ok(data) = frame.into_data() {
            write(&data).context("writing the snapshot")?;
            bytes += data.len() as u64;
        }
    }
    Ok(bytes)
}
