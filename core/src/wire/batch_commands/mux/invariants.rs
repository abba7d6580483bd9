//! The invariants of the multiplexer, which debug builds check after each change.

use super::Mux;
use super::connection::MuxConnection;
use super::request::MuxRequest;
use super::slab::SlotList;

impl<T> Mux<T> {
    pub(super) fn after_change(&mut self) {
        if self.checks.is_due(self.requests.slot_count()) {
            self.check_invariants();
        }
    }

    /// Each request is in exactly one list, which matches its state, and all counts are exact.
    pub(super) fn check_invariants(&self) {
        debug_assert!((1..=self.connections.len()).contains(&self.used_connections));
        let queued = self.check_queue();
        let mut in_flight = 0;
        for (index, connection) in self.connections.iter().enumerate() {
            in_flight += self.check_connection(index, connection);
        }
        debug_assert_eq!(self.by_id.len(), in_flight);
        debug_assert_eq!(self.requests.values().count(), queued + in_flight);
        debug_assert!(!self.closed || queued + in_flight == 0);
    }

    /// Returns the number of queued requests.
    fn check_queue(&self) -> usize {
        let mut queued = 0;
        for (index, list) in self.queue.lists.iter().enumerate() {
            debug_assert_eq!(self.queue.occupied & (1 << index) == 0, list.is_empty());
            for request in self.requests.iter(list) {
                debug_assert!(
                    matches!(request, MuxRequest::Queued { level, .. } if *level == index)
                );
                queued += 1;
            }
        }
        debug_assert_eq!(self.queue.len, queued);
        queued
    }

    /// Returns the number of its requests in flight.
    fn check_connection(&self, index: usize, connection: &MuxConnection) -> usize {
        let is_sent = |request: &MuxRequest<T>| matches!(request, MuxRequest::Sent { .. });
        debug_assert!(self.requests.iter(&connection.sent).all(is_sent));
        debug_assert!(!self.requests.iter(&connection.abandoned).any(is_sent));
        self.check_in_flight(&connection.sent, index, connection.unlimited);
        self.check_in_flight(&connection.abandoned, index, connection.unlimited_abandoned);
        connection.sent.len() + connection.abandoned.len()
    }

    /// Checks a list of the connection at `index`, in which `unlimited` requests have no limit.
    fn check_in_flight(&self, list: &SlotList, index: usize, unlimited: usize) {
        let mut limited = 0;
        for request in self.requests.iter(list) {
            let (MuxRequest::Sent {
                id,
                connection,
                is_limited,
                ..
            }
            | MuxRequest::Abandoned {
                id,
                connection,
                is_limited,
                ..
            }) = request
            else {
                debug_assert!(false, "a queued request is in the list of a connection");
                continue;
            };
            debug_assert_eq!(*connection, index);
            let by_id = self.by_id.get(id).and_then(|slot| self.requests.get(*slot));
            debug_assert!(by_id.is_some_and(|other| std::ptr::eq(other, request)));
            limited += usize::from(*is_limited);
        }
        debug_assert_eq!(limited + unlimited, list.len());
    }
}
