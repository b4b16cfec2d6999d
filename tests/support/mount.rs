//! A small file system, for tests that fill a disk.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::skip::skip;

/// A tmpfs that is unmounted on drop.
pub struct Mount(pub PathBuf);

impl Mount {
    /// Mounts it at `dir/disk`. Without the permission to mount, the test is skipped.
    pub fn new(dir: &Path, megabytes: u32) -> Option<Mount> {
        let path = dir.join("disk");
        std::fs::create_dir(&path).expect("a directory");
        let size = format!("size={megabytes}m");
        let mut mount = Command::new("mount");
        let output = mount.args(["-t", "tmpfs", "-o", &size, "kontiki-test"]).arg(&path).output().expect("mount");
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            skip(&format!("a tmpfs can't be mounted: {}", error.lines().next().unwrap_or_default()));
            return None;
        }
        Some(Mount(path))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
