//! Batches requests for timestamps from PD, and distributes the granted timestamps. The task that
//! owns the TSO stream and the waiting tasks call it behind one short lock. (client-go:
//! `tsoDispatcher` and `tsoStream` of PD's Go client)
//!
//! It has no stream, clock, leader discovery or timers. Each waiter watches its own deadline and
//! [cancels](TsoBatcher::cancel) its request.
//! [`TsoRequest::encode`](crate::driver::TsoRequest::encode)
//! and [`TsoGrant::decode`] convert the messages of the stream.
//!
//! One stream carries all timestamps. More streams would save less than a round trip, and add load
//! to PD.
//!
//! # The writer pulls batches
//!
//! The stream's writer calls [`TsoBatcher::poll_batch`] whenever it can write. While the maximum
//! number of batches is outstanding, requests queue and then form one batch. A
//! [paced](TsoBatcher::paced) batcher also holds requests until their batch is due. A request never
//! joins a batch that has been sent: its timestamp could be below a commit that it has to see.
//!
//! # Checks
//!
//! A repeated or decreasing timestamp silently breaks snapshot isolation. So a batch records the
//! largest timestamp known when it was sent. A response that is not above it
//! ([`TsoError::NotMonotonic`]), or that matches no batch, ends the stream. The largest timestamp
//! is kept for the next stream, so requests fail until PD is above it.
//!
//! PD serves the requests of a stream in order, also if it forwards them, so a response belongs to
//! the oldest batch. Batches that overlap are not compared: their callers are concurrent.

mod grant;
mod pace;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

pub use self::grant::TsoGrant;
use self::pace::Pace;
use crate::base::time::LOGICAL_BITS;
use crate::base::{Instant, Timestamp, TransportError};

/// Batches the timestamp requests for one member of PD. `T` is the driver's handle for waking the
/// waiting task; it is returned with the timestamp.
#[derive(Debug)]
pub struct TsoBatcher<T> {
    address: Arc<str>,
    config: TsoConfig,
    /// `None` if `config.outstanding_max` is the only limit.
    pace: Option<Pace>,
    /// The number of timestamps for each request, which gets the last of them.
    spacing: u32,
    waiting: VecDeque<TsoWaiter<T>>,
    outstanding: VecDeque<SentBatch<T>>,
    /// The buffer of a completed batch, for reuse.
    spare: VecDeque<TsoWaiter<T>>,
    next_ticket: u64,
    /// The largest timestamp granted so far, on any stream.
    largest: Timestamp,
    is_closed: bool,
}

/// The limits of a [`TsoBatcher`].
#[derive(Clone, Debug)]
pub struct TsoConfig {
    /// Timestamps in one batch, at least 1. Default 20000.
    pub batch_max: u32,
    /// Batches in flight, at least 1. Default 1, so that batches grow with load (client-go:
    /// `tso-client-rpc-concurrency`; PD's client goes up to 64).
    pub outstanding_max: usize,
    /// The timeout of a batch, after which its stream is dropped. Default 3 s.
    pub batch_timeout: Duration,
}

impl Default for TsoConfig {
    fn default() -> Self {
        TsoConfig {
            batch_max: 20_000,
            outstanding_max: 1,
            batch_timeout: Duration::from_secs(3),
        }
    }
}

/// Identifies a request for cancellation. It has no effect after the request completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TsoTicket(u64);

impl From<TsoTicket> for u64 {
    fn from(ticket: TsoTicket) -> u64 {
        ticket.0
    }
}

impl From<u64> for TsoTicket {
    fn from(number: u64) -> TsoTicket {
        TsoTicket(number)
    }
}

/// A rejected request and the error: the batcher is closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TsoRejected<T>(pub T, pub TransportError);

/// A batch to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TsoBatch {
    /// The number of timestamps to request.
    pub count: u32,
}

/// A completed request.
#[derive(Debug, PartialEq, Eq)]
pub struct TsoDone<T> {
    /// The value that was pushed.
    pub completion: T,
    /// The timestamp, or the transport error.
    pub result: Result<Timestamp, TransportError>,
}

/// An invalid response of the timestamp oracle. It ends the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TsoError {
    /// No batch was outstanding.
    #[error("PD returned {count} timestamps without a request")]
    Unasked {
        /// The number of timestamps granted.
        count: u32,
    },
    /// The number of timestamps differs from the request.
    #[error("PD granted {granted} timestamps where {asked} were asked for")]
    Count {
        /// The number requested.
        asked: u32,
        /// The number granted.
        granted: u32,
    },
    /// The values are not valid timestamps.
    #[error("PD granted impossible timestamps, up to {physical} ms and {logical}")]
    Impossible {
        /// The milliseconds.
        physical: i64,
        /// The counter.
        logical: i64,
    },
    /// The timestamps went backwards.
    #[error(
        "PD granted timestamp {first} though {largest} had been given out before; it is {} ms behind",
        largest.physical_ms().saturating_sub(first.physical_ms())
    )]
    NotMonotonic {
        /// The first timestamp granted.
        first: Timestamp,
        /// The largest timestamp known when the batch was sent.
        largest: Timestamp,
    },
}

