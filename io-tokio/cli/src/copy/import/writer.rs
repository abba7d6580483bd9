//! The writes of an import, and their retries.

use std::cell::Cell;
use std::mem::take;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, Shared};
use tikv::error::Escaped;
use tikv::{Error, KeyRange};
use tokio::time::{Instant, sleep};

use crate::background::warn;
use crate::copy::RETRY_DELAY;
use crate::copy::client::Client;
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::tally::NoConsent;
use crate::failure::{AfterUndetermined, Failure, cause, is_temporary, is_undetermined};
use crate::key::word;
use crate::steps::{Done, StepRunner};

/// A smaller row passes a link soon, even beside abandoned writes.
const LARGE_ROW_BYTES: usize = 64 << 10;
/// The number of timeouts for the first large row after a timeout.
const LARGE_ROW_TIMEOUTS: u32 = 8;

/// The handling of a key that was missing, but exists when it is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Replace,
    Keep,
    Fail,
}

/// The client for the writes after a timeout. It connects when it is first awaited.
///
/// The connections of the first client still have the abandoned requests in their buffers, and a
/// further request would wait behind them.
pub(crate) type SecondClient<'a> = Shared<LocalBoxFuture<'a, tikv::Result<Client>>>;

pub(super) struct Writer<'a> {
    first_client: Client,
    second_client: SecondClient<'a>,
    existing: Existing,
    /// The time for which a write is repeated.
    timeout: Duration,
    writes: StepRunner,
    reads: StepRunner,
    written: Cell<u64>,
    deleted: Cell<u64>,
    unconfirmed: Cell<u64>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        first_client: Client,
        second_client: SecondClient<'a>,
        existing: Existing,
        timeout: Duration,
    ) -> Self {
        Writer {
            first_client,
            second_client,
            existing,
            timeout,
            writes: StepRunner::default(),
            reads: StepRunner::default(),
            written: Cell::new(0),
            deleted: Cell::new(0),
            unconfirmed: Cell::new(0),
        }
    }

    /// The rows that were written, and the keys that were deleted.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.written.get(), self.deleted.get())
    }

    /// Whether the counts are exact. A write that has failed or was dropped may have been applied,
    /// a raw one also in part.
    pub(super) fn is_exact(&self) -> bool {
        self.unconfirmed.get() == 0
    }

    fn client(&self) -> &Client {
        let second = self.second_client.peek().and_then(|it| it.as_ref().ok());
        second.unwrap_or(&self.first_client)
    }

    pub(super) async fn write(&self, differences: Vec<Difference>) -> Result<(), Failure> {
        let was_undetermined = Cell::new(false);
        match self.write_in_steps(differences, &was_undetermined).await {
            // The exit status must report a write whose result is unknown.
            Err(failure) if was_undetermined.get() && !is_undetermined(&failure) => {
                Err(AfterUndetermined(failure).into())
            }
            ended => ended,
        }
    }

    async fn write_in_steps(
        &self,
        mut differences: Vec<Difference>,
        was_undetermined: &Cell<bool>,
    ) -> Result<(), Failure> {
        self.unconfirmed.update(|count| count + 1);
        let is_raw = matches!(self.client(), Client::Raw { .. });
        // Raw data has no batch that fails if a key exists.
        let mut may_exist = is_raw && self.existing != Existing::Replace;
        let mut first_conflict = None;
        let write = async |part: &[Difference], timeout: Option<Duration>| {
            let timeout = match (timeout, part) {
                (Some(timeout), [row]) => self.prepare_test(row, timeout).await,
                _ => self.timeout,
            };
            let result = self.repeat(part, timeout, was_undetermined).await?;
            let bytes = part.iter().map(Difference::size).sum();
            Ok::<_, Failure>(Done { result, bytes })
        };
        loop {
            if take(&mut may_exist) {
                differences = self.without_present(differences).await?;
            }
            if differences.is_empty() {
                break;
            }
            match self
                .writes
                .next_step(&differences, Difference::size, &write)
                .await
            {
                Ok((len, puts)) => {
                    differences.drain(..len);
                    first_conflict = None;
                    self.written.update(|it| it + puts as u64);
                    self.deleted.update(|it| it + (len - puts) as u64);
                }
                Err(failure)
                    if matches!(cause(&failure), Some(Error::KeyExists { .. }))
                        && first_conflict.get_or_insert_with(Instant::now).elapsed()
                            < self.timeout =>
                {
                    may_exist = true
                }
                Err(failure) => return Err(failure),
            }
        }
        self.unconfirmed.update(|count| count - 1);
        Ok(())
    }

    /// Prepares the write of one row after a timeout, and returns the time for it.
    ///
    /// The abandoned writes still take most of the link, so a large row is no test of the store.
    /// A tiny read tests it instead, and the row gets the time that all those writes may need.
    async fn prepare_test(&self, row: &Difference, timeout: Duration) -> Duration {
        let started = Instant::now();
        _ = tokio::time::timeout(timeout / 2, self.second_client.clone()).await;
        if row.size() >= LARGE_ROW_BYTES {
            // The row itself may have the lock of an abandoned write.
            let after = row.key().next();
            let end = after.next();
            let read = self.client().is_empty(KeyRange::new(after, Some(end)));
            if let Ok(Ok(_)) = tokio::time::timeout_at(started + timeout * 3 / 4, read).await {
                return self.timeout.saturating_mul(LARGE_ROW_TIMEOUTS);
            }
        }
        timeout.saturating_sub(started.elapsed())
    }

    /// Writes until that succeeds or the time is over. Writing the same rows twice does no harm.
    async fn repeat(
        &self,
        differences: &[Difference],
        timeout: Duration,
        was_undetermined: &Cell<bool>,
    ) -> Result<usize, Failure> {
        let client = self.client().with_timeout(timeout);
        let started = Instant::now();
        loop {
            let written = client.write(differences, self.existing == Existing::Replace);
            let failure = match written.await {
                Ok(puts) => return Ok(puts),
                Err(failure) => failure,
            };
            was_undetermined.update(|it| it || is_undetermined(&failure));
            if !is_temporary(&failure) || started.elapsed() + RETRY_DELAY >= timeout {
                return Err(failure);
            }
            warn(format_args!("retrying after an error: {failure}"));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Leaves out the missing rows that the cluster has by now, as after a lost response.
    async fn without_present(
        &self,
        differences: Vec<Difference>,
    ) -> Result<Vec<Difference>, Failure> {
        let (mut kept, missing): (Vec<_>, Vec<_>) =
            differences.into_iter().partition(Difference::destroys);
        let found = self.client().with_timeout(self.timeout).get(
            missing.iter().map(|it| it.key().clone()).collect(),
            &self.reads,
        );
        let wanted = missing.iter().filter_map(Difference::wanted).cloned();
        let mut comparison = Comparison::new(wanted.collect(), found);
        while let Some(chunk) = comparison.next_chunk().await? {
            if let Some(other) = chunk.iter().find(|it| it.destroys())
                && self.existing == Existing::Fail
            {
                let key = Escaped::new(word(other.key()));
                return Err(NoConsent(format!(
                    "another program has written key {key} during the import"
                ))
                .into());
            }
            kept.extend(chunk.into_iter().filter(|it| !it.destroys()));
        }
        Ok(kept)
    }
}
