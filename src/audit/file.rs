//! The audit log: a file that is rotated like that of kube-apiserver, with the same names, or stdout.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use kontiki_api::time::Time;
use parking_lot::Mutex;

use super::chain::Chain;
use crate::config::{AuditFormat, AuditLog};

/// The maximum size of a record that is read back, in bytes.
const MAX_RECORD_BYTES: u64 = 256 << 20;

pub struct LogFile {
    config: AuditLog,
    /// `None`: the last write failed, and the file has to be opened again.
    open: Option<Open>,
    buffer: Vec<u8>,
    /// Held while rotated files are compressed and removed.
    tidying: Arc<Mutex<()>>,
}

struct Open {
    output: Output,
    /// Only regular files are rotated: `/dev/stdout` must not be renamed.
    is_rotated: bool,
    size: u64,
    chain: Chain,
}

enum Output {
    File(File),
    Stdout,
}

impl LogFile {
    /// # Errors
    /// The file can't be created or read.
    pub fn open(config: &AuditLog) -> io::Result<LogFile> {
        let mut log = LogFile { config: config.clone(), open: None, buffer: Vec::new(), tidying: Arc::default() };
        log.open = Some(log.reopen(None)?);
        log.tidy();
        Ok(log)
    }

    /// `chain`: the end of the chain, if it is known. Otherwise, it is read from the newest file.
    fn reopen(&self, chain: Option<Chain>) -> io::Result<Open> {
        let path = &self.config.path;
        if path.as_os_str() == "-" {
            let chain = chain.unwrap_or_default();
            return Ok(Open { output: Output::Stdout, is_rotated: false, size: 0, chain });
        }
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            kontiki_storage::create_private_dir(parent)?;
        }
        let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
        let metadata = file.metadata()?;
        let is_rotated = self.config.max_bytes > 0 && metadata.is_file();
        let mut size = metadata.len();
        let mut last = Vec::new();
        if size > 0 {
            let (line, is_complete) = last_line(&file, size)?;
            last = line;
            // A crash can leave an incomplete record. The next record must not become a part of it.
            if !is_complete {
                file.write_all(b"\n")?;
                size += 1;
            }
        } else if chain.is_none()
            && let Some(backup) = Backup::all(path).last()
        {
            last = last_line_of_backup(&backup.path)?;
        }
        let found = if last.is_empty() { Chain::default() } else { Chain::ending_with(&last) };
        Ok(Open { output: Output::File(file), is_rotated, size, chain: chain.unwrap_or(found) })
    }

    /// Appends events as lines.
    ///
    /// # Errors
    /// Returns the number of events that were written before the error.
    pub fn write(&mut self, events: &[&[u8]]) -> Result<(), (usize, io::Error)> {
        let mut done = 0;
        while done < events.len() {
            match self.write_some(&events[done..]) {
                Ok(count) => done += count,
                Err(error) => {
                    self.open = None;
                    return Err((done, error));
                }
            }
        }
        Ok(())
    }

    /// Writes the events that fit into the current file, or starts a new one. Returns their number.
    fn write_some(&mut self, events: &[&[u8]]) -> io::Result<usize> {
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.reopen(None)?,
        };
        self.buffer.clear();
        let (mut chain, mut count) = (open.chain, 0);
        for event in events {
            let (before, previous) = (self.buffer.len(), chain);
            match self.config.chain && self.config.format == AuditFormat::Json {
                true => chain.append(event, &mut self.buffer),
                false => {
                    self.buffer.extend_from_slice(event);
                    self.buffer.push(b'\n');
                }
            }
            let size = open.size + self.buffer.len() as u64;
            // A record that is larger than the limit gets a file of its own.
            if open.is_rotated && size > self.config.max_bytes && open.size + before as u64 > 0 {
                self.buffer.truncate(before);
                chain = previous;
                break;
            }
            count += 1;
        }
        if count == 0 {
            self.open = Some(self.rotate(open.chain)?);
            return Ok(0);
        }
        match &mut open.output {
            Output::Stdout => io::stdout().lock().write_all(&self.buffer)?,
            Output::File(file) => {
                if let Err(error) = file.write_all(&self.buffer) {
                    // The disk may be full. No part of a record must remain. If this fails, too, the file is repaired when
                    // it is opened again.
                    let _ = file.set_len(open.size);
                    return Err(error);
                }
            }
        }
        open.size += self.buffer.len() as u64;
        open.chain = chain;
        self.open = Some(open);
        Ok(count)
    }

    /// Renames the file and starts a new one, which continues the chain.
    fn rotate(&self, chain: Chain) -> io::Result<Open> {
        let path = &self.config.path;
        let mut now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut backup = Backup::path(path, now);
        while backup.exists() || compressed(&backup).exists() {
            now += Duration::from_millis(1);
            backup = Backup::path(path, now);
        }
        fs::rename(path, &backup)?;
        let open = self.reopen(Some(chain))?;
        self.tidy();
        Ok(open)
    }

    /// Removes and compresses rotated files on a thread of its own.
    fn tidy(&self) {
        let (config, tidying) = (self.config.clone(), self.tidying.clone());
        let work = move || {
            let _guard = tidying.lock();
            if let Err(error) = tidy(&config) {
                tracing::warn!(%error, path = %config.path.display(), "failed to remove or compress old audit logs");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("audit-rotation".into()).spawn(work) {
            tracing::warn!(%error, "failed to start a thread for old audit logs");
        }
    }
}

/// Returns the last line without its line feed, and whether it had one.
fn last_line(file: &File, size: u64) -> io::Result<(Vec<u8>, bool)> {
    let mut length = size.min(64 << 10);
    loop {
        let mut tail = vec![0; length as usize];
        file.read_exact_at(&mut tail, size - length)?;
        let is_complete = tail.pop_if(|last| *last == b'\n').is_some();
        let end_of_previous = tail.iter().rposition(|byte| *byte == b'\n');
        if end_of_previous.is_some() || length == size || length >= MAX_RECORD_BYTES {
            tail.drain(..end_of_previous.map_or(0, |end| end + 1));
            return Ok((tail, is_complete));
        }
        length = size.min(2 * length);
    }
}

fn last_line_of_backup(path: &Path) -> io::Result<Vec<u8>> {
    let mut last = Vec::new();
    for line in lines(path)? {
        last = line?;
    }
    Ok(last)
}

/// Returns the lines of a log or of a compressed log.
pub fn lines(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let file = File::open(path)?;
    let is_compressed = path.extension().is_some_and(|extension| extension == "gz");
    let reader: Box<dyn Read> = if is_compressed { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
    let mut reader = BufReader::with_capacity(256 << 10, reader);
    Ok(std::iter::from_fn(move || {
        let mut line = Vec::new();
        match reader.by_ref().take(MAX_RECORD_BYTES).read_until(b'\n', &mut line) {
            Ok(0) => None,
            Ok(_) => {
                line.pop_if(|last| *last == b'\n');
                Some(Ok(line))
            }
            Err(error) => Some(Err(error)),
        }
    }))
}

/// A rotated log, `audit-2026-01-02T15-04-05.000.log` or with the suffix `.gz`. They are sorted by time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backup {
    /// As in its name, which sorts by time.
    timestamp: String,
    path: PathBuf,
}

/// Splits the name of a log into the parts before and after the timestamp.
fn name_parts(path: &Path) -> (String, String) {
    let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
    (format!("{}-", part(path.file_stem())), extension.unwrap_or_default())
}

fn compressed(path: &Path) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(".gz");
    path.into()
}

