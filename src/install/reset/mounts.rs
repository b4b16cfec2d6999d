//! Mount points and symbolic links: the places where a path leads into somebody else's files.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};

use crate::machine::{Entry, Machine};

pub(super) const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// As in Linux.
const MAX_LINKS: usize = 40;

/// All mount points, in the order of mounting. Comparing device numbers instead would miss bind mounts.
pub(super) fn mount_points(machine: &dyn Machine) -> Result<Vec<String>> {
    let table = machine.read(MOUNT_TABLE)?.unwrap_or_default();
    parse(&String::from_utf8_lossy(&table)).with_context(|| format!("{MOUNT_TABLE} is not a list of mounts"))
}

fn parse(table: &str) -> Option<Vec<String>> {
    let mount_point = |line: &str| {
        let escaped = line.split(' ').nth(4).filter(|path| path.starts_with('/'))?;
        Some(escaped.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\"))
    };
    table.lines().map(mount_point).collect::<Option<Vec<_>>>().filter(|points| !points.is_empty())
}

/// The fuzz target for the mount table. A skipped line would be an unprotected mount.
pub fn fuzz(input: &[u8]) {
    let table = String::from_utf8_lossy(input);
    assert!(parse(&table).is_none_or(|points| points.len() == table.lines().count()));
}

/// Whether `path` is inside `directory`, and not the directory itself.
pub(super) fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

pub(super) struct Resolved {
    /// The path without links, as the mount table would spell it. It need not exist.
    pub path: String,
    /// The links that lead there.
    pub links: Vec<String>,
}

pub(super) fn resolve(machine: &dyn Machine, path: &str) -> Result<Resolved> {
    let mut remaining = VecDeque::from_iter(path.split('/').map(str::to_owned));
    let mut resolved = Resolved { path: String::new(), links: Vec::new() };
    while let Some(name) = remaining.pop_front() {
        match name.as_str() {
            "" | "." => continue,
            ".." => {
                resolved.path.truncate(resolved.path.rfind('/').unwrap_or(0));
                continue;
            }
            _ => {}
        }

        let next = format!("{}/{name}", resolved.path);
        let Some(Entry::Link { target }) = machine.entry(&next)? else {
            resolved.path = next;
            continue;
        };
        resolved.links.push(next);
        ensure!(resolved.links.len() <= MAX_LINKS, "{path} has a loop of symbolic links");
        if target.starts_with('/') {
            resolved.path.clear();
        }
        target.rsplit('/').for_each(|name| remaining.push_front(name.to_owned()));
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;

    use super::*;
    use crate::machine::LocalMachine;

    #[test]
    fn mount_points_survive_the_kernels_escaping() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..500 {
            let pieces = [" ", "\t", "\n", "\r", "\\", "040", "134", "é", "/", " - "];
            let path = format!("/{}", String::from_iter((0..6).map(|_| *pieces.choose(&mut random).unwrap())));
            let escape = |c: char| if " \t\n\\".contains(c) { format!("\\{:03o}", c as u32) } else { c.to_string() };
            let line =
                format!("36 35 98:0 /root {} rw - ext4 /dev/sda rw\n", String::from_iter(path.chars().map(escape)));
            assert_eq!(parse(&line), Some(vec![path]));
        }
    }

    #[test]
    fn unreadable_table_is_not_an_empty_one() {
        for table in ["", "36 35 98:0 / / rw\ntruncated", "/dev/sda / ext4 rw 0 0"] {
            assert_eq!(parse(table), None, "{table}");
        }
    }

    #[test]
    fn links_resolve_as_in_the_kernel() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        let machine = LocalMachine::new();
        std::fs::create_dir_all(format!("{root}/disk/data")).unwrap();
        for (link, target) in [("a/relative", "../disk/data/"), ("absolute", &format!("{root}/a")), ("loop", "loop")] {
            machine.link(&format!("{root}/{link}"), target).unwrap();
        }

        for path in ["absolute/relative", "a//relative/../data/.", "absolute/.."] {
            let path = format!("{root}/{path}");
            assert_eq!(resolve(&machine, &path).unwrap().path, std::fs::canonicalize(&path).unwrap().to_str().unwrap());
        }
        assert!(resolve(&machine, &format!("{root}/loop")).is_err());
    }
}
