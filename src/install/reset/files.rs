//! Moves a machine's data and keys aside, and deletes what was moved aside.
//!
//! Each *area* is a directory in which we know our entries by name. They move to a subdirectory `reset-TIME` of the area, which
//! keeps them on their file system. Nothing outside such a subdirectory is ever deleted.

use std::collections::BTreeSet;
use std::fmt;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_api::codec::yaml;
use kontiki_api::time::Time;
use serde_json::Value;

use super::membership::is_member_file;
use super::mounts;
use crate::machine::{Access, Entry, Machine};
use crate::record::Role;
use crate::step::{Effects, Step, Task};
use crate::{paths, units};

pub(super) const KUBELET_DIR: &str = "/var/lib/kubelet";

#[derive(Debug)]
struct Area {
    directory: &'static str,
    is_used_by: fn(Role) -> bool,
    is_ours: fn(&str) -> bool,
}

/// The generated configuration comes last, because a repeated reset needs the machine's record.
static AREAS: [Area; 4] = [
    Area { directory: paths::DATA_DIR, is_used_by: Role::is_member, is_ours: paths::is_member_data },
    Area {
        directory: KUBELET_DIR,
        is_used_by: Role::is_node,
        // A checkpoint such as `cpu_manager_state` keeps a kubelet with other settings from starting.
        is_ours: |name| name == "pki" || name.ends_with("_state"),
    },
    Area {
        directory: "/etc/kubernetes",
        is_used_by: Role::is_node,
        is_ours: |name| matches!(name, "bootstrap.conf" | "kubelet.conf"),
    },
    Area { directory: "/etc/kontiki", is_used_by: |_| true, is_ours: |name| name == "generated" },
];

/// The name of one reset's subdirectories, such as `reset-20270102T150405Z`.
#[derive(Debug, Clone)]
pub(super) struct AsideName(String);

impl AsideName {
    pub fn parse(name: &str) -> Option<AsideName> {
        let shape = name.replace(|c: char| c.is_ascii_digit(), "0");
        (shape == "reset-00000000T000000Z").then(|| AsideName(name.to_owned()))
    }

    /// A machine without a battery can see the same time twice.
    pub fn unused(machine: &dyn Machine) -> Result<AsideName> {
        let mut used = BTreeSet::new();
        for area in &AREAS {
            used.extend(machine.list(area.directory)?);
        }

        let mut seconds = i64::try_from(machine.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())?;
        loop {
            let name = format!("reset-{}", Time::from_unix(seconds).to_string().replace(['-', ':'], ""));
            if !used.contains(&name) {
                return Ok(AsideName(name));
            }
            seconds += 1;
        }
    }
}

impl fmt::Display for AsideName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The subdirectories that resets have created in `directory`.
pub(super) fn aside_directories(machine: &dyn Machine, directory: &str) -> Result<Vec<String>> {
    let names = machine.list(directory)?;
    Ok(names.iter().filter_map(|name| AsideName::parse(name)).map(|name| format!("{directory}/{name}")).collect())
}

/// The subdirectories that resets have created in all areas.
pub(super) fn all_aside_directories(machine: &dyn Machine) -> Result<Vec<String>> {
    let mut directories = Vec::new();
    for area in &AREAS {
        directories.extend(aside_directories(machine, &mounts::resolve(machine, area.directory)?.path)?);
    }
    Ok(directories)
}

/// What a reset would move and delete.
pub(super) struct Inventory {
    pub aside_name: AsideName,
    /// The subdirectories of this reset and of earlier ones.
    pub deletable: BTreeSet<String>,
    /// The reasons why the reset would be incomplete, as sentences.
    pub obstacles: Vec<String>,
    moves: Vec<MoveAside>,
    configured: Protected,
}

impl Inventory {
    /// `role` is `None` on a machine that has already been reset.
    pub fn take(machine: &dyn Machine, role: Option<Role>, aside_name: AsideName) -> Result<Inventory> {
        let operator_config = read_config(machine, paths::OPERATOR_REPLICA_CONFIG)?;
        let configured = Protected::configured(machine, &operator_config)?;
        let mut deletable = BTreeSet::from_iter(all_aside_directories(machine)?);

        let mut moves = Vec::new();
        for area in AREAS.iter().filter(|area| role.is_some_and(area.is_used_by)) {
            let directory = mounts::resolve(machine, area.directory)?.path;
            let aside = format!("{directory}/{aside_name}");
            deletable.insert(aside.clone());
            moves.push(MoveAside { area, directory, aside, configured: configured.clone() });
        }

        let mut obstacles = Vec::new();
        for (setting, default) in [("data-dir", paths::DATA_DIR), ("pki-dir", paths::PKI_DIR)] {
            if let Some(path) = operator_config[setting].as_str().filter(|path| path.trim_end_matches('/') != default) {
                obstacles.push(format!("The {setting} is {path}, but a reset only clears {default}."));
            }
        }
        Ok(Inventory { aside_name, deletable, obstacles, moves, configured })
    }

    pub fn moves(&self) -> impl Iterator<Item = Step> {
        self.moves.clone().into_iter().map(Step::task)
    }

    pub fn deletion(&self) -> Step {
        Step::task(Delete { directories: Vec::from_iter(self.deletable.clone()), configured: self.configured.clone() })
    }
}

