//! Passes the events of a pool to the metrics. Without the feature `metrics` it does nothing.

#[cfg(feature = "metrics")]
use std::{collections::BTreeSet, sync::Arc};

use tikv_core::batch_commands::mux::Done;
use tikv_core::driver::Instant;

use super::{Pool, ResponseWaiter};
use crate::telemetry::pool_event::{Outcome, PoolEvent};

pub(super) const IS_MEASURED: bool = cfg!(feature = "metrics");

impl Pool {
    /// Records an event. The pool must not be locked, since this calls the application's recorder.
    #[cfg_attr(
        not(feature = "metrics"),
        expect(unused_variables, reason = "nothing is recorded")
    )]
    pub(super) fn note(&self, now: Instant, event: PoolEvent<'_>) {
        #[cfg(feature = "metrics")]
        self.meter.record(now, event);
    }

    /// The current time, if metrics need it.
    pub(super) fn metrics_now(&self) -> Instant {
        if IS_MEASURED {
            self.clock.now()
        } else {
            Instant::ZERO
        }
    }

    pub(super) fn note_ended(
        &self,
        now: Instant,
        waiter: &ResponseWaiter,
        sent_at: Option<Instant>,
        outcome: Outcome<'_>,
    ) {
        let queued_at = waiter.queued_at;
        self.note(
            now,
            PoolEvent::RequestEnded {
                queued_at,
                sent_at,
                outcome,
            },
        );
    }

    pub(super) fn note_done(&self, now: Instant, ended: &[Done<ResponseWaiter>]) {
        if !IS_MEASURED {
            return;
        }
        for done in ended {
            let sent_at = match &done.result {
                Ok(response) => Some(response.sent_at),
                // An error has no send time, so the time in the queue counts as in flight.
                Err(error) if error.may_have_been_sent() => Some(done.completion.queued_at),
                Err(_) => None,
            };
            let outcome = match &done.result {
                Ok(_) => Outcome::Response,
                Err(error) => Outcome::Failed(error),
            };
            self.note_ended(now, &done.completion, sent_at, outcome);
        }
    }

    /// Sets the gauges of the connections, given the addresses of the known stores.
    #[cfg(feature = "metrics")]
    pub(crate) fn record_connections(&self, store_addresses: &BTreeSet<Arc<str>>) {
        let state = crate::runtime::sync::lock(&self.state);
        let readings: Vec<_> = state.mux.connections().collect();
        let is_closed = state.closed;
        drop(state);

        if is_closed {
            return self.meter.record_connections(&readings, true);
        }
        self.meter.refresh(&readings, store_addresses);
    }
}
