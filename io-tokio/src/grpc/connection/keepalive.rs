//! Finds a dead peer. hyper pings when a connection with open calls is quiet; any progress of the
//! byte stream counts as the response, since the real one may wait behind megabytes on a slow link.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::config::GrpcConfig;
use crate::net::path::NetworkPath;

/// Counts the open calls of a connection. hyper sends no ping while no call is open.
#[derive(Debug)]
pub(super) struct Calls {
    created_at: Instant,
    /// The time at which a call last took data out of the connection's buffers, in nanoseconds
    /// since `created_at`.
    consumed_at: AtomicU64,
    open: AtomicU64,
    /// The number of times that the last open call has ended.
    idle_periods: AtomicU64,
    is_draining: AtomicBool,
}

impl Calls {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Calls {
            created_at: Instant::now(),
            consumed_at: AtomicU64::new(0),
            is_draining: AtomicBool::new(false),
            open: AtomicU64::new(0),
            idle_periods: AtomicU64::new(0),
        })
    }

    /// The age of the connection.
    pub(super) fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// Records that a call has taken data. hyper then postpones its ping, even if the data was
    /// received long before.
    pub(super) fn on_consumed(&self) {
        let nanos = self.age().as_nanos() as u64;
        self.consumed_at.store(nanos, Ordering::Relaxed);
    }

    pub(super) fn open(&self) -> u64 {
        self.open.load(Ordering::SeqCst)
    }

    pub(super) fn has_consumed(&self) -> bool {
        self.consumed_at.load(Ordering::Relaxed) > 0
    }

    pub(super) fn consumed_at(&self) -> Instant {
        self.created_at + Duration::from_nanos(self.consumed_at.load(Ordering::Relaxed))
    }

    pub(super) fn begin(&self) {
        self.open.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn end(&self) {
        if self.open.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.idle_periods.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Records that the connection accepts no more calls, as after `GOAWAY`. hyper may send no ping
    /// for the last call, so the open calls are limited only by their deadlines and TCP's user
    /// timeout.
    pub(super) fn on_draining(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    /// Identifies the current period with open calls. `None` while hyper may send no pings.
    fn busy_period(&self) -> Option<u64> {
        let is_busy =
            self.open.load(Ordering::SeqCst) > 0 && !self.is_draining.load(Ordering::SeqCst);
        is_busy.then(|| self.idle_periods.load(Ordering::SeqCst))
    }
}

/// The keepalive timer of one connection.
pub(super) struct Keepalive {
    interval: Duration,
    timeout: Duration,
    calls: Arc<Calls>,
    path: Arc<NetworkPath>,
    last_progress: Instant,
    /// While the response to a ping is due: the busy period in which it was sent.
    pinged_in: Option<u64>,
    timer: Pin<Box<Sleep>>,
}

impl Keepalive {
    pub(super) fn new(config: &GrpcConfig, calls: Arc<Calls>, path: Arc<NetworkPath>) -> Self {
        Keepalive {
            interval: config.keepalive_interval,
            timeout: config.keepalive_timeout,
            calls,
            path,
            last_progress: Instant::now(),
            pinged_in: None,
            timer: Box::pin(sleep(config.keepalive_interval)),
        }
    }

    /// Bytes were received, or a blocked write has continued.
    pub(super) fn on_progress(&mut self) {
        self.last_progress = Instant::now();
        self.pinged_in = None;
    }

    /// Handles a failure of the byte stream. A timeout is reported to the network path. It comes
    /// from a ping or from TCP's user timeout, which have the same length.
    pub(super) fn on_error(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut {
            self.path.on_timeout(self.timeout);
        }
    }

    /// Ready once the peer is considered dead.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let now = Instant::now();
            let busy = self.calls.busy_period();
            let ping_at = self.last_progress.max(self.calls.consumed_at()) + self.interval;
            let next = if now < ping_at {
                self.pinged_in = None;
                ping_at
            } else if busy.is_none() {
                now + self.interval
            } else if self.pinged_in == busy {
                return Poll::Ready(self.error());
            } else {
                // The timeout counts from now, because this process may have been paused, and hyper
                // with it.
                self.pinged_in = busy;
                now + self.timeout
            };
            self.timer.as_mut().reset(next);
        }
    }

    fn error(&self) -> io::Error {
        let timeout = self.timeout;
        let message = format!("no response to a ping within {timeout:?} (grpc.keepalive_timeout)");
        io::Error::new(io::ErrorKind::TimedOut, message)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Each character is a second: `+` begins a call, `-` ends one, `r` receives, `c` consumes, and
    /// in `z` the process is paused. Returns the second at which the peer is considered dead.
    async fn dead_at(script: &str) -> Option<usize> {
        let calls = Calls::new();
        let mut keepalive = Keepalive::new(&GrpcConfig::default(), calls.clone(), Arc::default());
        for (second, event) in format!("{script:.<40}").chars().enumerate() {
            match event {
                '+' => calls.begin(),
                '-' => calls.end(),
                'c' => calls.on_consumed(),
                'r' => keepalive.on_progress(),
                _ => {}
            }
            let expired = std::future::poll_fn(|cx| keepalive.poll_expired(cx));
            if event != 'z' && expired.now_or_never().is_some() {
                return Some(second);
            }
            sleep(Duration::from_secs(1)).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_dead_after_the_interval_and_the_timeout_with_an_open_call() {
        for (script, expected) in [
            ("", None),
            ("+", Some(13)),
            ("+....r", Some(18)),
            ("+..........c", Some(24)),
            ("+...........r", Some(25)),
            ("+..........-", None),
            ("+..........-+", Some(16)),
            ("...............+", Some(23)),
            ("+zzzzzzzzzzzzzzzzzzz", Some(23)),
        ] {
            assert_eq!(dead_at(script).await, expected, "{script}");
        }
    }
}
