//! Tests of the audit log with real files.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use sha2::{Digest, Sha256};

use super::backups::{clean_up, compressed};
use super::*;
use crate::config::AuditMode;
use crate::delivery::tests::delivery;

fn config(path: &Path) -> AuditLog {
    let delivery = delivery(AuditMode::Blocking, 1);
    AuditLog {
        path: path.to_owned(),
        format: AuditFormat::Json,
        chain: true,
        max_bytes: 400,
        max_backups: 0,
        max_age: None,
        compress: false,
        delivery,
    }
}

fn write(log: &mut LogFile, count: usize) {
    let events: Vec<String> = (0..count).map(|n| format!("{{\"n\":{n},\"stageTimestamp\":\"t\"}}")).collect();
    let events: Vec<&[u8]> = events.iter().map(String::as_bytes).collect();
    log.write(&events).unwrap_or_else(|(_, error)| panic!("{error}"));
}

/// All lines of the log and its rotated files.
fn all_lines(path: &Path) -> Vec<Vec<u8>> {
    let files = Backup::all(path).into_iter().map(|backup| backup.path).chain([path.to_owned()]);
    files.flat_map(|file| lines(&file).unwrap().map(Result::unwrap).collect::<Vec<_>>()).collect()
}

fn assert_chained(lines: &[Vec<u8>]) {
    for pair in lines.windows(2) {
        let hash = Chain::ending_with(&pair[0]).to_string();
        assert!(String::from_utf8_lossy(&pair[1]).contains(&hash), "{}", String::from_utf8_lossy(&pair[1]));
    }
}

#[test]
fn chain_continues_over_rotation_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new").join("audit.log");
    let mut log = LogFile::open(&config(&path)).unwrap();
    write(&mut log, 7);
    drop(log);
    // The new file may still be empty.
    let mut log = LogFile::open(&config(&path)).unwrap();
    write(&mut log, 1);
    fs::rename(&path, Backup::path(&path, Duration::from_secs(4_000_000_000))).unwrap();
    let mut log_after_crash = LogFile::open(&config(&path)).unwrap();
    write(&mut log_after_crash, 1);
    let lines = all_lines(&path);
    assert_eq!(lines.len(), 9);
    assert!(Backup::all(&path).len() >= 3);
    assert!(Backup::all(&path).iter().all(|backup| fs::metadata(&backup.path).unwrap().len() <= 400));
    assert_chained(&lines);
}

#[test]
fn only_regular_files_are_rotated() {
    let dir = tempfile::tempdir().unwrap();
    // Like /dev/stdout, a link to something that is not a regular file.
    let path = dir.path().join("stdout");
    std::os::unix::fs::symlink("/dev/null", &path).unwrap();
    write(&mut LogFile::open(&config(&path)).unwrap(), 20);
    assert!(path.is_symlink());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn incomplete_record_stays_a_line_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    fs::write(&path, format!("{}\n{{\"n\":", "x".repeat(100_000))).unwrap();
    let mut log = LogFile::open(&AuditLog { max_bytes: 0, ..config(&path) }).unwrap();
    write(&mut log, 1);
    let lines = all_lines(&path);
    assert_eq!((lines.len(), lines[0].len(), &*lines[1]), (3, 100_000, &b"{\"n\":"[..]));
    assert_chained(&lines[1..]);
}

#[test]
fn old_files_are_removed_and_others_compressed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let day = Duration::from_secs(86_400);
    for age in [day * 9, day * 3, day * 2, day] {
        fs::write(Backup::path(&path, now - age), "a line\n").unwrap();
    }
    for name in ["audit-notes.log", "other-2026-01-02T15-04-05.000.log"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    let config = AuditLog { max_backups: 3, max_age: Some(day * 5 / 2), compress: true, ..config(&path) };
    clean_up(&config);
    let left = Backup::all(&path);
    assert_eq!(left.len(), 2);
    assert!(left.iter().all(|backup| backup.path.to_string_lossy().ends_with(".log.gz")));
    assert_eq!(last_line_of_backup(&left.last().unwrap().path).unwrap(), b"a line");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
}

#[test]
fn files_of_a_log_are_sorted_by_time() {
    let files = ["a/x.log", "a/x-2026-01-02T15-04-05.000.log", "b/x.log", "a/x-2025-01-02T15-04-05.000.log.gz", "a/y"];
    let sorted = series(files.map(PathBuf::from).to_vec());
    let sorted: Vec<Vec<&str>> =
        sorted.iter().map(|log| log.iter().map(|path| path.to_str().unwrap()).collect()).collect();
    assert_eq!(
        sorted,
        [
            vec!["a/x-2025-01-02T15-04-05.000.log.gz", "a/x-2026-01-02T15-04-05.000.log", "a/x.log"],
            vec!["a/y"],
            vec!["b/x.log"],
        ]
    );
    assert_eq!(series(vec!["audit-2026-01-02T15-04-05.000".into(), "audit".into()]).len(), 1);
}