/// An unreadable file is an error, because it may name a backup.
fn read_config(machine: &dyn Machine, path: &str) -> Result<Value> {
    let content = machine.read(path)?.unwrap_or_default();
    let parsed = yaml::from_yaml_file(&content, yaml::Scalars::Text).map_err(|problem| anyhow!(problem));
    Ok(parsed.with_context(|| format!("fix {path}, which says where the backup and its key are"))?.0.value)
}

/// The paths that stay in place even inside our own directories.
#[derive(Debug, Clone)]
struct Protected(BTreeSet<String>);

impl Protected {
    /// The backup, its key, and every file that the operator's settings name, such as the keys for encryption at rest.
    fn configured(machine: &dyn Machine, operator_config: &Value) -> Result<Protected> {
        let generated = read_config(machine, paths::REPLICA_CONFIG)?;
        let operator_settings = operator_config.as_object().into_iter().flatten();
        let values = operator_settings
            .filter(|(name, _)| !matches!(name.as_str(), "data-dir" | "pki-dir"))
            .map(|(_, value)| value)
            .chain([&generated["snapshot-dir"], &generated["snapshot-encryption-key-file"]])
            .flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));

        let mut protected = BTreeSet::new();
        for path in values.filter_map(Value::as_str).chain([paths::BACKUP_KEY]).filter(|text| text.starts_with('/')) {
            match mounts::resolve(machine, path) {
                Ok(resolved) => protected.extend(resolved.links.into_iter().chain([resolved.path])),
                // A share that is down must not block the reset. Its mount point is protected anyway.
                Err(_) => protected.extend([path.to_owned()]),
            }
        }
        Ok(Protected(protected))
    }

    fn with_mount_points(&self, machine: &dyn Machine) -> Result<Protected> {
        Ok(Protected(self.0.iter().cloned().chain(mounts::mount_points(machine)?).collect()))
    }

    /// Saved snapshots and old backup keys appear in no setting, so their usual names count too.
    fn contains(&self, path: &str) -> bool {
        let name = path.rsplit('/').next().unwrap_or(path);
        let suggests_backup = name.contains("backup") || name.ends_with(".snapshot");
        self.0.contains(path) || (suggests_backup && !is_member_file(name))
    }

    /// Whether `path` is protected, or is a directory with something protected in it.
    fn is_affected(&self, machine: &dyn Machine, path: &str) -> Result<bool> {
        if self.contains(path) {
            return Ok(true);
        }
        if machine.entry(path)? == Some(Entry::Directory) {
            for name in machine.list(path)? {
                if self.is_affected(machine, &format!("{path}/{name}"))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn report_kept(machine: &dyn Machine, path: &str) {
    machine.report(&format!("warning: {path} stays, because it is a mount point, a backup, or named in the settings"));
}

#[derive(Debug, Clone)]
struct MoveAside {
    area: &'static Area,
    /// The area's directory, without links.
    directory: String,
    aside: String,
    configured: Protected,
}

impl Task for MoveAside {
    fn describe(&self) -> String {
        format!("move Kontiki's files in {} to {}", self.directory, self.aside)
    }

    fn run(&self, effects: &Effects<'_>) -> Result<()> {
        let machine = effects.machine;
        for unit in [units::REPLICA, units::KUBELET] {
            let state = units::state(machine, unit)?;
            ensure!(matches!(state.as_str(), "inactive" | "failed"), "the service {unit} hasn't stopped ({state})");
        }

        let protected = self.configured.with_mount_points(machine)?;
        for name in machine.list(&self.directory)?.iter().filter(|name| (self.area.is_ours)(name)) {
            move_entry(machine, &protected, &self.directory, &self.aside, name)?;
        }
        Ok(())
    }
}

/// Moves the entry `name` from one directory to another, except for its protected parts.
fn move_entry(machine: &dyn Machine, protected: &Protected, from: &str, to: &str, name: &str) -> Result<()> {
    let source = format!("{from}/{name}");
    let target = format!("{to}/{name}");
    if protected.contains(&source) {
        report_kept(machine, &source);
        return Ok(());
    }

    machine.create_dir(to, Access::Root)?;
    if !protected.is_affected(machine, &source)? {
        if let Some(Entry::Link { target }) = machine.entry(&source)? {
            machine.report(&format!("warning: {source} is a link, and its target {target} stays"));
        }
        return machine.rename(&source, &target);
    }
    machine.list(&source)?.iter().try_for_each(|name| move_entry(machine, protected, &source, &target, name))
}

#[derive(Debug)]
struct Delete {
    directories: Vec<String>,
    configured: Protected,
}

impl Task for Delete {
    fn describe(&self) -> String {
        format!("permanently delete {}", self.directories.join(", "))
    }

    fn run(&self, effects: &Effects<'_>) -> Result<()> {
        let protected = self.configured.with_mount_points(effects.machine)?;
        self.directories.iter().try_for_each(|directory| delete(effects.machine, &protected, directory))
    }
}

fn delete(machine: &dyn Machine, protected: &Protected, path: &str) -> Result<()> {
    if protected.contains(path) {
        report_kept(machine, path);
        return Ok(());
    }

    if machine.entry(path)? == Some(Entry::Directory) {
        for name in machine.list(path)? {
            delete(machine, protected, &format!("{path}/{name}"))?;
        }
        if protected.is_affected(machine, path)? {
            return Ok(());
        }
    }
    machine.remove(path)
}
