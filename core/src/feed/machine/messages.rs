//! Applies the responses of stores, and the check of the safe point that follows each scan.

use std::time::Duration;

use tikv_proto::cdcpb::event::{Event, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ResolvedTs};

use super::feed::{FeedMachine, RETRY_DELAY};
use super::state::{FeedStep, Preparation, ResolvedMark, SafePointJob};
use crate::base::{Instant, Key, Result, Timestamp, TransportError};
use crate::feed::rows::{ScanPhase, drop_prewrites};
use crate::feed::store_stream::RegistrationId;
use crate::feed::verdict::{FeedCause, Interruption, judge_error_event, judge_stream_end};

impl FeedMachine {
    /// Takes a message of the open stream to a store.
    pub(in crate::feed) fn on_message(
        &mut self,
        store: u64,
        message: ChangeDataEvent,
        now: Instant,
    ) {
        self.now = now;
        for event in message.events {
            let id = RegistrationId::new(event.region_id, event.request_id);
            let applied = match (self.piece_of(store, id), event.event) {
                (Some(start), Some(Event::Entries(rows))) => self.on_rows(&start, &rows.entries),
                (Some(start), Some(Event::Error(error))) => self.on_region_error(&start, &error),
                (None, _) | (_, None) => Ok(()),
            };
            if let Err(error) = applied {
                return self.end(error);
            }
        }
        // A store that gets no timestamp from PD sends zero, which counts as silence.
        if let Some(resolved) = message.resolved_ts.filter(|it| it.ts != 0) {
            self.on_resolved(store, resolved);
        }
        self.after_input();
    }

    /// Takes the end of the open stream to a store, or the failure to open it.
    pub(in crate::feed) fn on_stream_ended(
        &mut self,
        store: u64,
        error: TransportError,
        now: Instant,
    ) {
        self.now = now;
        let stream = self.streams.get(&store);
        match stream.map(|stream| judge_stream_end(error, &stream.endpoint)) {
            Some(Ok(interruption)) => self.replace_stream(store, &interruption),
            Some(Err(error)) => self.end(error),
            None => {}
        }
        self.after_input();
    }

    /// Like [`Self::drop_stream`], for a stream that has ended by itself.
    ///
    /// If the store was serving the stream, a proxy may have ended it, and may end the next one as
    /// soon. So the pieces that have waited for their turn go first on a new stream, and the others
    /// get no longer backoff than those that have just advanced. If the store has failed instead,
    /// the new stream ends too.
    fn replace_stream(&mut self, store: u64, interruption: &Interruption) {
        let backoff = self.no_failures().backoff;
        let Some(stream) = self.streams.get_mut(&store).filter(|it| it.has_advanced) else {
            return self.drop_stream(store, interruption);
        };
        let successor = stream.pass_queue_on(self.now);
        for start in stream.pieces() {
            // A piece whose scan is cut off each time keeps its budget, so that it causes an error.
            if let Some(piece) = self.pieces.get_mut(start)
                && piece.state.failures.rescan_delay().is_zero()
            {
                piece.state.failures.backoff = backoff.split();
            }
        }
        self.drop_stream(store, interruption);
        self.streams.extend(successor.map(|stream| (store, stream)));
    }

    /// Registers again at a store, after the feed has left a stream that it shared with others.
    pub(in crate::feed) fn on_stream_left(&mut self, store: u64) {
        self.leave_stream(store, FeedCause::LeftSharedStream, "");
    }

    /// Like [`Self::drop_stream`], with an error that names one of the stream's regions.
    pub(super) fn leave_stream(&mut self, store: u64, cause: FeedCause, message: &str) {
        let leader = self
            .pieces
            .iter()
            .find_map(|piece| piece.state.leader().filter(|it| it.store == store));
        match leader.cloned() {
            Some(leader) => self.drop_stream(store, &Interruption::at(&leader, cause, message)),
            None => {
                self.streams.remove(&store);
            }
        }
    }

    /// Takes the result of a [`FeedStep::CheckSafePoint`].
    pub(in crate::feed) fn on_checked(
        &mut self,
        job: SafePointJob,
        result: Result<()>,
        now: Instant,
    ) {
        self.now = now;
        let piece = self.pieces.get_mut(&job.piece);
        let registration = piece.and_then(|piece| piece.state.registration_mut());
        let Some(registration) = registration.filter(|it| it.serial == job.serial) else {
            return;
        };
        match result {
            Ok(()) => {
                registration.rows.on_checked();
                let resolved = registration.rows.resolved;
                self.advance_piece(&job.piece, resolved);
            }
            Err(error) => {
                let delay = RETRY_DELAY;
                let retry = FeedStep::CheckSafePoint(SafePointJob { delay, ..job });
                self.steps.push_back(retry);
                self.on_error(error);
            }
        }
        self.after_input();
    }

