//! Stops all threads of this process for a while. A stopped process can't continue itself, so a child process sends
//! both signals. It is this binary again, because the image has no shell.

use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// The hidden subcommand that runs [`parent`].
pub const SUBCOMMAND: &str = "pause-parent";

/// Whether this process can be paused. Process 1 ignores SIGSTOP from its own PID namespace.
pub fn is_possible() -> bool {
    !getpid().is_init()
}

/// Pauses this process for `duration`, and returns once it runs again.
pub async fn this_process(duration: Duration) -> Result<(), String> {
    // This path is valid even if an upgrade has replaced the file.
    let mut child = Command::new("/proc/self/exe");
    child.args([SUBCOMMAND, &std::process::id().to_string(), &duration.as_millis().to_string()]);
    // In its own group, it gets no signals from a terminal.
    match child.process_group(0).stdin(Stdio::null()).status().await {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("the process that pauses the replica exited with {status}")),
        Err(error) => Err(format!("failed to start the process that pauses the replica: {error}")),
    }
}

/// Runs in the child: stops the parent process, and continues it after `duration` or when the child is told to terminate.
pub fn parent(pid: i32, duration: Duration) -> anyhow::Result<()> {
    let parent = || getppid().filter(|parent| Pid::as_raw(Some(*parent)) == pid);
    ensure!(parent().is_some(), "process {pid} is not the parent");
    let send = |signal| parent().map_or(Ok(()), |parent| kill_process(parent, signal));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut hangup = signal(SignalKind::hangup())?;
        send(Signal::STOP)?;
        tokio::select! {
            () = tokio::time::sleep(duration) => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = hangup.recv() => {}
        }
        Ok(send(Signal::CONT)?)
    })
}
