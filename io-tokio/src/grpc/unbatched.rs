//! The connections to a store while batching is off: each request is a unary call. (client-go:
//! `connArray`, with `MaxBatchSize = 0`)

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::batch_commands::mux::PRIORITY_HIGH;
use tikv_core::driver::TransportError;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::connect::Dialer;
use super::unary::{SendClaim, UnaryChannel, UnaryRequest};
use crate::runtime::tasks::Tasks;

/// The requests that one connection carries before another is opened, as with batching.
const REQUESTS_PER_CONNECTION: usize = 8;
/// After a message of this size, each concurrent request gets a connection, as with batching.
const LARGE_BYTES: usize = 64 << 10;

/// The time in flight from which a cancelled request counts as having no response: the application
/// may have cancelled it because of a timeout of its own.
const CANCEL_AS_TIMEOUT_AFTER: Duration = Duration::from_millis(50);

/// The connections to one address. There is at least one.
#[derive(Debug)]
pub(crate) struct UnaryPool {
    channels: Box<[LimitedChannel]>,
    /// The limit of requests in flight on each connection.
    slots_per_channel: usize,
    has_large_messages: AtomicBool,
    /// A counter that rotates the choice among equally loaded connections.
    turn: AtomicUsize,
    /// The index of the connection that is tried first.
    preferred: AtomicUsize,
}

/// One connection of a pool.
#[derive(Debug)]
struct LimitedChannel {
    channel: Arc<UnaryChannel>,
    /// The free slots for requests in flight.
    free_slots: Semaphore,
}

/// The encoded response to a unary call.
pub(crate) struct UnaryResponse {
    pub(crate) body: Bytes,
    /// The time for which the request has waited in a pool, for a slot and a connection.
    pub(crate) queued: Duration,
}

/// A request in flight. If it ends without a response, its connection is tried last from then on:
/// behind a proxy that responds to pings, nothing else shows that a connection is dead.
struct AwaitedResponse<'a> {
    pool: &'a UnaryPool,
    index: usize,
    /// The time from which the response counts as missing. `None` once the response has arrived.
    due: Option<Instant>,
}

impl Drop for AwaitedResponse<'_> {
    fn drop(&mut self) {
        if self.due.is_some_and(|due| Instant::now() >= due) {
            let next = (self.index + 1) % self.pool.channels.len();
            self.pool.preferred.store(next, Ordering::Relaxed);
        }
    }
}

impl UnaryPool {
    pub(crate) fn new(address: &Arc<str>, dialer: &Arc<Dialer>, tasks: &Tasks) -> Self {
        let config = dialer.config();
        let max_in_flight = config.max_in_flight.unwrap_or(usize::MAX);
        let slots_per_channel = max_in_flight.min(Semaphore::MAX_PERMITS);
        let new_channel = |_| LimitedChannel {
            channel: Arc::new(UnaryChannel::new(
                address.clone(),
                dialer.clone(),
                tasks.clone(),
            )),
            free_slots: Semaphore::new(slots_per_channel),
        };
        UnaryPool {
            channels: (0..config.connections).map(new_channel).collect(),
            slots_per_channel,
            has_large_messages: AtomicBool::new(false),
            turn: AtomicUsize::new(0),
            preferred: AtomicUsize::new(0),
        }
    }

    /// Waits for a slot and a connection, and sends the request unless it was withdrawn.
    pub(crate) async fn call(
        &self,
        request: UnaryRequest,
        priority: u32,
        deadline: Instant,
        claim: &SendClaim,
        set_connecting: &impl Fn(bool),
    ) -> Result<UnaryResponse, TransportError> {
        self.note_size(&request.body);
        let began = Instant::now();
        let index = self.choose_connection();
        let LimitedChannel {
            channel,
            free_slots,
        } = &self.channels[index];

        // Held until the call ends. Requests with a high priority need no slot.
        let mut _slot = None;
        if priority < PRIORITY_HIGH {
            // Wait for the connection before waiting for a slot, so that requests without a slot
            // can also be withdrawn from an address that does not respond.
            if free_slots.available_permits() == 0 {
                channel.wait_until_open(deadline, set_connecting).await?;
            }
            let acquired = timeout_at(deadline, free_slots.acquire()).await;
            _slot = acquired.map_err(|_| channel.unsent_error())?.ok();
        }
        channel.wait_until_open(deadline, set_connecting).await?;
        // This checks the deadline again. A slot often becomes free only at the deadline, because
        // the request that held the slot times out at about the same time.
        channel.claim_for_sending(claim, deadline)?;

        let queued = began.elapsed();
        let mut awaited = AwaitedResponse {
            pool: self,
            index,
            due: Some(deadline.min(began + queued + CANCEL_AS_TIMEOUT_AFTER)),
        };
        let body = channel.call(request, deadline).await?;
        awaited.due.take();
        self.note_size(&body);
        Ok(UnaryResponse { body, queued })
    }

    fn note_size(&self, message: &Bytes) {
        if message.len() >= LARGE_BYTES {
            self.has_large_messages.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the index of the first connection with few requests, so that the others open only
    /// under load. If all are busy, chooses the one with the fewest requests.
    fn choose_connection(&self) -> usize {
        let busy_from = if self.has_large_messages.load(Ordering::Relaxed) {
            1
        } else {
            REQUESTS_PER_CONNECTION.min(self.slots_per_channel)
        };
        let mut indexes = self.indexes_from(self.preferred.load(Ordering::Relaxed));
        match indexes.find(|index| self.in_flight(*index) < busy_from) {
            Some(index) => index,
            None => self.choose_least_loaded(),
        }
    }

    /// Returns the index of the connection with the fewest requests. Equal ones take turns.
    fn choose_least_loaded(&self) -> usize {
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        let least = self
            .indexes_from(first)
            .min_by_key(|index| self.in_flight(*index));
        least.unwrap_or(first)
    }

    fn indexes_from(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        (first..self.channels.len()).chain(0..first)
    }

    /// The number of requests that hold a slot of a connection. Requests with a high priority hold
    /// none, and do not count.
    fn in_flight(&self, index: usize) -> usize {
        self.slots_per_channel - self.channels[index].free_slots.available_permits()
    }

    /// Makes the next requests open new connections.
    pub(crate) fn reconnect(&self) {
        for LimitedChannel { channel, .. } in &self.channels {
            channel.leave_wrong_store();
        }
    }
}
