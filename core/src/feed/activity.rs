//! The recent messages of a stream, for all its feeds. They distinguish a slow link from a silent
//! store.

use std::time::Duration;

use tikv_proto::cdcpb::ChangeDataEvent;
use tikv_proto::cdcpb::event::{Event, LogType, Row};

use crate::base::{Instant, Timestamp};

/// After this time without rows, no more are in flight. Drivers report a large message sooner.
const ROWS_GAP: Duration = Duration::from_secs(4);
/// A stream that has had only errors for this long may lead to another store. Unlike other
/// requests, a registration gets no `StoreNotMatch` there. The driver decides about a new
/// connection.
const REFUSING_MAX: Duration = Duration::from_secs(5);

/// The times of the last messages. All are initially the start time of the stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamActivity {
    /// The arrival of the last resolved timestamp.
    pub(super) resolved_at: Instant,
    /// The arrival of any other message, such as an error, or of a part of one.
    rows_at: Instant,
    /// The end of the last scan.
    pub(super) scanned_at: Instant,
    /// The highest timestamp in a message.
    newest: Timestamp,
    /// The start of the stream, as long as all its messages are errors.
    refusing_since: Option<Instant>,
}

impl StreamActivity {
    pub(super) fn new(now: Instant) -> Self {
        StreamActivity {
            resolved_at: now,
            rows_at: now,
            scanned_at: now,
            newest: Timestamp::ZERO,
            refusing_since: Some(now),
        }
    }

    pub(super) fn on_message(&mut self, message: &ChangeDataEvent, now: Instant) {
        match message.resolved_ts {
            Some(_) => self.resolved_at = now,
            None => self.rows_at = now,
        }
        if !has_only_errors(message) {
            self.refusing_since = None;
        }
        if rows_of(message).any(|row| row.r#type() == LogType::Initialized) {
            self.scanned_at = now;
        }
        let row_timestamps = rows_of(message).map(|row| row.start_ts.max(row.commit_ts));
        let all = row_timestamps.chain(message.resolved_ts.as_ref().map(|it| it.ts));
        self.newest = all.map(Timestamp::from).fold(self.newest, Ord::max);
    }

    /// The time since the last message.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.since(self.resolved_at.max(self.rows_at))
    }

    /// Whether the server has been refusing registrations for so long that it may be another store.
    pub(super) fn keeps_refusing(&self) -> bool {
        self.refusing_since
            .is_some_and(|start| self.rows_at.since(start) >= REFUSING_MAX)
    }

    /// Whether rows are arriving, behind which the resolved timestamps are queued.
    pub(super) fn is_saturated(&self, now: Instant) -> bool {
        now.since(self.rows_at) < ROWS_GAP && now.since(self.resolved_at) >= ROWS_GAP
    }

    /// Whether all messages have arrived that the store has sent before `ts`, some seconds ago.
    pub(super) fn has_passed(&self, ts: Timestamp, now: Instant) -> bool {
        self.newest >= ts || now.since(self.rows_at) >= ROWS_GAP
    }
}

fn has_only_errors(message: &ChangeDataEvent) -> bool {
    let mut events = message.events.iter();
    !message.events.is_empty() && events.all(|it| matches!(it.event, Some(Event::Error(_))))
}

pub(super) fn rows_of(message: &ChangeDataEvent) -> impl Iterator<Item = &Row> {
    message.events.iter().flat_map(|event| match &event.event {
        Some(Event::Entries(rows)) => &rows.entries[..],
        Some(Event::Error(_)) | None => &[],
    })
}
