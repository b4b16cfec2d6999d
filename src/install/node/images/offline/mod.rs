//! Keeps the images of the operator's archives in containerd. What must never happen:
//!
//! - An archive or an image is removed, or an image loses a pin that isn't ours.
//! - An import delays the kubelet, or takes disk space that the kubelet would free again.
//! - An archive counts as imported before all files of its images are on disk.
//! - An image that the node has pulled since is replaced, unless its archive has to be imported anyway.

mod archive;
mod disk;
mod state;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_console::describe;

use self::archive::Contents;
use self::state::State;
use super::layers;
use super::repair::Repair;
use super::store::{self, Digests, Image, PIN_LABEL, PINNED};
use crate::host::{Check, Problem};
use crate::machine::Machine;
use crate::node::backoff::Backoff;
use crate::node::containerd::Config;
use crate::node::journal::ErrorLog;
use crate::units;

pub const ARCHIVE_DIR: &str = "/var/lib/kontiki-images";
/// Marks the pins that are ours to remove.
const PIN_OWNER_LABEL: &str = "io.kontiki.pinned-by";
const VIEW: &str = "kontiki-offline-image";

/// A file must look the same in two passes before it is read, because it may still be being copied.
const PASS_INTERVAL: Duration = Duration::from_secs(15);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);
/// Enough for many gigabytes on an SD card.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// One version of an archive that has needed an import.
struct Attempts {
    version: String,
    /// Kept so that waiting for disk space doesn't read the archive again and again.
    contents: Option<Contents>,
    /// A success doesn't reset this, so an image that the kubelet keeps deleting is imported less and less often.
    pacing: Backoff,
}

#[derive(Default)]
pub struct Importer {
    /// By file name.
    attempts: BTreeMap<String, Attempts>,
    /// Whether a pass has found no archive and removed our pins. Further such passes start no program.
    is_idle: bool,
}

pub fn run_forever(machine: &dyn Machine) {
    let mut importer = Importer::default();
    let mut errors = ErrorLog::default();
    loop {
        errors.record(machine, &format!("import the archives in {ARCHIVE_DIR}"), importer.pass(machine));
        machine.sleep(PASS_INTERVAL);
    }
}

impl Importer {
    pub fn pass(&mut self, machine: &dyn Machine) -> Result<()> {
        let names = archive_names(machine)?;
        let mut state = State::load(machine)?;
        if names.is_empty() && state.is_empty() && self.is_idle {
            return Ok(());
        }
        self.is_idle = false;

        // The pins come before any write, because removing an archive is how the operator frees a full disk.
        state.keep_only(&names);
        let images = store::list(machine)?;
        pin(machine, &state, &images)?;
        // A file that we haven't read yet may have any image, for example because it was renamed.
        if names.iter().all(|name| state.knows(name)) {
            unpin(machine, &state, &images)?;
            self.is_idle = names.is_empty();
        }
        state.save(machine)?;

        self.attempts.retain(|name, _| names.contains(name));
        for name in &names {
            if let Err(error) = self.import_if_due(machine, &mut state, name, &images) {
                let error = describe(&error);
                if state.set_error(name, &error) {
                    machine.report(&format!("error: failed to import {ARCHIVE_DIR}/{name}: {error}"));
                }
                state.save(machine)?;
            }
        }
        Ok(())
    }