/// The timestamp in the names of rotated logs.
fn timestamp(since_epoch: Duration) -> String {
    let time = Time { seconds: since_epoch.as_secs() as i64, micros: since_epoch.subsec_micros() };
    // 2026-01-02T15:04:05.000000Z
    time.to_micro_string()[..23].replace(':', "-")
}

impl Backup {
    fn path(log: &Path, time: Duration) -> PathBuf {
        let (prefix, extension) = name_parts(log);
        log.with_file_name(format!("{prefix}{}{extension}", timestamp(time)))
    }

    /// The rotated files of a log, the newest last.
    fn all(log: &Path) -> BTreeSet<Backup> {
        let (prefix, extension) = name_parts(log);
        let dir = log.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let Ok(entries) = fs::read_dir(dir) else { return BTreeSet::new() };
        let backup = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let rest = name.strip_prefix(&prefix)?;
            let timestamp = rest.strip_suffix(".gz").unwrap_or(rest).strip_suffix(&extension)?;
            is_timestamp(Some(timestamp)).then(|| Backup { timestamp: timestamp.to_owned(), path: entry.path() })
        };
        entries.flatten().filter_map(backup).collect()
    }
}

/// Sorts the files of each log by time, the current file last. Rotated files are recognized by their names.
pub fn series(paths: Vec<PathBuf>) -> Vec<Vec<PathBuf>> {
    let mut logs: BTreeMap<PathBuf, BTreeSet<(String, PathBuf)>> = BTreeMap::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = name.strip_suffix(".gz").unwrap_or(&name);
        // The timestamp contains a dot, so the extension may be missing.
        let start = name.match_indices('-').map(|(at, _)| at + 1).find(|at| is_timestamp(name.get(*at..at + 23)));
        let (log, timestamp) = match start {
            Some(at) => (format!("{}{}", &name[..at - 1], &name[at + 23..]), name[at..at + 23].to_owned()),
            None => (name.to_owned(), "current".to_owned()),
        };
        logs.entry(path.with_file_name(log)).or_default().insert((timestamp, path));
    }
    logs.into_values().map(|files| files.into_iter().map(|(_, path)| path).collect()).collect()
}

