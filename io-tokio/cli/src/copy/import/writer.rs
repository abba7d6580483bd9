//! The writes of an import, and their retries.

use std::cell::Cell;
use std::mem::take;
use std::time::Duration;

use tikv::Error;
use tikv::error::Escaped;
use tokio::time::{Instant, sleep};

use crate::background::warn;
use crate::copy::RETRY_DELAY;
use crate::copy::client::Client;
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::records::Record;
use crate::copy::tally::NoConsent;
use crate::failure::{Failure, cause, is_temporary, is_undetermined};
use crate::key::word;
use crate::steps::{Done, Throttle};

/// The handling of a key that was missing, but exists when it is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Replace,
    Keep,
    Fail,
}

pub(super) struct Writer {
    client: Client,
    existing: Existing,
    /// The time for which a write is repeated.
    timeout: Duration,
    writes: Throttle,
    reads: Throttle,
    written: Cell<u64>,
    deleted: Cell<u64>,
    unconfirmed: Cell<u64>,
}

impl Writer {
    pub(super) fn new(client: Client, existing: Existing, timeout: Duration) -> Self {
        Writer {
            client,
            existing,
            timeout,
            writes: Throttle::default(),
            reads: Throttle::default(),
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

    pub(super) async fn write(&self, mut differences: Vec<Difference>) -> Result<(), Failure> {
        self.unconfirmed.update(|count| count + 1);
        let is_raw = matches!(self.client, Client::Raw { .. });
        // Raw data has no batch that fails if a key exists.
        let mut may_exist = is_raw && self.existing != Existing::Replace;
        let mut first_conflict = None;
        let write = async |part: &[Difference], timeout: Option<Duration>| {
            let result = self.repeat(part, timeout.unwrap_or(self.timeout)).await?;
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

    /// Deletes a record, which does not count as a key of the import.
    pub(super) async fn remove(&self, record: &Record) -> Result<(), Failure> {
        self.repeat(&[Difference::Extra(record.key())], self.timeout)
            .await
            .map(drop)
    }

    /// Writes until that succeeds or the time is over. Writing the same rows twice does no harm.
    async fn repeat(
        &self,
        differences: &[Difference],
        timeout: Duration,
    ) -> Result<usize, Failure> {
        let client = self.client.with_timeout(timeout);
        let (started, mut undetermined) = (Instant::now(), None);
        loop {
            let failure = match client
                .write(differences, self.existing == Existing::Replace)
                .await
            {
                Err(failure) if is_temporary(&failure) => failure,
                ended => return ended,
            };
            if started.elapsed() + RETRY_DELAY >= timeout {
                return Err(undetermined.unwrap_or(failure));
            }
            warn(format_args!("retrying after an error: {failure}"));
            undetermined = undetermined.or(Some(failure).filter(is_undetermined));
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
        let found = self.client.get(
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
