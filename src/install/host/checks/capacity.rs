//! Checks disk space and memory.

use crate::host::facts::Disk;
use crate::host::{Check, Facts, Intent, Problem};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A member's smallest free space reserve. It accepts no writes below this.
const MIN_DATA_BYTES: u64 = 128 * MIB;

/// The kubelet's eviction thresholds, in percent.
const MIN_FREE_FOR_IMAGES: u64 = 15;
const MIN_FREE_FOR_KUBELET: u64 = 10;
const MIN_FREE_INODES: u64 = 5;

pub fn data_disk(facts: &Facts, intent: &Intent) -> Vec<Problem> {
    let Some(disk) = facts.data_disk.as_ref().filter(|_| intent.member) else { return Vec::new() };
    let directory = &disk.directory;

    let mut problems = Vec::new();
    // A running replica's log and history already occupy part of the space that a new one needs.
    let advised_gib = if intent.controllers && !intent.resumed { 3 } else { 1 };
    if disk.total_bytes > 0 && disk.available_bytes < advised_gib * GIB {
        let message = format!("the disk for {directory} has only {} MiB free", disk.available_bytes / MIB);
        let fix = format!("make at least {advised_gib} GiB available");
        problems.push(Problem::error(Check::Disk, message, fix).warning_if(disk.available_bytes > MIN_DATA_BYTES));
    }
    if matches!(disk.file_system.as_str(), "tmpfs" | "ramfs") {
        let message = format!("{directory} is in memory ({}), so a reboot erases the member's data", disk.file_system);
        problems.push(Problem::warning(Check::Disk, message, format!("mount a persistent disk at {directory}")));
    }
    problems
}

pub fn node_disks(facts: &Facts, _: &Intent) -> Vec<Problem> {
    let images = facts.image_disk.as_ref();
    let is_separate = |disk: &&Disk| images.is_none_or(|images| images.id != disk.id);
    let kubelet = facts.kubelet_disk.as_ref().filter(is_separate);

    let disks = [(images, MIN_FREE_FOR_IMAGES), (kubelet, MIN_FREE_FOR_KUBELET)];
    disks.into_iter().filter_map(|(disk, min_free_percent)| pressure(disk?, min_free_percent)).collect()
}

fn pressure(disk: &Disk, min_free_percent: u64) -> Option<Problem> {
    let directory = &disk.directory;
    let bytes_per_percent = disk.total_bytes / 100;
    let shortfall = (bytes_per_percent * min_free_percent).saturating_sub(disk.available_bytes);
    if shortfall > 0 {
        let used_percent = 100 - disk.available_bytes / bytes_per_percent;
        return Some(Problem::error(
            Check::Disk,
            format!(
                "the disk for {directory} is {used_percent}% full, and above {}% the kubelet evicts pods and deletes images",
                100 - min_free_percent
            ),
            format!(
                "free more than {} MiB. If you have lowered the kubelet's evictionHard thresholds, pass --ignore-check disk",
                shortfall.div_ceil(MIB)
            ),
        ));
    }

    (disk.free_inodes < disk.total_inodes / 100 * MIN_FREE_INODES).then(|| {
        let message = format!(
            "the disk for {directory} has less than {MIN_FREE_INODES}% free inodes, so the kubelet evicts pods"
        );
        Problem::error(Check::Disk, message, "delete files that you don't need. To find them, use: du --inodes")
    })
}

pub fn memory(facts: &Facts, intent: &Intent) -> Vec<Problem> {
    let advised = (u64::from(intent.controllers) + u64::from(intent.node)) * 512 * MIB;
    // The kernel and the firmware keep part of a machine's nominal memory.
    let Some(bytes) = facts.memory_bytes.filter(|bytes| *bytes < advised / 4 * 3) else { return Vec::new() };

    let message = format!("this machine has only {} MiB of memory", bytes / MIB);
    vec![Problem::warning(
        Check::Memory,
        message,
        format!("use a machine with at least {} MiB for this role", advised / MIB),
    )]
}
