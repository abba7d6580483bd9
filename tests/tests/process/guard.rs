//! Child processes that do not outlive a test. Other packages include this file by its path.
//!
//! A child gets an environment variable as a mark, and its descendants inherit it. A process group
//! would not be enough: `script` and `set -m` start new groups. It would also keep Ctrl-C from
//! reaching the child.

#![allow(dead_code, reason = "each program uses a part of it")]

use std::io::{self, Read};
use std::ops::{Deref, DerefMut};
use std::process::{self, Child, Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

/// A child process that is killed when this is dropped. On Linux and macOS, so are all its
/// descendants, unless they have cleared their environment.
pub(crate) struct ChildGuard {
    child: Child,
    _mark: Mark,
}

impl ChildGuard {
    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        let mark = Mark::set(command);
        let child = command.spawn()?;
        Ok(ChildGuard { child, _mark: mark })
    }

    /// Like [`Command::output`], and then kills the descendants that are left. Like that, it waits
    /// for a descendant that keeps the child's output open.
    pub(crate) fn output(command: &mut Command) -> io::Result<Output> {
        let _mark = Mark::set(command);
        command.output()
    }

    /// Like [`Child::wait_with_output`], which would take the child out of the guard.
    pub(crate) fn wait_with_output(mut self) -> io::Result<Output> {
        drop(self.stdin.take());
        // The child blocks if either pipe is full.
        let stderr = self.stderr.take();
        let stderr = thread::spawn(|| read_all(stderr));
        Ok(Output {
            stdout: read_all(self.stdout.take())?,
            stderr: stderr.join().expect("reading does not panic")?,
            status: self.wait()?,
        })
    }
}

impl Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

fn read_all(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// An entry of the environment. All processes that have it are killed when this is dropped.
struct Mark(String);

impl Mark {
    fn set(command: &mut Command) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        // The time distinguishes this process from others that have had its id.
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // The name is unique, not the value, so that a child's own marks do not replace this one.
        let name = format!("TIKV_CHILD_{}_{}_{count}", process::id(), time.as_nanos());
        command.env(&name, "1");
        Mark(format!("{name}=1"))
    }

    /// The ids of the running processes that have this mark.
    fn processes(&self) -> Vec<String> {
        let has_mark = |text: &[u8]| String::from_utf8_lossy(text).contains(&self.0);
        if cfg!(target_os = "linux") {
            let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
            let ids = entries.filter_map(|it| it.file_name().to_str()?.parse::<u32>().ok());
            ids.filter(|id| fs::read(format!("/proc/{id}/environ")).is_ok_and(|it| has_mark(&it)))
                .map(|id| id.to_string())
                .collect()
        } else if cfg!(target_os = "macos") {
            let mut ps = Command::new("ps");
            let listed = ps.args(["-xEww", "-o", "pid=", "-o", "command="]).output();
            String::from_utf8_lossy(&listed.map(|it| it.stdout).unwrap_or_default())
                .lines()
                .filter(|line| has_mark(line.as_bytes()))
                .filter_map(|line| line.split_whitespace().next().map(Into::into))
                .collect()
        } else {
            Vec::new()
        }
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        // One search can miss a process that is just starting, or that is within `exec`.
        let mut empty_searches = 0;
        while empty_searches < 2 && Instant::now() < deadline {
            let ids = self.processes();
            if ids.is_empty() {
                empty_searches += 1;
                continue;
            }
            empty_searches = 0;
            // The shell's own `kill`: a system may lack the program.
            let script = format!("kill -s KILL {}", ids.join(" "));
            _ = Command::new("sh").args(["-c", &script]).output();
            thread::sleep(Duration::from_millis(10));
        }
    }
}
