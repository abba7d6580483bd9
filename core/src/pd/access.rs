//! The reasons for which a connected client must not use the stores: its keyspace is disabled, or
//! its endpoints belong to several clusters. TiKV knows neither; `access_checks` asks PD.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::base::{Error, Instant, Mutex, Result};
use crate::task::Flights;
use crate::telemetry::event::Event;

/// The age at which a call checks a disabled keyspace again.
const DISABLED_MAX_AGE: Duration = Duration::from_secs(1);

/// The refusals that apply to a client.
#[derive(Default)]
pub(super) struct Access {
    /// Whether `refusals` has any. Requests read it without the lock.
    is_refused: AtomicBool,
    refusals: Mutex<AccessRefusals>,
    pub(super) keyspace_checks: Arc<Flights<(), bool>>,
}

#[derive(Default)]
struct AccessRefusals {
    endpoints: Option<Error>,
    keyspace: Option<Error>,
    /// The end of the last check of the keyspace, so that the result of a slow check is not
    /// outdated on arrival.
    checked_at: Option<Instant>,
}

impl Access {
    /// Whether [`check`](Self::check) may fail.
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Whether the keyspace was disabled, and may have been enabled since.
    pub(super) fn is_outdated(&self, now: Instant) -> bool {
        let refusals = self.refusals.lock();
        let is_old = |at| now.since(at) >= DISABLED_MAX_AGE;
        refusals.keyspace.is_some() && refusals.checked_at.is_none_or(is_old)
    }

    /// Records the result of a check that ended at `at`. `Ok` has the refusal if the keyspace can't
    /// be used. With `Err`, the check itself has failed, and the last state holds.
    /// Returns an event if the keyspace has become available or unavailable.
    pub(super) fn on_keyspace_checked(
        &self,
        at: Instant,
        checked: Result<Option<Error>>,
    ) -> Option<Event> {
        self.change(|refusals| {
            refusals.checked_at = Some(at);
            let Ok(refusal) = checked else {
                return None;
            };
            let before = std::mem::replace(&mut refusals.keyspace, refusal);
            match (before, refusals.keyspace.clone()) {
                (None, Some(cause)) => Some(Event::KeyspaceUnavailable { cause }),
                (Some(_), None) => Some(Event::KeyspaceAvailable),
                _ => None,
            }
        })
    }

    pub(super) fn on_other_cluster(&self, error: Error) {
        self.change(|refusals| refusals.endpoints = Some(error));
    }

    fn change<T>(&self, change: impl FnOnce(&mut AccessRefusals) -> T) -> T {
        let mut refusals = self.refusals.lock();
        let result = change(&mut refusals);
        let is_refused = refusals.endpoints.is_some() || refusals.keyspace.is_some();
        self.is_refused.store(is_refused, Ordering::Relaxed);
        result
    }

    /// Returns the refusal, if there is one.
    pub(super) fn check(&self) -> Result<()> {
        let refusals = self.refusals.lock();
        let refusal = refusals.endpoints.as_ref().or(refusals.keyspace.as_ref());
        refusal.cloned().map_or(Ok(()), Err)
    }
}
