//! Stops some threads of a server that this process has started, as a debugger does. Linux only.

use std::sync::mpsc;
use std::{fs, io, thread};

use super::Result;

/// Stopped threads. They continue when this is dropped.
pub struct Stall {
    _end: mpsc::Sender<()>,
}

impl Stall {
    /// Stops the threads of a process whose names begin with `prefix`.
    pub fn begin(process: u32, prefix: &'static str) -> Result<Self> {
        let (end, ended) = mpsc::channel();
        let (report, reported) = mpsc::channel();
        // The kernel lets the threads continue when the thread that has stopped them ends.
        thread::spawn(move || {
            _ = report.send(stop_threads(process, prefix));
            _ = ended.recv();
        });
        let stopped = reported.recv()?;
        stopped.map_err(|error| format!("can't stop the threads `{prefix}`: {error}"))?;
        Ok(Stall { _end: end })
    }
}

fn stop_threads(process: u32, prefix: &str) -> Result {
    let mut count = 0;
    for entry in fs::read_dir(format!("/proc/{process}/task"))? {
        let entry = entry?;
        // A thread may end meanwhile.
        let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if name.starts_with(prefix) {
            stop_thread(entry.file_name().to_string_lossy().parse()?)?;
            count += 1;
        }
    }
    if count == 0 {
        return Err("the server has none".into());
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn stop_thread(id: libc::pid_t) -> io::Result<()> {
    let null = std::ptr::null_mut::<libc::c_void>();
    // SAFETY: with null pointers, none of these calls reads or writes the memory of this process.
    let has_stopped = unsafe {
        libc::ptrace(libc::PTRACE_SEIZE, id, null, null) == 0
            && libc::ptrace(libc::PTRACE_INTERRUPT, id, null, null) == 0
            && libc::waitpid(id, null.cast(), libc::__WALL) == id
    };
    has_stopped
        .then_some(())
        .ok_or_else(io::Error::last_os_error)
}

#[cfg(not(target_os = "linux"))]
fn stop_thread(_: libc::pid_t) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
