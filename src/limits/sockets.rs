//! Measures the kernel's buffers for this process's sockets. cgroup v2 charges them to the memory limit, and without a cgroup
//! they still take the machine's memory.
//!
//! The kernel keeps totals for each v2 cgroup and for the machine, but not for a process. A total is exact only if this process is
//! alone in its cgroup. Otherwise the queues of its own sockets are summed from `/proc/net/tcp`, which takes milliseconds.
//! Another process's buffers must never count, because they would make this replica reject writes.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::MemoryLimit;
use crate::cgroup::{Cgroup, anonymous_bytes, number_after, read_or_empty};

/// Sockets aren't listed while the kernel's total is below 1/N of the memory limit. The governor's headroom covers that much.
const NEGLIGIBLE_DIVISOR: u64 = 64;

static BUFFER_BYTES: AtomicU64 = AtomicU64::new(0);

/// The size of all socket buffers at the last [`SocketMeter::refresh`].
pub fn buffer_bytes() -> u64 {
    BUFFER_BYTES.load(Relaxed)
}

/// The memory that counts against the limit: anonymous memory and socket buffers.
pub fn process_bytes() -> u64 {
    anonymous_bytes() + buffer_bytes()
}

/// Knows where to measure the socket buffers of this process.
#[derive(Clone)]
pub struct SocketMeter {
    /// The directory of this process's cgroup, if that has version 2.
    cgroup: Option<PathBuf>,
    page_bytes: u64,
    negligible_bytes: u64,
}

impl SocketMeter {
    pub fn new(limit: MemoryLimit) -> SocketMeter {
        let mut mappings = lines_of("/proc/self/smaps");
        let page_kibibytes = mappings.find_map(|line| number_after(&line, "KernelPageSize:"));
        SocketMeter {
            cgroup: Cgroup::own().filter(|cgroup| cgroup.is_v2).map(|cgroup| cgroup.dir),
            page_bytes: page_kibibytes.unwrap_or(4) << 10,
            negligible_bytes: limit.0 / NEGLIGIBLE_DIVISOR,
        }
    }

    /// Updates [`buffer_bytes`]. This call blocks.
    pub fn refresh(&self) {
        BUFFER_BYTES.store(self.measure(queued_bytes), Relaxed);
    }

    fn measure(&self, queued_bytes: impl FnOnce() -> u64) -> u64 {
        let cgroup = self.cgroup.as_deref();
        let cgroup_bytes = cgroup.and_then(|dir| number_after(&read_or_empty(dir.join("memory.stat")), "sock "));
        if let Some(bytes) = cgroup_bytes
            && cgroup.is_some_and(has_one_process)
        {
            return bytes;
        }

        let total_bytes = cgroup_bytes.or_else(|| self.machine_bytes());
        if total_bytes.is_some_and(|bytes| bytes < self.negligible_bytes) { 0 } else { queued_bytes() }
    }

    /// The TCP buffers of the whole machine, from a line such as `TCP: inuse 9 orphan 0 tw 0 alloc 9 mem 4`.
    fn machine_bytes(&self) -> Option<u64> {
        let line = lines_of("/proc/self/net/sockstat").find(|line| line.starts_with("TCP:"))?;
        let pages: u64 = line.split(' ').skip_while(|word| *word != "mem").nth(1)?.parse().ok()?;
        Some(pages * self.page_bytes)
    }
}

fn has_one_process(cgroup: &Path) -> bool {
    let has_no_children = number_after(&read_or_empty(cgroup.join("cgroup.stat")), "nr_descendants") == Some(0);
    has_no_children && lines_of(cgroup.join("cgroup.procs")).take(2).count() == 1
}

/// The bytes in the send and receive queues of this process's TCP sockets, without the kernel's overhead.
fn queued_bytes() -> u64 {
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let own: HashSet<u64> = descriptors.filter_map(|descriptor| socket_inode(&descriptor.path())).collect();
    let rows = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().flat_map(lines_of);
    rows.filter_map(|row| queued_in_row(&row, &own)).sum()
}

fn socket_inode(descriptor: &Path) -> Option<u64> {
    fs::read_link(descriptor).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

/// The queued bytes in a row of `/proc/net/tcp`. `None` for the heading, and for a socket whose inode is not in `own`.
fn queued_in_row(row: &str, own: &HashSet<u64>) -> Option<u64> {
    const QUEUES_COLUMN: usize = 4;
    const INODE_COLUMN: usize = 9;

    let column = |index| row.split_whitespace().nth(index);
    if !own.contains(&column(INODE_COLUMN)?.parse().ok()?) {
        return None;
    }
    column(QUEUES_COLUMN)?.split(':').map(|queue| u64::from_str_radix(queue, 16).ok()).sum()
}

/// Streams a file, which may list all sockets of a busy machine. A missing file has no lines.
fn lines_of(path: impl AsRef<Path>) -> impl Iterator<Item = String> {
    File::open(path).into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_of_a_shared_cgroup_is_only_an_upper_bound() {
        const QUEUED: u64 = 7;
        let dir = tempfile::tempdir().unwrap();
        let meter = SocketMeter { cgroup: Some(dir.path().into()), page_bytes: 4096, negligible_bytes: 100 };
        for (processes, children, total, expected) in
            [("1\n", 0, 500, 500), ("1\n2\n", 0, 500, QUEUED), ("1\n", 1, 500, QUEUED), ("1\n2\n", 0, 99, 0)]
        {
            fs::write(dir.path().join("cgroup.procs"), processes).unwrap();
            fs::write(dir.path().join("cgroup.stat"), format!("nr_descendants {children}\n")).unwrap();
            fs::write(dir.path().join("memory.stat"), format!("anon 1\nsock_throttled 2\nsock {total}\n")).unwrap();
            assert_eq!(meter.measure(|| QUEUED), expected, "{processes:?}, {children} children");
        }
    }

    #[test]
    fn both_queues_of_own_sockets_count() {
        let row = " 0: 0100007F:192B 0100007F:A000 01 00000100:0000000A 00:00000000 00000000 0 0 242 1 0 20 4 0 10 -1";
        assert_eq!(queued_in_row(row, &HashSet::from([242])), Some(266));
        assert_eq!(queued_in_row(row, &HashSet::from([243])), None);
    }
}
