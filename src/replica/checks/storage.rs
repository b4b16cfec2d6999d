//! Identifies the storage behind this replica's backup location: memory, a local disk, or a server.
//!
//! `kontiki_operations::status::off_site` compares the results of all members. The functions here block on the file system and on DNS.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use kontiki_backup::location::{Location, marker};
use kontiki_operations::status::off_site::{Host, Medium, SiteReport, Storage};
use kontiki_server::config::Config;

use super::machine::{is_local_address, resolve, this_machine};
use crate::mounts::Mount;

const IN_MEMORY: [&str; 4] = ["devtmpfs", "ramfs", "rootfs", "tmpfs"];
/// Local file systems whose source may not be a device's path.
const ON_LOCAL_DISKS: [&str; 10] =
    ["aufs", "bcachefs", "btrfs", "ext4", "fuse-overlayfs", "jffs2", "overlay", "ubifs", "xfs", "zfs"];
/// File systems on a block device that several machines share.
const ON_SHARED_DISKS: [&str; 2] = ["gfs2", "ocfs2"];
/// Network file systems whose source or options name their server.
const ON_SERVERS: [&str; 7] = ["ceph", "cifs", "glusterfs", "nfs", "nfs4", "smb3", "sshfs"];

pub(super) fn site_report(config: &Config) -> SiteReport {
    let storage = config.snapshots.as_ref().map(|snapshots| inspect(&snapshots.location, config.backup.is_off_site));
    SiteReport { machine: this_machine(config), storage }
}

/// Identifies the storage of a location, without contacting an S3 server.
fn inspect(location: &Location, is_declared_off_site: bool) -> Storage {
    let storage = match location {
        Location::Local(dir) => inspect_directory(dir)
            .unwrap_or_else(|error| Medium::Unidentified { reason: error.root_cause().to_string() }.into()),
        Location::S3(_) => {
            let mut host = Host::default();
            host.add(&location.server_host().unwrap_or_default());
            Medium::Server { host }.into()
        }
    };
    let medium = match storage.medium {
        Medium::Absent => Medium::Absent,
        _ if is_declared_off_site => Medium::Declared,
        Medium::Server { host } => locate_server(host),
        medium => medium,
    };
    Storage { medium, ..storage }
}

fn inspect_directory(dir: &Path) -> anyhow::Result<Storage> {
    let Some(marker) = marker::read(dir)? else { return Ok(Medium::Absent.into()) };
    let medium = medium_of(&Mount::of(dir)?);

    // Identical machines may assign the same numbers, but hardly in the same nanosecond.
    let metadata = dir.metadata()?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    let local_inode =
        medium.is_local().then(|| format!("{}-{}-{}", metadata.dev(), metadata.ino(), created.as_nanos()));
    Ok(Storage { medium, marker: Some(marker), local_inode })
}

fn medium_of(mount: &Mount) -> Medium {
    let file_system = mount.file_system.trim_start_matches("fuse.");
    let is_on_device = mount.source.starts_with("/dev/") && mount.source != "/dev/fuse";
    if IN_MEMORY.contains(&file_system) {
        Medium::Memory
    } else if ON_SERVERS.contains(&file_system) {
        Medium::Server { host: server_of(mount) }
    } else if ON_LOCAL_DISKS.contains(&file_system) || (is_on_device && !ON_SHARED_DISKS.contains(&file_system)) {
        Medium::LocalDisk
    } else {
        Medium::Unidentified { reason: format!("its file system is {}", mount.file_system) }
    }
}

/// The server of a network file system. A Ceph cluster has several.
fn server_of(mount: &Mount) -> Host {
    let mut host = Host::default();
    if let Some(monitors) = mount.option("mon_addr") {
        monitors.split('/').for_each(|monitor| host.add_authority(monitor));
        return host;
    }

    // The source is `//host/share`, `[user@]host:path`, or `host:port,host:port:/path`.
    let servers = mount.source.trim_start_matches(['/', '\\']).split(['/', '\\']).next().unwrap_or_default();
    for server in servers.split(',') {
        host.add_authority(server.rsplit('@').next().unwrap_or_default());
    }
    host.add(mount.option("addr").unwrap_or_default());
    host
}

/// Resolves a server's name, and recognizes a server on this machine.
fn locate_server(mut host: Host) -> Medium {
    // If the kernel names the address of a share, it uses that address whatever DNS says now.
    if host.addresses.is_empty() && !host.is_loopback() {
        resolve(&mut host);
    }
    let is_this_machine =
        host.is_loopback() || host.addresses.iter().any(|address| is_local_address(address) == Some(true));
    if is_this_machine { Medium::LocalServer } else { Medium::Server { host } }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn medium(origin: &str) -> Medium {
        medium_of(&Mount::parse(&format!("40 1 0:50 / /mnt/my\\040share rw shared:1 - {origin}")).unwrap())
    }

    fn host(items: &str) -> Host {
        let mut host = Host::default();
        items.split(' ').for_each(|item| host.add(item));
        host
    }

    #[test]
    fn only_network_file_systems_have_a_server() {
        for origin in ["tmpfs nas:/export rw", "ramfs  rw"] {
            assert_eq!(medium(origin), Medium::Memory, "{origin}");
        }
        for origin in
            ["vfat /dev/sdb1 rw", "zfs tank/backup rw", "overlay overlay rw,upperdir=/a", "fuseblk /dev/sdc1 rw"]
        {
            assert_eq!(medium(origin), Medium::LocalDisk, "{origin}");
        }
        for origin in ["fuse.rclone remote:path rw", "virtiofs share rw", "gfs2 /dev/dm-1 rw", "fuse /dev/fuse rw"] {
            assert!(matches!(medium(origin), Medium::Unidentified { .. }), "{origin}");
        }
        for (origin, server) in [
            ("nfs4 NAS:/export rw,clientaddr=192.0.2.1,addr=192.0.2.9", "nas 192.0.2.9"),
            ("nfs [2001:db8::9]:/export rw,addr=2001:db8::9", "2001:db8::9"),
            ("cifs //nas/my\\040share rw,addr=192.0.2.9", "nas 192.0.2.9"),
            ("cifs \\134\\134nas\\134share rw", "nas"),
            ("fuse.sshfs me@nas:backup rw", "nas"),
            ("ceph 192.0.2.8:6789,192.0.2.9:6789:/ rw", "192.0.2.8 192.0.2.9"),
            ("ceph me@id.fs=/ rw,mon_addr=192.0.2.8:6789/192.0.2.9:6789", "192.0.2.8 192.0.2.9"),
        ] {
            assert_eq!(medium(origin), Medium::Server { host: host(server) }, "{origin}");
        }
    }

    #[test]
    fn every_spelling_of_loopback_is_local() {
        for server in ["127.8.9.1", "127.1", "[::1]", "::ffff:127.0.0.1", "0.0.0.0", "LOCALHOST.", "bucket.localhost"] {
            assert_eq!(locate_server(host(server)), Medium::LocalServer, "{server}");
        }
        assert!(!locate_server(host("198.51.100.77")).is_local());
    }
}
