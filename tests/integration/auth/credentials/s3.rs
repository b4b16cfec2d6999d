//! Snapshots on servers that implement only a part of S3.

use super::mocks::Mock;
use crate::support::logged::Replica;
use crate::support::wait_until;

#[test]
fn old_snapshots_are_deleted_without_bulk_deletion() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Mock::s3());
    let mut replica = Replica::new(dir.path(), "a");
    replica.environment = vec![("AWS_ACCESS_KEY_ID", "test".into()), ("AWS_SECRET_ACCESS_KEY", "test".into())];
    let endpoint = format!("--snapshot-s3-endpoint=http://127.0.0.1:{}", server.port);
    let _process =
        replica.start(&["--snapshot-dir=s3://bucket/a", &endpoint, "--snapshot-interval=2s", "--snapshot-keep=1"]);
    wait_until("the older of two snapshots is deleted", || server.has_seen("DELETE 200, objects: 1"));
}
