//! The memory limit of this process: that of its cgroup or of an ancestor, or else the memory of the machine.

use std::fs;
use std::path::{Path, PathBuf};

/// The cgroup that accounts for the memory of a process.
#[derive(Debug, PartialEq)]
pub struct Cgroup {
    /// The directory with the cgroup's control files.
    pub dir: PathBuf,
    /// The mount point. Ancestors above it are not visible.
    pub root: PathBuf,
    pub is_v2: bool,
}

/// The lower of the cgroup's limit and the machine's memory, in bytes. `None` if both are unknown.
pub fn memory_limit() -> Option<u64> {
    let machine = number_after(&read_or_empty("/proc/meminfo"), "MemTotal:").map(|kibibytes| kibibytes << 10);
    Cgroup::own().and_then(|cgroup| cgroup.limit()).into_iter().chain(machine).min()
}

/// The anonymous memory of this process in bytes, from all allocators and including swap. 0 if `/proc` is unavailable.
pub(crate) fn anonymous_bytes() -> u64 {
    parse_anonymous_bytes(&read_or_empty("/proc/self/status"))
}

fn parse_anonymous_bytes(status: &str) -> u64 {
    ["RssAnon:", "VmSwap:"].iter().filter_map(|name| number_after(status, name)).sum::<u64>() << 10
}

impl Cgroup {
    /// The memory cgroup of this process. `None` if it isn't mounted.
    pub fn own() -> Option<Cgroup> {
        Cgroup::find(&read_or_empty("/proc/self/cgroup"), &read_or_empty("/proc/self/mountinfo"))
    }

    /// Locates the memory cgroup. `cgroups` has lines of ID, controllers and path, such as `4:memory:/a` (version 1) or
    /// `0::/a` (version 2). `mounts` has lines such as `32 25 0:28 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw`.
    fn find(cgroups: &str, mounts: &str) -> Option<Cgroup> {
        let has_memory = |list: &str| list.split(',').any(|item| item == "memory");
        let hierarchies = || cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        // On a machine with both versions, version 2 has the memory controller only if no version 1 hierarchy does.
        let (controllers, path) = hierarchies()
            .find(|(list, _)| has_memory(list))
            .or_else(|| hierarchies().find(|(list, _)| list.is_empty()))?;
        let is_v2 = controllers.is_empty();

        // A later mount hides an earlier one.
        mounts.lines().rev().find_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            match file_system.split(' ').collect::<Vec<_>>()[..] {
                ["cgroup2", ..] if is_v2 => {}
                ["cgroup", _, options] if has_memory(options) => {}
                _ => return None,
            }

            // Skip the mount ID, parent ID and device. The kernel escapes spaces and backslashes in octal.
            let mut fields = mount.split(' ').skip(3).map(|field| field.replace("\\040", " ").replace("\\134", "\\"));
            // A container may see only its own part of the hierarchy.
            let mounted_subtree = fields.next()?;
            let root = PathBuf::from(fields.next()?);
            Some(Cgroup { dir: root.join(Path::new(path).strip_prefix(mounted_subtree).ok()?), root, is_v2 })
        })
    }

    /// The lowest limit of this cgroup and its ancestors, in bytes.
    fn limit(&self) -> Option<u64> {
        if !self.is_v2 {
            return number_after(&read_or_empty(self.dir.join("memory.stat")), "hierarchical_memory_limit");
        }

        // Above `memory.high`, the kernel slows a process down until it misses its heartbeats.
        let dirs = self.dir.ancestors().take_while(|dir| dir.starts_with(&self.root));
        let files = dirs.flat_map(|dir| [dir.join("memory.max"), dir.join("memory.high")]);
        files.filter_map(|file| read_or_empty(file).trim().parse().ok()).min()
    }
}

/// Reads a file. A missing file counts as empty, and so sets no limit.
pub(crate) fn read_or_empty(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The number after a name at the start of a line.
pub(crate) fn number_after(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_is_found_on_hosts_and_in_containers() {
        let v1 =
            |mounted_subtree| format!("31 25 0:27 {mounted_subtree} /c/memory rw shared:9 - cgroup cgroup rw,memory\n");
        let v2 = |mounted_subtree| format!("32 25 0:28 {mounted_subtree} /c rw - cgroup2 cgroup2 rw,nsdelegate\n");
        let cpu = "33 25 0:29 / /c/cpu rw - cgroup cgroup rw,cpu\n";
        for (cgroups, mounts, expected) in [
            ("0::/a/b:c\n", v2("/"), Some(("/c/a/b:c", true))),
            ("0::/\n", v2("/"), Some(("/c", true))),
            ("0::/a\\x2db/c\n", v2("/a\\134x2db"), Some(("/c/c", true))),
            ("4:memory:/a\n1:cpu:/b\n0::/d\n", v1("/") + cpu + &v2("/"), Some(("/c/memory/a", false))),
            ("4:memory:/docker/a\n", v1("/docker/a"), Some(("/c/memory", false))),
            ("4:memory:/a\n0::/\n", v2("/"), None),
            ("", String::new(), None),
        ] {
            let found = Cgroup::find(cgroups, &mounts).map(|cgroup| (cgroup.dir, cgroup.is_v2));
            assert_eq!(found, expected.map(|(dir, is_v2)| (PathBuf::from(dir), is_v2)), "{cgroups}");
        }
    }

    #[test]
    fn swapped_pages_count_and_files_do_not() {
        let status = "VmRSS:\t     700 kB\nRssAnon:\t     100 kB\nRssFile:\t     600 kB\nVmSwap:\t      20 kB\n";
        assert_eq!(parse_anonymous_bytes(status), 120 << 10);
    }

    #[test]
    fn lowest_limit_of_all_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        let cgroup = Cgroup { dir: root.path().join("a/b"), root: root.path().into(), is_v2: true };
        fs::create_dir_all(&cgroup.dir).unwrap();
        for (file, text, expected) in [
            ("a/b/memory.max", "max\n", None),
            ("a/b/memory.max", "300\n", Some(300)),
            ("memory.max", "200\n", Some(200)),
            ("a/memory.max", "400\n", Some(200)),
            ("a/memory.high", "100\n", Some(100)),
        ] {
            fs::write(root.path().join(file), text).unwrap();
            assert_eq!(cgroup.limit(), expected, "{file}");
        }
    }
}
