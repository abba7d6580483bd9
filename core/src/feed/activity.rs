//! The recent messages of a call, for all its feeds. They tell a slow link from a silent store.

use std::time::Duration;

use tikv_proto::cdcpb::ChangeDataEvent;
use tikv_proto::cdcpb::event::{Event, LogType, Row};

use crate::base::{Instant, Timestamp};

/// After this time without rows, no more are on their way. Drivers report a large message sooner.
const ROWS_GAP: Duration = Duration::from_secs(4);

/// The times of the last messages. Each begins at the start of the call.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallActivity {
    /// The arrival of the last resolved timestamp.
    pub(super) resolved_at: Instant,
    /// The arrival of any other message, or a part of one.
    rows_at: Instant,
    /// The end of the last scan.
    pub(super) scanned_at: Instant,
    /// The highest timestamp in a message.
    newest: Timestamp,
}

impl CallActivity {
    pub(super) fn new(now: Instant) -> Self {
        CallActivity {
            resolved_at: now,
            rows_at: now,
            scanned_at: now,
            newest: Timestamp::ZERO,
        }
    }

    pub(super) fn on_message(&mut self, message: &ChangeDataEvent, now: Instant) {
        match message.resolved_ts {
            Some(_) => self.resolved_at = now,
            None => self.rows_at = now,
        }
        if rows_of(message).any(|row| row.r#type() == LogType::Initialized) {
            self.scanned_at = now;
        }
        let of_rows = rows_of(message).map(|row| row.start_ts.max(row.commit_ts));
        let all = of_rows.chain(message.resolved_ts.as_ref().map(|it| it.ts));
        self.newest = all.map(Timestamp::from).fold(self.newest, Ord::max);
    }

    /// The time since the last message.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.since(self.resolved_at.max(self.rows_at))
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

pub(super) fn rows_of(message: &ChangeDataEvent) -> impl Iterator<Item = &Row> {
    message.events.iter().flat_map(|event| match &event.event {
        Some(Event::Entries(rows)) => &rows.entries[..],
        Some(Event::Error(_)) | None => &[],
    })
}
