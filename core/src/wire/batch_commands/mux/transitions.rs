//! Moves requests from the queue to a connection, and removes them when they end.

use bytes::Bytes;
use hashbrown::hash_map::Entry as MapEntry;

use super::Mux;
use super::queue::level;
use super::request::{Done, MuxRequest, PRIORITY_HIGH};
use crate::base::{Instant, TransportError};

/// A request that is no longer in flight.
pub(super) enum Retired<T> {
    /// Its caller waits for the response.
    Awaited { completion: T, sent_at: Instant },
    /// It was cancelled after it had been sent.
    Abandoned,
}

/// The facts that decide whether the first queued request joins a frame.
struct QueueHead {
    /// The slot of the request.
    index: u32,
    level: usize,
    part_len: usize,
    deadline: Instant,
}

impl<T> Mux<T> {
    /// Takes the requests for one frame from the queue, and records them as sent. At most
    /// `free_slots` of them have normal priority. Expired requests go to `done`.
    pub(super) fn take_parts(
        &mut self,
        now: Instant,
        connection_index: usize,
        mut free_slots: usize,
        done: &mut Vec<Done<T>>,
    ) -> Vec<Bytes> {
        let parts_max = self.config.frame_entries_max.max(1);
        let mut parts = Vec::new();
        let mut bytes = 0;
        while parts.len() < parts_max
            && let Some(head) = self.queue_head()
        {
            let is_expired = head.deadline <= now;
            let is_limited = head.level < level(PRIORITY_HIGH);
            let has_slot = !is_limited || free_slots > 0;
            let fits = parts.is_empty() || bytes + head.part_len <= self.config.frame_bytes_max;
            let can_send = has_slot && fits;
            if !can_send && !is_expired {
                break;
            }

            self.queue
                .unlink(&mut self.requests, head.index, head.level);
            let Some(MuxRequest::Queued {
                completion, part, ..
            }) = self.requests.take(head.index)
            else {
                break;
            };
            if is_expired {
                self.requests.free(head.index);
                done.push(self.expired_in_queue(completion));
                continue;
            }

            let id = self.next_id + parts.len() as u64;
            let sent = MuxRequest::Sent {
                completion,
                id,
                connection: connection_index,
                is_limited,
                sent_at: now,
                deadline: head.deadline,
            };
            self.requests.replace(head.index, sent);
            self.track_sent(now, connection_index, head.index, id, is_limited);
            free_slots -= usize::from(is_limited);

            if parts.is_empty() {
                parts.reserve(parts_max.min(self.queue.len + 1));
            }
            bytes += part.len();
            parts.push(part);
        }
        parts
    }

    fn queue_head(&self) -> Option<QueueHead> {
        let index = self.queue.front()?;
        match self.requests.get(index)? {
            MuxRequest::Queued {
                part,
                level,
                deadline,
                ..
            } => Some(QueueHead {
                index,
                level: *level,
                part_len: part.len(),
                deadline: *deadline,
            }),
            MuxRequest::Sent { .. } | MuxRequest::Abandoned { .. } => None,
        }
    }

    /// Adds the request in slot `index` to the requests in flight on a connection.
    fn track_sent(
        &mut self,
        now: Instant,
        connection_index: usize,
        index: u32,
        id: u64,
        is_limited: bool,
    ) {
        let connection = &mut self.connections[connection_index];
        self.requests.push_back(&mut connection.sent, index);
        connection.unlimited += usize::from(!is_limited);
        connection.silent_since.get_or_insert(now);
        self.by_id.insert(id, index);
    }

    fn expired_in_queue(&self, completion: T) -> Done<T> {
        Done {
            completion,
            result: Err(TransportError::Deadline {
                address: self.address.clone(),
                sent: false,
            }),
        }
    }

    /// Removes a request that was sent on this connection. Returns `None` if it has no such id.
    pub(super) fn retire(&mut self, connection_index: usize, id: u64) -> Option<Retired<T>> {
        let MapEntry::Occupied(entry) = self.by_id.entry(id) else {
            return None;
        };
        let index = *entry.get();
        // An id that arrives on another connection than its request is ignored.
        let is_on_connection = match self.requests.get(index)? {
            MuxRequest::Sent { connection, .. } | MuxRequest::Abandoned { connection, .. } => {
                *connection == connection_index
            }
            MuxRequest::Queued { .. } => false,
        };
        if !is_on_connection {
            return None;
        }

        entry.remove();
        let connection = &mut self.connections[connection_index];
        let retired = match self.requests.take(index)? {
            MuxRequest::Sent {
                completion,
                sent_at,
                is_limited,
                ..
            } => {
                self.requests.unlink(&mut connection.sent, index);
                connection.unlimited -= usize::from(!is_limited);
                Retired::Awaited {
                    completion,
                    sent_at,
                }
            }
            MuxRequest::Abandoned { is_limited, .. } => {
                connection.unlimited_abandoned -= usize::from(!is_limited);
                self.requests.unlink(&mut connection.abandoned, index);
                Retired::Abandoned
            }
            // Ruled out above.
            MuxRequest::Queued { .. } => Retired::Abandoned,
        };
        self.requests.free(index);
        Some(retired)
    }

    /// Fails all queued requests.
    pub(super) fn fail_queue(&mut self, error: &TransportError, done: &mut Vec<Done<T>>) {
        while let Some(index) = self.queue.front() {
            let Some(MuxRequest::Queued {
                completion, level, ..
            }) = self.requests.take(index)
            else {
                break;
            };
            self.queue.unlink(&mut self.requests, index, level);
            self.requests.free(index);
            done.push(Done {
                completion,
                result: Err(error.clone()),
            });
        }
    }

    /// Fails the requests in flight on a connection, and removes its cancelled ones.
    pub(super) fn fail_sent(
        &mut self,
        connection_index: usize,
        error: &TransportError,
        done: &mut Vec<Done<T>>,
    ) {
        let connection = &mut self.connections[connection_index];
        connection.unlimited = 0;
        connection.unlimited_abandoned = 0;
        while let Some(index) = connection.sent.front() {
            self.requests.unlink(&mut connection.sent, index);
            if let Some(MuxRequest::Sent { completion, id, .. }) = self.requests.take(index) {
                self.by_id.remove(&id);
                self.stats.failed += 1;
                done.push(Done {
                    completion,
                    result: Err(error.clone()),
                });
            }
            self.requests.free(index);
        }

        while let Some(index) = connection.abandoned.front() {
            self.requests.unlink(&mut connection.abandoned, index);
            if let Some(MuxRequest::Abandoned { id, .. }) = self.requests.take(index) {
                self.by_id.remove(&id);
                self.stats.abandoned += 1;
            }
            self.requests.free(index);
        }
    }
}
