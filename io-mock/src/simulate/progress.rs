//! Reports the progress of a search that takes long, so that a slow test can be told from a stuck
//! one, and a failed seed is known even if the test is killed while it is reduced.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, thread};

/// The state of a search.
#[derive(Default)]
pub(super) struct Progress(Mutex<Seeds>);

#[derive(Default)]
struct Seeds {
    passed: u64,
    running: BTreeSet<u64>,
    failed: BTreeSet<u64>,
}

impl Progress {
    /// Runs `search`, and writes a line to `out` after each `interval` of real time.
    pub(super) fn report<T>(
        name: &str,
        interval: Duration,
        mut out: impl Write + Send,
        search: impl FnOnce(&Progress) -> T,
    ) -> T {
        let progress = &Progress::default();
        thread::scope(|scope| {
            let (_stop, stopped) = mpsc::channel::<()>();
            scope.spawn(move || {
                while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    let line = format!("simulation {name}: {}\n", progress.lock());
                    let _ = out.write_all(line.as_bytes());
                }
            });
            search(progress)
        })
    }

    /// Records the run of a seed.
    pub(super) fn track<E>(&self, seed: u64, run: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        self.lock().running.insert(seed);
        let result = run();
        let mut seeds = self.lock();
        seeds.running.remove(&seed);
        match result {
            Ok(()) => seeds.passed += 1,
            Err(_) => drop(seeds.failed.insert(seed)),
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Seeds> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.failed.first() {
            Some(seed) => write!(f, "TIKV_SIM_SEED={seed} fails; reducing its faults"),
            None => write!(f, "{} passed, running {:?}", self.passed, self.running),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn running_and_failed_seeds_are_reported() {
        let (lines, out) = std::io::pipe().unwrap();
        let mut lines = BufReader::new(lines).lines().map(Result::unwrap);
        Progress::report("bank", Duration::from_millis(1), out, |progress| {
            progress.track(0, || Ok::<_, ()>(())).unwrap();
            let failed = progress.track(1, || {
                assert!(lines.any(|it| it == "simulation bank: 1 passed, running {1}"));
                Err(())
            });
            assert!(failed.is_err());
            assert!(lines.any(|it| it.contains("TIKV_SIM_SEED=1 fails")));
        });
    }
}