impl<T> TsoBatcher<T> {
    /// A batcher for the oracle at `address`.
    pub fn new(address: Arc<str>, config: TsoConfig) -> Self {
        TsoBatcher {
            address,
            config,
            pace: None,
            waiting: VecDeque::new(),
            outstanding: VecDeque::new(),
            spare: VecDeque::new(),
            spacing: 1,
            next_ticket: 0,
            largest: Timestamp::ZERO,
            is_closed: false,
        }
    }

    /// A batcher that adapts to the distance of the oracle. If every round trip of the stream has
    /// taken more than 0.5 ms, up to 16 batches are in flight, and batches beyond the eighth are
    /// spread over the round trip. Otherwise one batch is in flight. [`TsoConfig::outstanding_max`]
    /// is ignored.
    ///
    /// The driver passes responses to [`on_reply_at`](Self::on_reply_at), and calls
    /// [`poll_batch`](Self::poll_batch) also at [`next_batch_at`](Self::next_batch_at).
    ///
    /// ```
    /// use tikv_core::tso::{TsoBatcher, TsoConfig};
    ///
    /// let batcher = TsoBatcher::<()>::paced("pd0:2379".into(), TsoConfig::default());
    /// assert_eq!(batcher.next_batch_at(), None);
    /// ```
    pub fn paced(address: Arc<str>, config: TsoConfig) -> Self {
        TsoBatcher {
            pace: Some(Pace::default()),
            ..Self::new(address, config)
        }
    }

    /// Takes two timestamps for each request, and leaves the first one unused. The timestamp of an
    /// async or one-phase commit is one above a timestamp that is in use, so the request's
    /// timestamp normally equals no such commit timestamp. See
    /// [`Driver::spaces_timestamps`](crate::driver::Driver::spaces_timestamps).
    ///
    /// ```
    /// use tikv_core::driver::Instant;
    /// use tikv_core::tso::{TsoBatcher, TsoConfig};
    ///
    /// let mut batcher = TsoBatcher::new("pd0:2379".into(), TsoConfig::default()).spaced();
    /// batcher.push(Instant::FAR_FUTURE, ()).expect("it is open");
    /// let batch = batcher.poll_batch(Instant::ZERO, &mut Vec::new());
    /// assert_eq!(batch.map(|batch| batch.count), Some(2));
    /// ```
    #[must_use]
    pub fn spaced(self) -> Self {
        TsoBatcher { spacing: 2, ..self }
    }