/// Whether the text has the form `2026-01-02T15-04-05.000`.
fn is_timestamp(text: Option<&str>) -> bool {
    text.is_some_and(|text| {
        let digit = |(at, byte): (usize, u8)| match at {
            4 | 7 | 13 | 16 => byte == b'-',
            10 => byte == b'T',
            19 => byte == b'.',
            _ => byte.is_ascii_digit(),
        };
        text.len() == 23 && text.bytes().enumerate().all(digit)
    })
}

fn tidy(config: &AuditLog) -> io::Result<()> {
    let oldest = config
        .max_age
        .map(|age| timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(age)));
    for (index, backup) in Backup::all(&config.path).iter().rev().enumerate() {
        let is_old = oldest.as_ref().is_some_and(|oldest| backup.timestamp < *oldest);
        if is_old || config.max_backups > 0 && index >= config.max_backups {
            fs::remove_file(&backup.path)?;
        } else if config.compress && backup.path.extension().is_none_or(|extension| extension != "gz") {
            compress(&backup.path)?;
        }
    }
    Ok(())
}

/// Replaces a file by its compressed form. An interrupted compression is repeated.
fn compress(path: &Path) -> io::Result<()> {
    let (target, temporary) = (compressed(path), path.with_extension("tmp"));
    let output = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    let mut encoder = GzEncoder::new(output, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::rename(&temporary, target)?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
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
        tidy(&config).unwrap();
        let left = Backup::all(&path);
        assert_eq!(left.len(), 2);
        assert!(left.iter().all(|backup| backup.path.to_string_lossy().ends_with(".log.gz")));
        assert_eq!(last_line_of_backup(&left.last().unwrap().path).unwrap(), b"a line");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
    }

    #[test]
    fn files_of_a_log_are_sorted_by_time() {
        let files =
            ["a/x.log", "a/x-2026-01-02T15-04-05.000.log", "b/x.log", "a/x-2025-01-02T15-04-05.000.log.gz", "a/y"];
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
}
