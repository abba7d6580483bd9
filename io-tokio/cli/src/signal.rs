//! The signals that end a command: Ctrl-C, and that with which service managers stop a process.

use std::io;
use std::time::Duration;

use crate::failure::INTERRUPTED;

/// Waits for a signal. The process exits `grace` after it, in case the command is blocked.
pub(crate) fn stop_signal(grace: Duration) -> io::Result<impl Future<Output = ()> + use<>> {
    let (stop, last_resort) = (signal()?, signal()?);
    tokio::spawn(async move {
        last_resort.await;
        tokio::time::sleep(grace).await;
        std::process::exit(INTERRUPTED.into());
    });
    Ok(stop)
}

/// Waits until the terminal is closed. It waits for ever if the process may ignore that, as with
/// `nohup`, which a handler would undo.
pub(crate) fn hangup() -> io::Result<impl Future<Output = ()>> {
    #[cfg(target_os = "linux")]
    let signal = {
        use tokio::signal::unix::{SignalKind, signal};

        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
        let ends_process = ignored.is_some_and(|mask| mask & 1 == 0);
        ends_process
            .then(|| signal(SignalKind::hangup()))
            .transpose()?
    };
    Ok(async move {
        #[cfg(target_os = "linux")]
        if let Some(mut signal) = signal {
            signal.recv().await;
            return;
        }
        std::future::pending().await
    })
}

#[cfg(unix)]
fn signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

#[cfg(windows)]
fn signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move { _ = interrupt.recv().await })
}
