//! The backoff for the retry loops of applications.

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::backoff::{Delays, Jitter, draw_ms};
use crate::base::{BackoffKind, Why};
use crate::dispatch::ClientHandle;
use crate::driver::Io;
use crate::task::sleep;

/// The shortest delay. Without one, a loop could run for ever within its budget.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// The most sequences of delays that a backoff keeps.
const SEQUENCES_MAX: usize = 16;

/// Growing delays with jitter and a budget, for a retry loop of the application (client-go:
/// `retry.Backoffer`).
///
/// Each call of a client retries by itself. Use this to repeat one that has
/// [given up](crate::Error::is_temporary), or other work. It uses the client's clock and random
/// numbers, so the loop repeats exactly in a simulation. A clone continues with the same delays and
/// the rest of the budget.
///
/// ```
/// use std::time::Duration;
/// # use tikv_core::{Result, TransactionClient};
/// # mod tikv { pub mod backoff { pub use tikv_core::error::BackoffKind; } }
/// use tikv::backoff::BackoffKind;
///
/// async fn put_patiently(client: &TransactionClient) -> Result<()> {
///     let mut backoff = client.backoff(Duration::from_secs(600));
///     loop {
///         match client.put("user/7", "Ada").await {
///             Err(error) if error.is_temporary() => {
///                 backoff.wait(BackoffKind::TikvRpc, error).await?;
///             }
///             result => return result.map(drop),
///         }
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Backoff {
    handle: ClientHandle,
    budget: Duration,
    waited: Duration,
    jitter: Jitter,
    /// The number of waits of each kind.
    waits_by_kind: [u8; BackoffKind::COUNT],
    /// The sequences of `wait_between`, the most recently used first.
    sequences: VecDeque<DelaySequence>,
}

/// The delays of [`Backoff::wait_between`] for one pair of arguments.
#[derive(Clone)]
struct DelaySequence {
    first: Duration,
    longest: Duration,
    delays: Delays,
}

impl Backoff {
    pub(super) fn new(handle: ClientHandle, budget: Duration) -> Self {
        Backoff {
            handle,
            budget,
            waited: Duration::ZERO,
            jitter: Jitter::default(),
            waits_by_kind: [0; BackoffKind::COUNT],
            sequences: VecDeque::new(),
        }
    }

    /// Sets the jitter of [`wait_between`](Self::wait_between). Default [`Jitter::Equal`]. The
    /// delays of [`wait`](Self::wait) keep the jitter of their kind.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # mod tikv { pub mod backoff { pub use tikv_core::Jitter; } }
    /// use tikv::backoff::Jitter;
    ///
    /// # fn example(client: tikv_core::TransactionClient) {
    /// let backoff = client.backoff(Duration::from_secs(60)).with_jitter(Jitter::Full);
    /// # }
    /// ```
    #[must_use]
    pub fn with_jitter(mut self, jitter: Jitter) -> Self {
        self.jitter = jitter;
        self
    }

    /// Sleeps before the next attempt, as long as the client would after a failure of this `kind`.
    /// The delay of each kind doubles up to its limit: for [`BackoffKind::TikvRpc`], from 100 ms to
    /// 2 s. The last delay is cut to the rest of the budget.
    ///
    /// # Errors
    ///
    /// Returns `cause` unchanged if the budget is used up, or the client is closed. Closing also
    /// ends the sleep.
    ///
    /// # Dropping the future
    ///
    /// The whole delay counts against the budget.
    pub async fn wait<E>(&mut self, kind: BackoffKind, cause: E) -> Result<(), E> {
        let options = &self.handle.call_options;
        let lock_base = options.config.txn.lock_backoff.as_millis();
        let lock_base = u16::try_from(lock_base).unwrap_or(u16::MAX);
        let waits = &mut self.waits_by_kind[kind as usize];
        let earlier = std::mem::replace(waits, waits.saturating_add(1));
        let delay = Duration::from_millis(draw_ms(kind, earlier, lock_base, options.random()));
        self.sleep(delay, cause).await
    }

    /// Sleeps like [`wait`](Self::wait), for a delay that doubles from `first` up to `longest`. If
    /// `first` exceeds `longest`, the delay stays at `first`. By default, up to half of the delay
    /// is left out [at random](Self::with_jitter). It is at least 1 ms. The delay of each pair of
    /// arguments grows separately (client-go: `NewConfig`, `NewBackoffFnCfg`).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: tikv_core::TransactionClient) -> std::io::Result<()> {
    /// # let upload = async || std::io::Result::Ok(());
    /// let mut backoff = client.backoff(Duration::from_secs(60));
    /// while let Err(error) = upload().await {
    ///     let first = Duration::from_millis(50);
    ///     let longest = Duration::from_secs(5);
    ///     backoff.wait_between(first, longest, error).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait).
    ///
    /// # Dropping the future
    ///
    /// As [`wait`](Self::wait).
    #[doc(alias = "NewBackoffFnCfg")]
    pub async fn wait_between<E>(
        &mut self,
        first: Duration,
        longest: Duration,
        cause: E,
    ) -> Result<(), E> {
        let mut delays = self
            .take_delays(first, longest)
            .unwrap_or_else(|| Delays::new(first.max(DELAY_MIN), longest));
        let delay = delays.draw(self.jitter, self.handle.call_options.random());
        self.sequences.push_front(DelaySequence {
            first,
            longest,
            delays,
        });
        self.sequences.truncate(SEQUENCES_MAX);
        self.sleep(delay, cause).await
    }

    /// Returns the sum of the delays so far. The time of the attempts does not count.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// Starts again with the first delays and the whole budget, such as after a success. The jitter
    /// stays.
    pub fn reset(&mut self) {
        *self = Backoff::new(self.handle.clone(), self.budget).with_jitter(self.jitter);
    }

    /// Removes the sequence of delays with these bounds, if there is one.
    fn take_delays(&mut self, first: Duration, longest: Duration) -> Option<Delays> {
        let index = self
            .sequences
            .iter()
            .position(|sequence| sequence.first == first && sequence.longest == longest)?;
        Some(self.sequences.remove(index)?.delays)
    }

    async fn sleep<E>(&mut self, delay: Duration, cause: E) -> Result<(), E> {
        let delay = delay.max(DELAY_MIN).min(self.budget - self.waited);
        if delay.is_zero() {
            return Err(cause);
        }
        self.waited += delay;
        let io = Io::unmeasured(&self.handle.driver, "sleep");
        let closed = pin!(self.handle.cluster.background.closed());
        match select(closed, pin!(sleep(&io, delay, Why::Application))).await {
            Either::Right((Ok(()), _)) => Ok(()),
            _ => Err(cause),
        }
    }
}

impl fmt::Debug for Backoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backoff")
            .field("budget", &self.budget)
            .field("waited", &self.waited)
            .field("jitter", &self.jitter)
            .finish_non_exhaustive()
    }
}
