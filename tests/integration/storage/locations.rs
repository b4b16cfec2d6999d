//! The texts that name the location of a backup, and its files in a directory.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::process::Command;

use kontiki_backup::files::Files;
use kontiki_backup::location::Location;

pub fn put(files: &dyn Files, path: &str, bytes: &[u8]) -> io::Result<()> {
    files.create(path, &mut |to| to.write_all(bytes))
}

pub fn get(files: &dyn Files, path: &str, limit: Option<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    files.open(path, limit)?.read_to_end(&mut bytes).map(|_| bytes)
}

pub fn names(files: &dyn Files, directory: &str, after: &str) -> Vec<String> {
    let mut names: Vec<_> = files.list(directory, after).unwrap().into_iter().map(|entry| entry.name).collect();
    names.sort();
    names
}

/// More than one part of an upload.
pub fn large(seed: u8) -> Vec<u8> {
    (0..251).map(|byte| byte ^ seed).collect::<Vec<u8>>().repeat(22_000)
}

/// What `Files` promises, on an empty location.
pub fn check_contract(files: &dyn Files) {
    assert_eq!(names(files, "d", ""), [""; 0]);
    for (path, bytes) in [("d/a", &b"small"[..]), ("d/b +&%ü", b""), ("d/c", &large(0)), ("top", b"1")] {
        put(files, path, bytes).unwrap();
        for other in [&b"other"[..], &large(1)].into_iter().take(if path == "d/c" { 2 } else { 1 }) {
            assert_eq!(put(files, path, other).unwrap_err().kind(), ErrorKind::AlreadyExists);
        }
        assert!(get(files, path, None).unwrap() == bytes, "{path}");
        for limit in [0, 3, 2_000_000] {
            assert!(get(files, path, Some(limit as u64)).unwrap() == bytes[..limit.min(bytes.len())], "{path} {limit}");
        }
    }
    let failed = files.create("d/half", &mut |to| to.write_all(&large(0)).and(Err(ErrorKind::Interrupted.into())));
    assert_eq!(failed.unwrap_err().kind(), ErrorKind::Interrupted);
    assert_eq!(get(files, "d/half", None).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(names(files, "d", "a"), ["b +&%ü", "c"]);
    let top = files.list("", "a").unwrap();
    assert!(matches!(&top[..], [it] if it.name == "top" && it.bytes == 1 && it.received > 0), "{top:?}");
    (0..2).for_each(|_| files.remove("d/a").unwrap());
    assert_eq!(names(files, "d", ""), ["b +&%ü", "c"]);

    // A sweep takes an upload away only if it is selected.
    for is_abandoned in [false, true] {
        let name = format!("slow-{is_abandoned}");
        let created = files.create(&format!("d/{name}"), &mut |to| {
            to.write_all(&large(0))?;
            assert!(!names(files, "d", "").iter().any(|listed| listed.starts_with(&name)));
            files.sweep("d", &|found| is_abandoned && found == name)
        });
        assert_eq!(created.is_err(), is_abandoned);
    }
}

#[test]
fn directory_keeps_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    let top = dir.path().join("share");
    let files = &*Location::Local(top.clone()).files();
    for path in ["a", "d/a"] {
        assert_eq!(put(files, path, b"").unwrap_err().kind(), ErrorKind::Other);
    }
    assert!(!top.exists() && files.mark().unwrap().unwrap().id.is_none());
    assert_eq!(Some(files.set_mark(false).unwrap()), files.mark().unwrap().unwrap().id);
    check_contract(files);

    let raced = files.create("raced", &mut |_| put(files, "raced", b"first"));
    assert_eq!(raced.unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(get(files, "raced", None).unwrap(), b"first");
    let make = "mkdir e e/folder; mkfifo e/pipe; ln -s loop e/loop; touch e/old.snapshot.partial e/foreign.partial";
    assert!(Command::new("sh").args(["-ec", make]).current_dir(&top).status().unwrap().success());
    assert_eq!(names(files, "e", ""), [""; 0]);
    for name in ["e/folder", "e/pipe", "e/loop"] {
        assert_eq!(get(files, name, None).unwrap_err().kind(), ErrorKind::InvalidData, "{name}");
    }
    files.sweep("e", &|name| name == "old.snapshot").unwrap();
    assert_eq!(["e", "d"].map(|name| fs::read_dir(top.join(name)).unwrap().count()), [4, 3]);
    assert!(top.join("e/foreign.partial").exists());
}

#[test]
fn what_is_meant_as_a_url_is_no_directory() {
    let urls =
        "gs://b S3://b s3:/b s3:b s3:// s3://host:9000/b s3://k:secret@b host:/p me@host:p https://k:secret@host/b";
    for text in urls.split(' ').chain(["", " s3://b"]) {
        let error = Location::parse(text, None).expect_err(text);
        assert!(error.contains("s3://bucket/prefix") && !error.contains("secret"), "{error}");
    }
    for endpoint in ["", "host", "host:9000", "127.0.0.1:9000", "ftp://host", "http://", "http://a b", "http://host/?a"]
    {
        assert!(Location::parse("s3://b", Some(endpoint)).is_err(), "{endpoint}");
    }
    for text in ["./gs:", "/mnt/a:/b", "share", "backup-12:00.snapshot", "a@2026-01-01T12:00"] {
        assert_eq!(Location::parse(text, Some("unused")), Ok(Location::Local(text.into())));
    }
    let location = Location::parse("s3://tenant:b/p/", Some("https://k:secret@host")).unwrap();
    assert_eq!(
        (location.files().to_string(), location.files().server()),
        ("s3://tenant:b/p".into(), Some("host".into()))
    );
}
