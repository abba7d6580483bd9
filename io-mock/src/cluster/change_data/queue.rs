//! The messages that calls have not sent yet, and the memory quota that bounds them.

use prost::Message;
use tikv_proto::cdcpb::event::{self, Entries, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest};

use super::state::{ChangeData, FeedCallId, Queued, RegistrationId};

/// The most events that a store joins to one message.
const EVENTS_MAX: usize = 64;
/// The size up to which it joins them.
const JOINED_BYTES_MAX: usize = 6 << 20;

impl ChangeData {
    /// Queues a message, whatever the quota says.
    pub(super) fn push(
        &mut self,
        id: FeedCallId,
        message: ChangeDataEvent,
        scan: Option<RegistrationId>,
    ) {
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.end.is_none()) else {
            return;
        };
        let bytes = message.encoded_len();
        call.queue.push_back(Queued {
            message,
            bytes,
            scan,
        });
        self.stores.entry(call.store).or_default().queued_bytes += bytes;
        self.ready.insert(id);
    }

    /// Queues a message. Returns `false` if the quota of the call's store is used up.
    pub(super) fn try_push(&mut self, id: FeedCallId, message: ChangeDataEvent) -> bool {
        let store = self
            .calls
            .get(&id)
            .and_then(|it| self.stores.get(&it.store));
        let queued = store.map_or(0, |store| store.queued_bytes);
        let fits = queued + message.encoded_len() <= self.settings.memory_quota;
        if fits {
            self.push(id, message, None);
        }
        fits
    }

    /// Takes the next message of a call. Events that wait behind it join it, up to one of a scan.
    pub(super) fn pop(&mut self, id: FeedCallId) -> Option<Queued> {
        let call = self.calls.get_mut(&id).filter(|call| !call.is_silent)?;
        let mut joined = call.queue.pop_front()?;
        let has_only_events = |it: &Queued| it.message.resolved_ts.is_none();
        while joined.scan.is_none()
            && has_only_events(&joined)
            && joined.message.events.len() < EVENTS_MAX
            && joined.bytes < JOINED_BYTES_MAX
            && call.queue.front().is_some_and(has_only_events)
            && let Some(mut next) = call.queue.pop_front()
        {
            joined.message.events.append(&mut next.message.events);
            joined.bytes += next.bytes;
            joined.scan = next.scan;
        }
        let store = self.stores.entry(call.store).or_default();
        store.queued_bytes -= joined.bytes;
        for event in &joined.message.events {
            if let Some(event::Event::Entries(rows)) = &event.event {
                store.totals.rows += rows.entries.len() as u64;
            }
        }
        Some(joined)
    }
}

/// A message with rows for a registration.
pub(super) fn rows_message(request: &ChangeDataRequest, entries: Vec<Row>) -> ChangeDataEvent {
    message(request, event::Event::Entries(Entries { entries }))
}

/// A message with the error of a registration.
pub(super) fn error_message(request: &ChangeDataRequest, error: cdcpb::Error) -> ChangeDataEvent {
    message(request, event::Event::Error(error))
}

fn message(request: &ChangeDataRequest, event: event::Event) -> ChangeDataEvent {
    ChangeDataEvent {
        events: vec![cdcpb::Event {
            region_id: request.region_id,
            request_id: request.request_id,
            index: 0,
            event: Some(event),
        }],
        resolved_ts: None,
    }
}
