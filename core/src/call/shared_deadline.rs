//! The deadline of `transact`, which the calls of its closure share.

use std::convert::Infallible;
use std::future::pending;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::base::{Gauge, Instant, Mutex, Why, boxed};
use crate::driver::Io;

/// The time after the deadline at which a task ends the attempt. A call that is polled has done so
/// by then, with an error that names what it was waiting for.
const EXPIRY_DELAY: Duration = Duration::from_millis(50);

/// The deadline of a call that runs the application's code. Objects that outlive the call keep a
/// reference to it, so the deadline is lifted when the call ends.
#[derive(Debug)]
pub(crate) struct SharedDeadline {
    until: Instant,
    /// The nested calls that have not ended.
    pub(crate) pending: Gauge,
    is_lifted: AtomicBool,
    /// The call's latest transaction that can take locks. The earlier ones have ended.
    lock_holder: Mutex<Option<Weak<dyn Abandon>>>,
    has_expired: AtomicBool,
}

/// A transaction that a task can end.
pub(crate) trait Abandon: Send + Sync {
    /// Ends the transaction if it is open. Its locks are removed in the background.
    fn abandon(&self);
}

impl SharedDeadline {
    pub(crate) fn new(until: Instant) -> Arc<Self> {
        Arc::new(SharedDeadline {
            until,
            pending: Gauge::default(),
            is_lifted: AtomicBool::new(false),
            lock_holder: Mutex::default(),
            has_expired: AtomicBool::new(false),
        })
    }

    pub(crate) fn lift(&self) {
        self.is_lifted.store(true, Ordering::Relaxed);
    }

    /// The deadline; `None` once it is lifted.
    pub(super) fn get(&self) -> Option<Instant> {
        let is_lifted = self.is_lifted.load(Ordering::Relaxed);
        (!is_lifted).then_some(self.until)
    }

    /// Sets the transaction whose locks must not outlast the deadline.
    pub(crate) fn set_lock_holder(&self, txn: Weak<dyn Abandon>) {
        *self.lock_holder.lock() = Some(txn);
    }

    /// Whether a task may have ended the call's transaction, because the deadline has passed.
    /// `false` once the deadline is lifted.
    pub(crate) fn has_expired(&self) -> bool {
        self.has_expired.load(Ordering::Acquire) && self.get().is_some()
    }

    fn expire(&self) {
        // Set first, so that a caller who finds the transaction ended also finds the reason.
        self.has_expired.store(true, Ordering::Release);
        let holder = self.lock_holder.lock().take();
        if let Some(txn) = holder.and_then(|txn| txn.upgrade()) {
            txn.abandon();
        }
    }
}

/// Runs the `work` of a task that keeps locks alive. If the transaction is an attempt of `transact`
/// with a `deadline`, also ends it then, since the future of that call may not be polled.
pub(crate) async fn with_expiry<F: Future>(
    io: &Io<'_>,
    deadline: Option<&SharedDeadline>,
    work: Pin<&mut F>,
) -> F::Output {
    let Some(deadline) = deadline else {
        return work.await;
    };
    let expiry = boxed(async {
        let at = deadline.until + EXPIRY_DELAY;
        io.sleep_until(at, Why::CallerDeadline).await;
        // A closed driver ends the sleep early.
        if io.now() >= at {
            deadline.expire();
        }
        // A commit that has begun goes on, and needs the work.
        pending::<Infallible>().await
    });
    match select(work, expiry).await {
        Either::Left((output, _)) => output,
        Either::Right((never, _)) => match never {},
    }
}
