//! Reports a feed that does not catch up, with the cause and the remedy.

use std::time::Duration;

use super::feed::FeedMachine;
use super::stalls::STALL_MAX;
use super::state::{FeedStep, LagSample, PieceState, REPORT_INTERVAL};
use crate::base::{Error, Timestamp};
use crate::feed::pieces::Piece;
use crate::feed::rows::ScanPhase;
use crate::feed::verdict::FeedCause;
use crate::telemetry::event::Event;
use crate::telemetry::metrics::FeedMeasure;

/// The cause in [`Event::FeedBehind`], and the advice.
pub(super) struct Diagnosis {
    cause: &'static str,
    advice: String,
}

impl Diagnosis {
    pub(super) fn new(cause: &'static str, advice: impl Into<String>) -> Self {
        Diagnosis {
            cause,
            advice: advice.into(),
        }
    }
}

impl FeedMachine {
    /// Reports a feed that a lock blocks, or whose lag has not fallen in the last interval.
    pub(super) fn check_lag(&mut self) {
        let waited = self.now.since(self.advanced_at);
        if waited >= REPORT_INTERVAL
            && self.now >= self.reports.next_blocked
            && let Some(event) = self.blocked_event(waited)
        {
            self.steps.push_back(FeedStep::Report(event));
            self.reports.next_blocked = self.now + REPORT_INTERVAL;
        }

        let lag = self.age_of(self.held.taken());
        let current = LagSample { at: self.now, lag };
        let last = self.reports.last_lag.get_or_insert(current);
        if self.now.since(last.at) < REPORT_INTERVAL {
            return;
        }
        if lag < REPORT_INTERVAL {
            // The next time that the feed is behind, it is reported at once.
            last.lag = Duration::ZERO;
            return;
        }
        let is_catching_up = lag < last.lag;
        *last = current;
        if !is_catching_up {
            self.report(self.diagnose());
        }
    }

    pub(super) fn report(&mut self, Diagnosis { cause, advice }: Diagnosis) {
        let range = self.scope.range.clone();
        let lag = self.age_of(self.held.taken());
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

    /// The report of the piece that blocks the feed, if a round has checked its locks.
    fn blocked_event(&self, waited: Duration) -> Option<Event> {
        let findings = self.locks.as_ref()?;
        let piece = self
            .pieces
            .iter()
            .find(|it| self.stalled_at(it) == Some(findings.least))?;
        let region = piece.state.leader()?.region.id;
        let lock = findings.blocking();
        Some(Event::FeedBlocked {
            region: lock.map_or(region, |lock| lock.region),
            lock: lock.map(|lock| (lock.key.clone(), lock.start_ts)),
            waited,
        })
    }

    fn diagnose(&self) -> Diagnosis {
        let is_lagging = |resolved: &Timestamp| self.age_of(*resolved) >= REPORT_INTERVAL / 2;
        // `None` if all pieces are up to date, so that the stores are not the cause.
        let lagging_ts = self.pieces.least_resolved().filter(is_lagging);
        if lagging_ts.is_none() && self.held.has_batch() {
            let advice = "the application takes the batches too slowly; speed it up, or divide \
                          the range among several feeds";
            return Diagnosis::new("consumer", advice);
        }
        if (lagging_ts.is_none() && self.held.uses_disk()) || self.held.has_backpressure() {
            return Diagnosis::new(
                "disk",
                "the disk for the backlog is too slow; use a faster one",
            );
        }

        let mut slowest = self
            .pieces
            .iter()
            .filter(|piece| Some(piece.resolved()) == lagging_ts);
        if let Some(diagnosis) = slowest.find_map(|piece| self.diagnose_piece(piece)) {
            return diagnosis;
        }

        let advice = if self.held.horizon() < Timestamp::MAX || self.disk_retry_at.is_some() {
            "the backlog exceeds the feed's limits, so it is read again and again; let the \
             feed spill to a working disk with room, or give it more memory"
        } else {
            "the stores are still sending the backlog; if this lasts, check the network and \
             their `cdc.incremental-scan-speed-limit`"
        };
        Diagnosis::new("backlog", advice)
    }

    /// The cause of a piece's lag; `None` if the piece is receiving its rows, or waits for the
    /// scans of others.
    fn diagnose_piece(&self, piece: &Piece<PieceState>) -> Option<Diagnosis> {
        let Some(leader) = piece.state.leader() else {
            return Some(diagnose_unregistered(piece));
        };
        let registration = piece.state.registration()?;
        let stream = self.streams.get(&leader.store)?;
        let store = &leader.endpoint;
        let region = leader.region.id;
        let is_silent = piece.state.failures.wasted_scans > 0
            || self.now.since(registration.last_message_at) >= STALL_MAX;

        Some(match registration.rows.phase {
            ScanPhase::Scanning if stream.scan_silence(self.now) < 2 * STALL_MAX => {
                // The registration is probably about to be refused once more.
                let is_refused =
                    !registration.has_rows && piece.state.failures.backoff.failures() > 0;
                if !is_refused {
                    return None;
                }
                diagnose_unregistered(piece)
            }
            ScanPhase::Scanning => Diagnosis::new(
                "store",
                format!(
                    "{store} does not scan region {region}; check its load and its other subscribers"
                ),
            ),
            ScanPhase::Checking => {
                Diagnosis::new("pd", "the GC safe point can't be read; check PD")
            }
            ScanPhase::Live if is_silent => Diagnosis::new(
                "store",
                format!(
                    "no resolved timestamp of region {region} arrives from {store}; check the network, \
                     the region's quorum and the store's `cdc.sink-memory-quota`"
                ),
            ),
            ScanPhase::Live if self.stalled_at(piece).is_some() => self.diagnose_stall(region),
            ScanPhase::Live => return None,
        })
    }

    fn diagnose_stall(&self, region: u64) -> Diagnosis {
        let Some(findings) = &self.locks else {
            return Diagnosis::new(
                "pd",
                format!(
                    "the resolved timestamp of region {region} does not rise, and its locks can't be \
                     checked; check PD, and then the stores"
                ),
            );
        };
        match findings.blocking() {
            Some(lock) => Diagnosis::new(
                "lock",
                format!(
                    "transaction {} has locked the key {} in region {}; commit it or roll it back",
                    lock.start_ts, lock.key, lock.region
                ),
            ),
            None => Diagnosis::new(
                "lock",
                format!(
                    "the leader of region {region} tracks a lock that is gone; if this lasts, transfer \
                     the region's leader"
                ),
            ),
        }
    }
}

fn diagnose_unregistered(piece: &Piece<PieceState>) -> Diagnosis {
    use FeedCause::{Congested, ServerIsBusy, Silence, Stall, StreamEnded};
    let error = piece.state.failures.backoff.last_cause();
    let is_store_failure = error.is_some_and(is_store_unreachable);
    let reason = error.map_or("its leader is not found".to_owned(), Error::to_string);
    let (cause, remedy) = match piece.state.cause {
        StreamEnded | Congested | ServerIsBusy | Silence => {
            ("store", "check the store and its load")
        }
        _ if is_store_failure => ("store", "check the store and the network"),
        Stall => ("lock", "if this lasts, transfer the region's leader"),
        _ => ("region", "check PD, and that the region has a leader"),
    };
    let start = piece.range().start();
    Diagnosis::new(
        cause,
        format!("the region of the key {start} is not available: {reason}; {remedy}"),
    )
}

fn is_store_unreachable(error: &Error) -> bool {
    match error {
        Error::Unavailable(retries) => is_store_unreachable(&retries.last),
        Error::Transport(failure) => failure.store.is_some(),
        _ => false,
    }
}
