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
