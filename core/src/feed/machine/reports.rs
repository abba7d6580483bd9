//! Reports a feed that does not catch up, with the cause and the remedy.

use std::time::Duration;

use super::feed::FeedMachine;
use super::stalls::STALL_MAX;
use super::state::{FeedStep, PieceState, REPORT_INTERVAL};
use crate::base::{Error, Timestamp};
use crate::feed::pieces::Piece;
use crate::feed::rows::ScanPhase;
use crate::feed::verdict::FeedCause;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::FeedMeasure;

/// The cause in [`Event::FeedBehind`], and the advice.
type Diagnosis = (&'static str, String);

impl FeedMachine {
    pub(super) fn check_lag(&mut self) {
        let waited = self.now.since(self.advanced_at);
        if waited >= REPORT_INTERVAL && self.now >= self.reports.next_blocked {
            self.report_blocked(waited);
        }
        let lag = self.age_of(self.held.taken());
        let (at, before) = *self.reports.last_lag.get_or_insert((self.now, lag));
        if self.now.since(at) < REPORT_INTERVAL {
            return;
        } else if lag < REPORT_INTERVAL {
            // The next time that it is behind, it is reported at once.
            self.reports.last_lag = Some((at, Duration::ZERO));
            return;
        }
        self.reports.last_lag = Some((self.now, lag));
        if lag >= before {
            self.report(self.diagnose());
        }
    }

    pub(super) fn report(&mut self, (cause, advice): Diagnosis) {
        let (range, lag) = (self.scope.range.clone(), self.age_of(self.held.taken()));
        self.steps.extend([
            FeedStep::Report(Event::FeedBehind {
                range,
                lag,
                cause,
                advice,
            }),
            FeedStep::Measure(FeedMeasure::Behind { cause }),
        ]);
    }

    pub(super) fn age_of(&self, ts: Timestamp) -> Duration {
        Duration::from_millis(self.present.physical_ms().saturating_sub(ts.physical_ms()))
    }

    fn report_blocked(&mut self, waited: Duration) -> Option<()> {
        let found = self.locks.as_ref()?;
        let piece = self
            .pieces
            .iter()
            .find(|it| self.stalled_at(it) == Some(found.least))?;
        let (region, lock) = (piece.state.leader()?.region.id, found.blocking());
        self.steps.push_back(FeedStep::Report(Event::FeedBlocked {
            region: lock.map_or(region, |lock| lock.region),
            lock: lock.map(|lock| (lock.key.clone(), lock.start_ts)),
            waited,
        }));
        self.reports.next_blocked = self.now + REPORT_INTERVAL;
        Some(())
    }

    fn diagnose(&self) -> Diagnosis {
        let is_late = |resolved: &Timestamp| self.age_of(*resolved) >= REPORT_INTERVAL / 2;
        let least = self.pieces.least_resolved().filter(is_late);
        if least.is_none() && self.held.has_batch() {
            let advice = "the application takes the batches too slowly; speed it up, or divide \
                          the range among several feeds";
            return ("consumer", advice.to_owned());
        } else if least.is_none() && self.held.uses_disk() || self.held.has_backpressure() {
            return (
                "disk",
                "the disk for the backlog is too slow; use a faster one".to_owned(),
            );
        }
        let mut last = self
            .pieces
            .iter()
            .filter(|piece| Some(piece.resolved()) == least);
        last.find_map(|piece| self.fault_of(piece)).unwrap_or_else(|| {
            let advice = if self.held.horizon() < Timestamp::MAX || self.disk_retry_at.is_some() {
                "the backlog exceeds the feed's limits, so it is read again and again; let the \
                 feed spill to a working disk with room, or give it more memory"
            } else {
                "the stores are still sending the backlog; if this lasts, check the network and \
                 their `cdc.incremental-scan-speed-limit`"
            };
            ("backlog", advice.to_owned())
        })
    }

    /// `None` if the piece is receiving its rows, or waits for the scans of others.
    fn fault_of(&self, piece: &Piece<PieceState>) -> Option<Diagnosis> {
        let Some(leader) = piece.state.leader() else {
            return Some(fault_before_registration(piece));
        };
        let (registration, stream) = (
            piece.state.registration()?,
            self.streams.get(&leader.store)?,
        );
        let (store, region) = (&leader.endpoint, leader.region.id);
        let is_silent = piece.state.failures.scans > 0
            || self.now.since(registration.last_message_at) >= STALL_MAX;
        Some(match registration.rows.phase {
            ScanPhase::Scanning if stream.scan_silence(self.now) < 2 * STALL_MAX => {
                // It is probably about to be refused once more.
                let is_refused =
                    !registration.has_rows && piece.state.failures.backoff.failures() > 0;
                is_refused.then(|| fault_before_registration(piece))?
            }
            ScanPhase::Scanning => (
                "store",
                format!(
                    "{store} does not scan region {region}; check its load and its other subscribers"
                ),
            ),
            ScanPhase::Checking => ("pd", "the GC safe point can't be read; check PD".to_owned()),
            ScanPhase::Live if is_silent => (
                "store",
                format!(
                    "no resolved timestamp of region {region} arrives from {store}; check the network, \
                 the region's quorum and the store's `cdc.sink-memory-quota`"
                ),
            ),
            ScanPhase::Live => self
                .stalled_at(piece)
                .map(|_| self.fault_of_stall(region))?,
        })
    }

    fn fault_of_stall(&self, region: u64) -> Diagnosis {
        match self.locks.as_ref().map(|found| found.blocking()) {
            Some(Some(lock)) => (
                "lock",
                format!(
                    "transaction {} has locked the key {} in region {}; commit it or roll it back",
                    lock.start_ts, lock.key, lock.region
                ),
            ),
            Some(None) => (
                "lock",
                format!(
                    "the leader of region {region} tracks a lock that is gone; if this lasts, transfer \
                 the region's leader"
                ),
            ),
            None => (
                "pd",
                format!(
                    "the resolved timestamp of region {region} does not rise, and its locks can't be \
                 checked; check PD, and then the stores"
                ),
            ),
        }
    }
}

fn fault_before_registration(piece: &Piece<PieceState>) -> Diagnosis {
    use FeedCause::{Congested, ServerIsBusy, Silence, Stall, StreamEnded};
    let error = piece.state.failures.backoff.last_cause();
    let is_of_store = error.is_some_and(is_store_unreachable);
    let error = error.map_or("its leader is not found".to_owned(), Error::to_string);
    let (cause, remedy) = match piece.state.cause {
        StreamEnded | Congested | ServerIsBusy | Silence => {
            ("store", "check the store and its load")
        }
        _ if is_of_store => ("store", "check the store and the network"),
        Stall => ("lock", "if this lasts, transfer the region's leader"),
        _ => ("region", "check PD, and that the region has a leader"),
    };
    let start = piece.range().start();
    (
        cause,
        format!("the region of the key {start} is not available: {error}; {remedy}"),
    )
}

fn is_store_unreachable(error: &Error) -> bool {
    match error {
        Error::Unavailable(retries) => is_store_unreachable(&retries.last),
        Error::Transport(failure) => failure.store.is_some(),
        _ => false,
    }
}