#[test]
fn failed_or_interrupted_compression_does_not_disturb_the_cleanup() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let [expired, plain, interrupted, blocked] =
        [1, 2, 3, 4].map(|time| Backup::path(&path, Duration::from_secs(time)));
    for backup in [&expired, &plain, &interrupted, &blocked] {
        fs::write(backup, "a line\n").unwrap();
    }
    fs::write(expired.with_extension("tmp"), "cut off").unwrap();
    fs::write(compressed(&interrupted), "cut off").unwrap();
    fs::create_dir(compressed(&blocked)).unwrap();

    clean_up(&AuditLog { max_backups: 3, compress: true, ..config(&path) });

    let mut left: Vec<PathBuf> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    left.sort();
    assert_eq!(left, [compressed(&plain), compressed(&interrupted), blocked.clone(), compressed(&blocked)]);
    assert_eq!(last_line_of_backup(&compressed(&interrupted)).unwrap(), b"a line");
}

#[test]
fn log_grows_if_it_cannot_be_renamed() {
    let dir = tempfile::tempdir().unwrap();
    // With a timestamp, the name is too long.
    let path = dir.path().join("a".repeat(250));
    write(&mut LogFile::open(&config(&path)).unwrap(), 20);
    assert_eq!(all_lines(&path).len(), 20);
}

#[test]
fn moved_log_takes_events_until_a_new_one_can_be_opened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let moved = dir.path().join("moved");
    let mut log = LogFile::open(&config(&path)).unwrap();
    fs::rename(&path, &moved).unwrap();
    fs::create_dir(&path).unwrap();
    write(&mut log, 20);
    assert_eq!(all_lines(&moved).len(), 20);

    fs::remove_file(&moved).unwrap();
    assert!(matches!(log.write(&[b"{}"]), Err((0, _))));

    fs::remove_dir(&path).unwrap();
    write(&mut log, 1);
    assert_eq!(all_lines(&path).len(), 1);
}

/// An operator handles the files at random, and saves their content first. The saved lines must be one unbroken chain of
/// all events.
#[test]
fn no_event_is_lost_when_other_programs_handle_the_files() {
    const EVENTS: usize = 100;
    for seed in 0..8 {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("logs");
        let path = logs.join("audit.log");
        let create = || File::create(&path).unwrap().set_permissions(fs::Permissions::from_mode(0o640)).unwrap();
        fs::create_dir(&logs).unwrap();
        fs::set_permissions(&logs, fs::Permissions::from_mode(0o750)).unwrap();
        create();
        let mut log = LogFile::open(&config(&path)).unwrap();

        let mut saved: Vec<Vec<u8>> = Vec::new();
        let mut save = |file: &Path| {
            let metadata = fs::metadata(file).unwrap();
            assert_eq!(metadata.mode() & 0o777, 0o640, "seed {seed}");
            assert!(metadata.len() <= 400, "seed {seed}");
            saved.extend(fs::read_to_string(file).unwrap().lines().map(Vec::from));
        };
        let files = || fs::read_dir(&logs).unwrap().map(|entry| entry.unwrap().path());
        for step in 0..EVENTS {
            log.write(&[format!(r#"{{"n":"{step:03}","stageTimestamp":"t"}}"#).as_bytes()]).unwrap();
            assert_eq!(fs::metadata(&logs).unwrap().mode() & 0o777, 0o750, "seed {seed}");

            let elsewhere = dir.path().join(step.to_string());
            let action = Sha256::digest(format!("{seed} {step}"))[0] % 32;
            match action {
                0..=3 => save(&path),
                4 | 5 => files().for_each(|file| save(&file)),
                _ => {}
            }
            match action {
                0 => fs::rename(&path, elsewhere).map(|()| create()).unwrap(),
                1 => fs::rename(&path, elsewhere).unwrap(),
                2 => fs::write(&path, "").unwrap(),
                3 => fs::remove_file(&path).unwrap(),
                4 => fs::rename(&logs, elsewhere).unwrap(),
                5 => fs::remove_dir_all(&logs).unwrap(),
                6 => log = LogFile::open(&config(&path)).unwrap(),
                _ => {}
            }
        }
        if logs.exists() {
            files().for_each(|file| save(&file));
        }

        saved.sort();
        assert_eq!(saved.len(), EVENTS, "seed {seed}");
        assert_chained(&saved);
    }
}