    fn import_if_due(
        &mut self,
        machine: &dyn Machine,
        state: &mut State,
        name: &str,
        images: &BTreeMap<String, Image>,
    ) -> Result<()> {
        let path = format!("{ARCHIVE_DIR}/{name}");
        let version = machine.file_version(&path);
        let version = version.context("it must be a file outside of home directories, with a name in UTF-8")?;
        let is_complete = state.images_of(name).all(|image| images.contains_key(image));
        if state.is_imported(name, &version) && is_complete {
            return state.clear_error(machine, name);
        }

        let Some(attempts) = self.attempts.get_mut(name).filter(|attempts| attempts.version == version) else {
            let pacing = Backoff::new(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
            self.attempts.insert(name.into(), Attempts { version, contents: None, pacing });
            return state.clear_error(machine, name);
        };
        if units::state(machine, units::KUBELET)? != "active" {
            return Ok(());
        }

        // Waiting for disk space uses up no attempt, so the import follows as soon as there is room.
        let config = Config::load(machine)?;
        if let Some(contents) = &attempts.contents {
            disk::ensure_room(machine, &config, contents.new_bytes(machine, &config)?)?;
        }
        if !attempts.pacing.try_attempt(machine.elapsed()) {
            return Ok(());
        }
        let contents = match &mut attempts.contents {
            Some(contents) => contents,
            unread => {
                let contents = unread.insert(Contents::read(machine.open(&path)?)?);
                disk::ensure_room(machine, &config, contents.new_bytes(machine, &config)?)?;
                contents
            }
        };

        // If the power fails from here on, the next import repairs the files.
        state.begin_import(name, &contents.image_names);
        state.save(machine)?;
        let imported = import(machine, &config, &path)?;
        let list = imported.keys().cloned().collect::<Vec<_>>().join(", ");
        state.finish_import(name, &version, imported);
        state.save(machine)?;
        pin(machine, state, &store::list(machine)?)?;
        machine.report(&format!("imported {path}: {list}"));
        Ok(())
    }
}

fn import(machine: &dyn Machine, config: &Config, path: &str) -> Result<Digests> {
    let imported = store::import(machine, config, path, IMPORT_TIMEOUT)?;
    // The kubelet looks images up by their full names. containerd calls an image that has only a tag `import-DATE:TAG`.
    let is_full = |name: &String| store::full_tag(name).is_none_or(|full_name| full_name == *name);
    ensure!(
        !imported.is_empty() && imported.keys().all(is_full),
        "it has an image without a full name, such as docker.io/library/redis:7. Save each image by its name, and not by its ID"
    );

    let repair = Repair { machine, config, view: VIEW, timeout: IMPORT_TIMEOUT };
    for (name, digest) in &imported {
        layers::in_content_store(machine, config, digest)
            .and_then(|platforms| repair.restore_damaged_files(name, &platforms))
            .with_context(|| format!("failed to verify {name}"))?;
    }
    Ok(imported)
}

/// An image that is already pinned doesn't get our mark, so it keeps its pin for good.
fn pin(machine: &dyn Machine, state: &State, images: &BTreeMap<String, Image>) -> Result<()> {
    for (name, image) in images {
        if state.has_image(name) && image.label(PIN_LABEL) != Some(PINNED) {
            store::label(machine, name, &[(PIN_LABEL, PINNED), (PIN_OWNER_LABEL, "archive")])?;
        }
    }
    Ok(())
}

fn unpin(machine: &dyn Machine, state: &State, images: &BTreeMap<String, Image>) -> Result<()> {
    for (name, image) in images {
        if !state.has_image(name) && image.label(PIN_OWNER_LABEL).is_some() {
            store::label(machine, name, &[(PIN_LABEL, ""), (PIN_OWNER_LABEL, "")])?;
            machine.report(&format!("unpinned {name}, because no archive has it anymore"));
        }
    }
    Ok(())
}

/// Hidden files are what `rsync` and others write while they copy.
fn archive_names(machine: &dyn Machine) -> Result<Vec<String>> {
    let mut names = machine.list(ARCHIVE_DIR)?;
    names.retain(|name| !name.starts_with('.') && name != "lost+found");
    Ok(names)
}

/// The archives that aren't imported, and those that contradict each other.
pub fn problems(machine: &dyn Machine) -> Vec<Problem> {
    let warning = |message: String, fix: &str| Problem::warning(Check::Containerd, message, fix);
    let loaded = archive_names(machine).and_then(|names| Ok((names, State::load(machine)?)));
    let (names, mut state) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return vec![warning(describe(&error), "make it a readable directory, or remove it")],
    };
    state.keep_only(&names);

    let mut problems = Vec::new();
    for name in &names {
        let path = format!("{ARCHIVE_DIR}/{name}");
        if let Some(error) = state.error(name) {
            let fix = "remove the cause, or the file. The import is then repeated by itself";
            problems.push(warning(format!("{path} isn't imported: {error}"), fix));
        } else if !machine.file_version(&path).is_ok_and(|version| state.is_imported(name, &version)) {
            let fix =
                format!("wait for the import, which you can follow with: journalctl -f -u {}", units::NODE_REPAIR);
            problems.push(warning(format!("{path} isn't imported yet"), &fix));
        }
    }
    problems.extend(state.conflict().map(|conflict| {
        let message = format!("{conflict} in {ARCHIVE_DIR}. Pods get whichever was imported last");
        warning(message, "remove the outdated archive")
    }));
    problems
}

pub fn fuzz(input: &[u8]) {
    drop(Contents::read(input));
    drop(disk::Usage::parse(&String::from_utf8_lossy(input)));
}