    /// Queues a request.
    ///
    /// # Errors
    ///
    /// Returns `completion`; see [`TsoRejected`].
    pub fn push(&mut self, deadline: Instant, completion: T) -> Result<TsoTicket, TsoRejected<T>> {
        if self.is_closed {
            let error = TransportError::Closed { sent: false };
            return Err(TsoRejected(completion, error));
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.waiting.push_back(TsoWaiter {
            ticket,
            deadline,
            completion: Some(completion),
        });
        Ok(TsoTicket(ticket))
    }

    /// Cancels a request. Returns `None` if it has completed. A timestamp that was already
    /// requested is discarded when it arrives, which is always safe.
    pub fn cancel(&mut self, ticket: TsoTicket) -> Option<T> {
        if let Some(index) = position(&self.waiting, ticket) {
            return self.waiting.remove(index)?.completion;
        }
        let batch = self.outstanding.iter_mut().find(|batch| {
            let last = batch.waiters.back();
            last.is_some_and(|waiter| waiter.ticket >= ticket.0)
        })?;
        let index = position(&batch.waiters, ticket)?;
        batch.waiters.get_mut(index)?.completion.take()
    }

    /// Whether to wake the stream's writer, because [`TsoBatcher::poll_batch`] has work. If the
    /// batcher is [paced](Self::paced), the next batch may not be due yet.
    pub fn is_ready(&self) -> bool {
        self.next_batch_at().is_some()
    }

    /// The time from which the next batch may be sent, which may have passed. `None` if no request
    /// is queued, or the batch has to wait for a response.
    pub fn next_batch_at(&self) -> Option<Instant> {
        if self.waiting.is_empty() {
            return None;
        }
        let in_flight = self.outstanding.len();
        match (&self.pace, self.outstanding.back()) {
            (_, None) => Some(Instant::ZERO),
            (Some(pace), Some(newest)) => pace.gap(in_flight).map(|gap| newest.began + gap),
            (None, Some(_)) => (in_flight < self.config.outstanding_max).then_some(Instant::ZERO),
        }
    }

    /// Returns the next batch to write, in the order pushed. `None` if no request is queued, the
    /// maximum number of batches is outstanding, or the batch is not [due](Self::next_batch_at).
    ///
    /// The batch counts as outstanding. Requests whose deadline has passed go to `done` instead.
    pub fn poll_batch(&mut self, now: Instant, done: &mut Vec<TsoDone<T>>) -> Option<TsoBatch> {
        if now < self.next_batch_at()? {
            return None;
        }
        let waiters = self.take_waiters(now, done);
        // The batch is empty if all queued requests have expired.
        let Ok(count @ 1..) = u32::try_from(waiters.len() * self.spacing as usize) else {
            self.spare = waiters;
            return None;
        };
        self.outstanding.push_back(SentBatch {
            waiters,
            count,
            largest: self.largest,
            began: now,
        });
        Some(TsoBatch { count })
    }

    /// Distributes the granted timestamps to the oldest outstanding batch.
    ///
    /// This method measures no round trip, so a [paced](Self::paced) batcher would keep only one
    /// batch in flight. With a paced batcher, use [`on_reply_at`](Self::on_reply_at).
    ///
    /// # Errors
    ///
    /// The response is invalid. All outstanding requests have failed, and the driver must drop the
    /// stream. Queued ones use the next stream.
    pub fn on_reply(
        &mut self,
        grant: TsoGrant,
        done: &mut Vec<TsoDone<T>>,
    ) -> Result<(), TsoError> {
        let checked = match self.outstanding.front() {
            Some(batch) => batch.check(&grant),
            None => Err(TsoError::Unasked { count: grant.count }),
        };
        let first = match checked {
            Ok(first) => first,
            Err(error) => {
                self.on_invalid_response(error, done);
                return Err(error);
            }
        };
        let Some(batch) = self.outstanding.pop_front() else {
            return Ok(());
        };
        let mut waiters = batch.waiters;
        done.reserve(waiters.len());
        // Each request has `spacing` consecutive timestamps, and gets the last of them.
        let spacing = u64::from(batch.count) / waiters.len() as u64;
        let step = spacing << grant.suffix_bits;
        let mut timestamp = first.as_u64() + ((spacing - 1) << grant.suffix_bits);
        for waiter in waiters.drain(..) {
            self.largest = self.largest.max(Timestamp::from_u64(timestamp));
            if let Some(completion) = waiter.completion {
                done.push(TsoDone {
                    completion,
                    result: Ok(Timestamp::from_u64(timestamp)),
                });
            }
            timestamp += step;
        }
        self.spare = waiters;
        Ok(())
    }

    /// As [`on_reply`](Self::on_reply), for a response that arrived at `now`. A
    /// [paced](Self::paced) batcher measures the round trip by it.
    ///
    /// # Errors
    ///
    /// Those of [`on_reply`](Self::on_reply).
    pub fn on_reply_at(
        &mut self,
        now: Instant,
        grant: TsoGrant,
        done: &mut Vec<TsoDone<T>>,
    ) -> Result<(), TsoError> {
        if let (Some(pace), Some(oldest)) = (&mut self.pace, self.outstanding.front()) {
            pace.on_round_trip(now.since(oldest.began));
        }
        self.on_reply(grant, done)
    }

    /// Fails the requests that were sent on a broken stream. Queued ones use the next stream.
    pub fn on_broken(&mut self, error: &TransportError, done: &mut Vec<TsoDone<T>>) {
        if let Some(pace) = &mut self.pace {
            // The next stream may take another route.
            *pace = Pace::default();
        }
        for batch in self.outstanding.drain(..) {
            fail_waiters(batch.waiters, error, done);
        }
    }

    /// Fails the queued requests, because no stream could be opened.
    pub fn on_connect_failed(&mut self, message: &Arc<str>, done: &mut Vec<TsoDone<T>>) {
        let error = TransportError::Connect {
            address: self.address.clone(),
            message: message.clone(),
        };
        fail_waiters(self.waiting.drain(..), &error, done);
    }

    /// The time at which the oldest batch times out. The driver then drops the stream and calls
    /// [`TsoBatcher::on_broken`].
    pub fn next_deadline(&self) -> Option<Instant> {
        let oldest = self.outstanding.front()?;
        Some(oldest.began + self.config.batch_timeout)
    }

    /// The number of queued requests.
    pub fn queued(&self) -> usize {
        self.waiting.len()
    }

    /// The values of the requests that are queued or in flight, and not cancelled.
    pub fn completions(&self) -> impl Iterator<Item = &T> {
        let sent = self.outstanding.iter().flat_map(|batch| &batch.waiters);
        sent.chain(&self.waiting)
            .filter_map(|waiter| waiter.completion.as_ref())
    }

    /// The number of batches in flight.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Fails all requests, queued or in flight. Nothing completes afterwards.
    pub fn close(&mut self, done: &mut Vec<TsoDone<T>>) {
        let unsent = TransportError::Closed { sent: false };
        self.on_broken(&TransportError::Closed { sent: true }, done);
        fail_waiters(self.waiting.drain(..), &unsent, done);
        self.is_closed = true;
    }

    /// Takes the requests for one batch from the queue. Expired requests go to `done`.
    fn take_waiters(&mut self, now: Instant, done: &mut Vec<TsoDone<T>>) -> VecDeque<TsoWaiter<T>> {
        let mut waiters = std::mem::take(&mut self.spare);
        let batch_max = (self.config.batch_max / self.spacing).max(1) as usize;
        waiters.reserve(self.waiting.len().min(batch_max));
        while waiters.len() < batch_max
            && let Some(waiter) = self.waiting.pop_front()
        {
            match waiter.completion {
                Some(completion) if waiter.deadline <= now => done.push(TsoDone {
                    completion,
                    result: Err(TransportError::Deadline {
                        address: self.address.clone(),
                        sent: false,
                    }),
                }),
                _ => waiters.push_back(waiter),
            }
        }
        waiters
    }

    /// Treats the stream as broken: fails every request in flight, and resets the pace.
    fn on_invalid_response(&mut self, error: TsoError, done: &mut Vec<TsoDone<T>>) {
        let failure = TransportError::Decode {
            address: self.address.clone(),
            message: error.to_string().into(),
        };
        self.on_broken(&failure, done);
    }
}

/// A request for one timestamp.
#[derive(Debug)]
struct TsoWaiter<T> {
    ticket: u64,
    deadline: Instant,
    /// `None` if the request was cancelled while its batch was in flight.
    completion: Option<T>,
}

#[derive(Debug)]
struct SentBatch<T> {
    waiters: VecDeque<TsoWaiter<T>>,
    count: u32,
    /// The largest timestamp known when the batch began.
    largest: Timestamp,
    began: Instant,
}

impl<T> SentBatch<T> {
    /// The first of the granted timestamps, if they are valid for this batch.
    fn check(&self, grant: &TsoGrant) -> Result<Timestamp, TsoError> {
        if grant.count != self.count {
            return Err(TsoError::Count {
                asked: self.count,
                granted: grant.count,
            });
        }
        let impossible = TsoError::Impossible {
            physical: grant.physical,
            logical: grant.logical,
        };
        let first = first_timestamp(grant).ok_or(impossible)?;
        if first <= self.largest {
            return Err(TsoError::NotMonotonic {
                first,
                largest: self.largest,
            });
        }
        Ok(first)
    }
}

/// The first of the granted timestamps; `None` if any of them is invalid.
fn first_timestamp(grant: &TsoGrant) -> Option<Timestamp> {
    let physical = u64::try_from(grant.physical).ok()?;
    let last = u64::try_from(grant.logical).ok()?;
    // The highest timestamps have special meanings.
    if physical >> (u64::BITS - 1 - LOGICAL_BITS) != 0 || last >> LOGICAL_BITS != 0 {
        return None;
    }
    // A suffix of 18 bits or more would fill the whole logical part, and leave no bit to count in.
    if grant.suffix_bits >= LOGICAL_BITS {
        return None;
    }
    let earlier_count = u64::from(grant.count.checked_sub(1)?);
    let distance_to_first = earlier_count << grant.suffix_bits;
    let first = last.checked_sub(distance_to_first)?;
    Some(Timestamp::new(physical, first))
}

/// The index of a request in a queue that is sorted by ticket.
fn position<T>(waiters: &VecDeque<TsoWaiter<T>>, ticket: TsoTicket) -> Option<usize> {
    waiters
        .binary_search_by_key(&ticket.0, |waiter| waiter.ticket)
        .ok()
}

fn fail_waiters<T>(
    waiters: impl IntoIterator<Item = TsoWaiter<T>>,
    error: &TransportError,
    done: &mut Vec<TsoDone<T>>,
) {
    for waiter in waiters {
        if let Some(completion) = waiter.completion {
            done.push(TsoDone {
                completion,
                result: Err(error.clone()),
            });
        }
    }
}

#[cfg(test)]
mod tests;
