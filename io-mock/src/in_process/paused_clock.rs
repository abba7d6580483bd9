//! Follows the paused clock of a tokio runtime, as long as only that runtime uses the cluster.
//!
//! Such a clock advances only while its runtime runs and is idle. A caller anywhere else would wait
//! forever or time out at once, so the cluster then changes to real time, and does not change back.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant as TokioInstant;

/// The paused clock of a runtime, and the real time that may follow it.
#[derive(Debug)]
pub(super) struct PausedClock {
    pub(super) runtime: Handle,
    /// The real time between two checks for a blocked runtime.
    pub(super) check_interval: Duration,
    thread: ThreadId,
    started: TokioInstant,
    reading: Mutex<Reading>,
    uses: AtomicU64,
}

#[derive(Debug, Default)]
struct Reading {
    /// The last value of tokio's clock, since the start.
    elapsed: Duration,
    /// The time of the change to real time.
    real_since: Option<Instant>,
}

impl PausedClock {
    /// Returns the clock of the current runtime, if it is paused and has timers.
    pub(super) fn current() -> Option<Self> {
        let runtime = Handle::try_current().ok()?;
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread || !is_paused() {
            return None;
        }
        // Only a panic shows that the time driver is disabled.
        std::panic::catch_unwind(|| drop(tokio::time::sleep(Duration::ZERO))).ok()?;
        Some(PausedClock {
            runtime,
            check_interval: Duration::from_secs(1),
            thread: thread::current().id(),
            started: TokioInstant::now(),
            reading: Mutex::default(),
            uses: AtomicU64::new(0),
        })
    }

    /// The time since the start. All threads get the same value, and it never goes back.
    pub(super) fn elapsed(&self) -> Duration {
        let reading = self.read();
        let real = reading.real_since.map(|since| since.elapsed());
        reading.elapsed + real.unwrap_or_default()
    }

    pub(super) fn is_virtual(&self) -> bool {
        self.read().real_since.is_none()
    }

    /// Continues in real time. Returns `false` if the clock has changed before.
    pub(super) fn switch_to_real_time(&self) -> bool {
        let mut reading = self.read();
        let was_virtual = reading.real_since.is_none();
        reading.real_since.get_or_insert_with(Instant::now);
        was_virtual
    }

    /// Counts a use of the cluster, and returns whether the caller runs on the clock's runtime.
    pub(super) fn record_use(&self) -> bool {
        self.uses.fetch_add(1, Ordering::Relaxed);
        // Threads of `spawn_blocking` have the runtime's context too, but stop its clock.
        if Handle::try_current().is_err() || thread::current().id() != self.thread {
            return false;
        }
        // Older versions of tokio cannot compare runtimes. A paused clock identifies one, unless it
        // has been resumed.
        let before = TokioInstant::now();
        let own = self.runtime_now();
        (before..=TokioInstant::now()).contains(&own)
    }

    /// The number of calls of [`record_use`](Self::record_use).
    pub(super) fn uses(&self) -> u64 {
        self.uses.load(Ordering::Relaxed)
    }

    fn read(&self) -> MutexGuard<'_, Reading> {
        let mut reading = self.reading.lock().unwrap_or_else(PoisonError::into_inner);
        // The destructor of a thread-local variable cannot enter a runtime.
        let is_exiting = || Handle::try_current().is_err_and(|it| it.is_thread_local_destroyed());
        if reading.real_since.is_none() && !is_exiting() {
            reading.elapsed = self.runtime_now() - self.started;
        }
        reading
    }

    fn runtime_now(&self) -> TokioInstant {
        let _context = self.runtime.enter();
        TokioInstant::now()
    }
}

/// Whether tokio's clock stands still during one tick of the system's clock. tokio has no function
/// for this. A running clock is the system's clock with an offset, so the result is exact.
fn is_paused() -> bool {
    let before = TokioInstant::now();
    let tick = Instant::now();
    while Instant::now() == tick {
        std::hint::spin_loop();
    }
    TokioInstant::now() == before
}
