//! The connections to a store while batching is off: each request is a unary call. (client-go:
//! `connArray`, with `MaxBatchSize = 0`)

use std::cmp::Reverse;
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

/// The connections to one address. There is at least one.
#[derive(Debug)]
pub(crate) struct UnaryPool {
    /// Each connection, and its free slots for requests in flight.
    channels: Box<[(Arc<UnaryChannel>, Semaphore)]>,
    /// The number of slots of each connection.
    slots: usize,
    has_large_messages: AtomicBool,
    turn: AtomicUsize,
}

impl UnaryPool {
    pub(crate) fn new(address: &Arc<str>, dialer: &Arc<Dialer>, tasks: &Tasks) -> Self {
        let config = dialer.config();
        let slots = config.max_in_flight.unwrap_or(usize::MAX);
        let slots = slots.min(Semaphore::MAX_PERMITS);
        let channel = |_| {
            let channel = UnaryChannel::new(address.clone(), dialer.clone(), tasks.clone());
            (Arc::new(channel), Semaphore::new(slots))
        };
        UnaryPool {
            channels: (0..config.connections).map(channel).collect(),
            slots,
            has_large_messages: AtomicBool::new(false),
            turn: AtomicUsize::new(0),
        }
    }

    /// Waits for a slot and a connection, and sends the request unless it was withdrawn. Returns
    /// the encoded response, and the time of that wait.
    pub(crate) async fn call(
        &self,
        request: UnaryRequest,
        priority: u32,
        deadline: Instant,
        claim: &SendClaim,
        set_connecting: &impl Fn(bool),
    ) -> Result<(Bytes, Duration), TransportError> {
        self.note_size(&request.body);
        let (began, (channel, slots)) = (Instant::now(), self.choose());
        let mut _slot = None;
        if priority < PRIORITY_HIGH {
            // Also before the wait for a slot, so that all requests can leave a silent address.
            if slots.available_permits() == 0 {
                channel.wait_until_open(deadline, set_connecting).await?;
            }
            let acquired = timeout_at(deadline, slots.acquire()).await;
            _slot = acquired.map_err(|_| channel.unsent())?.ok();
        }
        channel.wait_until_open(deadline, set_connecting).await?;
        // A slot often becomes free at the deadline, when the request before it times out.
        channel.claim(claim, deadline)?;
        let queued = began.elapsed();
        let response = channel.call(request, deadline).await?;
        self.note_size(&response);
        Ok((response, queued))
    }

    fn note_size(&self, message: &Bytes) {
        if message.len() >= LARGE_BYTES {
            self.has_large_messages.store(true, Ordering::Relaxed);
        }
    }

    /// The first connection with few requests, so that the others open only under load.
    fn choose(&self) -> &(Arc<UnaryChannel>, Semaphore) {
        let few = if self.has_large_messages.load(Ordering::Relaxed) {
            1
        } else {
            REQUESTS_PER_CONNECTION.min(self.slots)
        };
        let mut channels = self.channels.iter();
        let first = channels.find(|(_, free)| self.slots - free.available_permits() < few);
        first.unwrap_or_else(|| self.least_loaded())
    }

    /// The connection with the most free slots. Equal ones take turns.
    fn least_loaded(&self) -> &(Arc<UnaryChannel>, Semaphore) {
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        let (before, rest) = self.channels.split_at(first);
        let all = rest.iter().chain(before);
        let least = all.min_by_key(|(_, slots)| Reverse(slots.available_permits()));
        least.unwrap_or(&self.channels[first])
    }

    /// Makes the next requests open new connections.
    pub(crate) fn reconnect(&self) {
        self.channels
            .iter()
            .for_each(|(channel, _)| channel.reconnect());
    }
}
