//! The writes of an import, and their retries.

use std::cell::{Cell, RefCell};
use std::mem::take;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, select_ok};
use tikv::Error;
use tikv::error::Escaped;
use tikv::stats::Stats;
use tokio::time::{Instant, sleep};

use super::late_writes::LateKeys;
use crate::background::warn;
use crate::copy::RETRY_DELAY;
use crate::copy::client::Client;
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::tally::NoConsent;
use crate::failure::{
    AfterUndetermined, Failure, cause, has_lost_response, is_temporary, is_undetermined,
};
use crate::key::word;
use crate::steps::{Done, StepRunner, time_after_test};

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
    /// Whether a key can occur in several calls of [`write`](Self::write).
    pub(super) may_repeat_keys: bool,
    late_keys: RefCell<LateKeys>,
    /// Whether a store has passed its test after a timeout, so that the second client writes.
    has_switched: Cell<bool>,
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
            may_repeat_keys: false,
            late_keys: RefCell::default(),
            has_switched: Cell::new(false),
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
        match self.second_client.peek() {
            Some(Ok(second)) if self.has_switched.get() => second,
            _ => &self.first_client,
        }
    }

    pub(super) async fn write(&self, differences: Vec<Difference>) -> Result<(), Failure> {
        self.warn_of_late_write(&differences);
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
        let write = async |part: &[Difference], test_time: Option<Duration>| {
            let timeout = match (test_time, part) {
                (Some(time), [row]) => self.prepare_retry(row, time).await,
                _ => self.timeout,
            };
            let result = self.repeat(part, timeout, was_undetermined).await?;
            let bytes = part.iter().map(Difference::size).sum();
            Ok::<_, Failure>(Done { result, bytes })
        };
        loop {
            if take(&mut may_exist) {
                let len = differences.len();
                differences = self.without_present(differences).await?;
                // Abandoned writes can arrive one after the other, for longer than the timeout.
                if differences.len() < len {
                    first_conflict = None;
                }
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
    async fn prepare_retry(&self, row: &Difference, test_time: Duration) -> Duration {
        // The old connections may have stalled, and new ones may be slow to open on a full link.
        let on_first = self.first_client.test_store(row.key());
        let on_second = async {
            let second = self.second_client.clone().await?;
            second.test_store(row.key()).await
        };
        let test = async {
            select_ok([on_first.boxed_local(), on_second.boxed_local()]).await?;
            self.has_switched.set(true);
            Ok(())
        };
        let row_time = time_after_test(test_time, test).await;
        if self.has_switched.get() {
            _ = tokio::time::timeout(row_time / 4, self.second_client.clone()).await;
        }
        row_time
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
            let stats = Stats::new();
            let written = client.write(differences, self.existing == Existing::Replace, &stats);
            let written = written.await;
            if written.is_err() || has_lost_response(&stats) {
                self.note_late_write(differences);
            }
            let failure = match written {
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

    fn note_late_write(&self, differences: &[Difference]) {
        if self.may_repeat_keys && matches!(self.first_client, Client::Raw { .. }) {
            let keys = differences.iter().map(Difference::key);
            self.late_keys.borrow_mut().add(keys);
        }
    }

    /// Warns if an earlier write could still replace one of these rows. That is no failure: each
    /// restart of a store loses responses, and an import has to outlast it.
    fn warn_of_late_write(&self, differences: &[Difference]) {
        let mut late_keys = self.late_keys.borrow_mut();
        let Some(key) = late_keys.find(differences.iter().map(Difference::key)) else {
            return;
        };
        warn(format_args!(
            "a write of key {} got no response, so it could still replace a later row of that key; \
             check the result in a few minutes, with `--verify` in place of `--overwrite`",
            Escaped::new(word(key))
        ));
        // The advice covers the other keys, too.
        *late_keys = LateKeys::default();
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