    /// Cancels a stream, and locates its pieces again.
    pub(super) fn drop_stream(&mut self, store: u64, interruption: &Interruption) {
        let Some(stream) = self.streams.remove(&store) else {
            return;
        };
        self.steps.push_back(FeedStep::Close(store));
        for start in stream.pieces() {
            let preparation = Some(Preparation::ProbeStore(store));
            self.retry(start, interruption.clone(), preparation);
        }
    }

    fn piece_of(&self, store: u64, id: RegistrationId) -> Option<Key> {
        self.streams.get(&store)?.piece(id).cloned()
    }

    /// Applies the rows of a piece, and frees memory whenever they exceed the limit.
    fn on_rows(&mut self, start: &Key, rows: &[Row]) -> Result<()> {
        let mut rows = rows.iter().peekable();
        while rows.peek().is_some()
            && let Some(piece) = self.pieces.get_mut(start)
            && let Some(registration) = piece.state.registration_mut()
        {
            registration.has_rows = true;
            let was_scanning = registration.rows.phase == ScanPhase::Scanning;
            while !self.held.is_over_limit()
                && let Some(row) = rows.next()
            {
                registration.rows.on_row(row, &self.scope, &mut self.held)?;
            }
            if was_scanning && let Some(stream) = self.streams.get_mut(&registration.leader.store) {
                stream.last_scan_row_at = self.now;
                if registration.rows.phase != ScanPhase::Scanning {
                    stream.on_scanned(registration.id());
                    registration.reset_silence(self.now);
                    // A store reports no error if GC has removed versions that the scan needed.
                    self.steps.push_back(FeedStep::CheckSafePoint(SafePointJob {
                        piece: start.clone(),
                        serial: registration.serial,
                        from: registration.rows.from,
                        delay: Duration::ZERO,
                    }));
                }
            }
            self.free_memory();
        }
        Ok(())
    }

    /// Drops prewrites, and spills or drops changes, until the memory is within its limit. This can
    /// lower the horizon.
    pub(super) fn free_memory(&mut self) {
        while self.held.is_over_limit() {
            if self.held.prewrite_excess() > 0 {
                let matchers = self
                    .pieces
                    .iter_mut()
                    .filter_map(|piece| piece.state.registration_mut())
                    .map(|registration| &mut registration.rows)
                    .collect();
                drop_prewrites(matchers, &mut self.held);
            }
            self.held.shrink();
        }
    }

    /// Applies a resolved timestamp to the registrations that the message names.
    fn on_resolved(&mut self, store: u64, message: ResolvedTs) {
        for region in message.regions {
            let id = RegistrationId::new(region, message.request_id);
            if let Some(start) = self.piece_of(store, id)
                && let Some(piece) = self.pieces.get_mut(&start)
                && let Some(registration) = piece.state.registration_mut()
            {
                registration.reset_silence(self.now);
                let has_risen = registration.rows.on_resolved(message.ts.into());
                if has_risen {
                    registration.unexplained = Default::default();
                }
                let highest = registration.rows.resolved;
                let phase = registration.rows.phase;
                if highest > piece.state.advanced.ts {
                    piece.state.advanced = ResolvedMark {
                        ts: highest,
                        arrived_at: self.now,
                    };
                }
                if phase == ScanPhase::Live {
                    self.advance_piece(&start, message.ts.into());
                    if let Some(stream) = self.streams.get_mut(&store) {
                        stream.has_advanced |= has_risen;
                    }
                }
            }
        }
    }

    /// Raises the resolved timestamp of a live piece, and resets its failures.
    fn advance_piece(&mut self, start: &Key, resolved: Timestamp) {
        let mut failures = self.no_failures();
        if !resolved.is_zero()
            && let Some(piece) = self.pieces.get_mut(start)
        {
            let not_found = piece.state.failures.not_found;
            failures.not_found = not_found.after_progress(&self.scope, self.now);
            piece.state.failures = failures;
            piece.state.remedies.on_resolved(resolved);
            self.pieces.raise(start, resolved);
        }
    }

    /// Retries the piece whose registration an error event has ended. `Err` ends the feed.
    fn on_region_error(&mut self, start: &Key, error: &cdcpb::Error) -> Result<()> {
        let Some(state) = self.pieces.get_mut(start).map(|piece| &mut piece.state) else {
            return Ok(());
        };
        let Some(leader) = state.leader().cloned() else {
            return Ok(());
        };

        let interruption = judge_error_event(error, &leader)?;
        let mut preparation = None;
        if interruption.cause == FeedCause::RegionNotFound {
            let not_found = &mut state.failures.not_found;
            let must_split = not_found.add(&leader, &self.scope, self.now)?;
            preparation = must_split.then_some(Preparation::Split(leader.region.id));
        }
        self.retry(start, interruption, preparation);
        Ok(())
    }
}
