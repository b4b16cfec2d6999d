//! File arguments for which `-` means stdin or stdout. A file that really has this name is spelled `./-`.

use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser, ValueParserFactory};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::UsageError;

/// The argument that stands for stdin or stdout.
pub(crate) const STANDARD_STREAM: &str = "-";

/// All of stdin, read on first use. The copy is in memory, because it may contain secrets.
static STDIN_COPY: OnceLock<io::Result<File>> = OnceLock::new();

fn copy_stdin() -> io::Result<File> {
    let mut copy = File::from(memfd_create("stdin", MemfdFlags::CLOEXEC)?);
    io::copy(&mut io::stdin().lock(), &mut copy)?;
    Ok(copy)
}

fn descriptor_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Replaces the path that [`InputFile::path`] returns for stdin, which means nothing to the user, with "stdin".
pub(crate) fn name_stdin(message: &str) -> String {
    match STDIN_COPY.get() {
        Some(Ok(copy)) => message.replace(&descriptor_path(copy), "stdin"),
        _ => message.to_owned(),
    }
}

/// A file that a command reads, or stdin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputFile(PathBuf);

impl InputFile {
    pub fn is_stdin(&self) -> bool {
        self.0.as_os_str() == STANDARD_STREAM
    }

    /// Whether the input is stdin, a pipe or a device, which a second read would find empty or wait for.
    pub fn is_stream(&self) -> bool {
        self.is_stdin() || self.0.metadata().is_ok_and(|metadata| !metadata.is_file())
    }

    /// Opens the input for a single sequential read.
    pub fn open(&self) -> io::Result<File> {
        if self.is_stdin() { duplicate(io::stdin()) } else { File::open(&self.0) }
    }

    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open()?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns a path for code that seeks in the input or opens it repeatedly. For stdin, only this process can use the path.
    pub fn path(&self) -> io::Result<PathBuf> {
        if !self.is_stdin() {
            return Ok(self.0.clone());
        }
        match STDIN_COPY.get_or_init(copy_stdin) {
            Ok(copy) => Ok(descriptor_path(copy).into()),
            Err(error) => Err(io::Error::new(error.kind(), format!("failed to read stdin: {error}"))),
        }
    }
}

impl From<OsString> for InputFile {
    fn from(argument: OsString) -> InputFile {
        InputFile(argument.into())
    }
}

impl fmt::Display for InputFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_stdin() { formatter.write_str("stdin") } else { self.0.display().fmt(formatter) }
    }
}

impl ValueParserFactory for InputFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        PathBufValueParser::new().map(InputFile).into()
    }
}

/// A file that a command writes, or stdout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputFile(PathBuf);

impl OutputFile {
    pub fn is_stdout(&self) -> bool {
        self.0.as_os_str() == STANDARD_STREAM
    }

    /// The file's path, or `None` for stdout.
    pub fn path(&self) -> Option<&Path> {
        (!self.is_stdout()).then_some(&self.0)
    }

    /// Opens stdout, or creates or truncates the file with the default permissions.
    pub fn create(&self) -> io::Result<File> {
        self.path().map_or_else(|| duplicate(io::stdout()), File::create)
    }

    /// Checks that the file can be written, without changing an existing file or leaving a new one behind.
    pub fn check_writable(&self, flag: &str) -> Result<(), UsageError> {
        self.path().map_or(Ok(()), probe_write).map_err(|error| UsageError::new(format!("{flag} {self}: {error}")))
    }

    /// Fails if binary data would go to a terminal.
    pub fn reject_terminal(&self) -> Result<(), UsageError> {
        if self.is_stdout() && io::stdout().is_terminal() {
            return Err(UsageError::new("the output is binary, but stdout is a terminal: redirect it, or name a file"));
        }
        Ok(())
    }
}

impl From<OsString> for OutputFile {
    fn from(argument: OsString) -> OutputFile {
        OutputFile(argument.into())
    }
}

impl fmt::Display for OutputFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_stdout() { formatter.write_str("stdout") } else { self.0.display().fmt(formatter) }
    }
}

impl ValueParserFactory for OutputFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        PathBufValueParser::new().map(OutputFile).into()
    }
}

fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

fn probe_write(path: &Path) -> io::Result<()> {
    match File::create_new(path) {
        Ok(_) => std::fs::remove_file(path),
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        // Opening and closing a named pipe would end its reader's input.
        Err(_) if path.metadata()?.file_type().is_fifo() => Ok(()),
        Err(_) => File::options().append(true).open(path).map(drop),
    }
}
