//! The writes of an import, and their retries.

use std::cell::Cell;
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
        let deadline = Instant::now().checked_add(self.timeout);
        let puts = loop {
            if may_exist {
                differences = self.without_present(differences).await?;
            }
            match self.repeat(&differences).await {
                Err(failure)
                    if matches!(cause(&failure), Some(Error::KeyExists { .. }))
                        && deadline.is_none_or(|it| Instant::now() < it) =>
                {
                    may_exist = true
                }
                written => break written?,
            }
        };
        let deleted = differences.len() - puts;
        self.unconfirmed.update(|count| count - 1);
        self.written.update(|it| it + puts as u64);
        self.deleted.update(|it| it + deleted as u64);
        Ok(())
    }

    /// Deletes a record, which does not count as a key of the import.
    pub(super) async fn remove(&self, record: &Record) -> Result<(), Failure> {
        self.repeat(&[Difference::Extra(record.key())])
            .await
            .map(drop)
    }

    /// Writes until that succeeds or the time is over. Writing the same rows twice does no harm.
    async fn repeat(&self, differences: &[Difference]) -> Result<usize, Failure> {
        let (started, mut undetermined) = (Instant::now(), None);
        loop {
            let failure = match self
                .client
                .write(differences, self.existing == Existing::Replace)
                .await
            {
                Err(failure) if is_temporary(&failure) => failure,
                ended => return ended,
            };
            if started.elapsed() + RETRY_DELAY >= self.timeout {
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
        let found = self
            .client
            .get(missing.iter().map(|it| it.key().clone()).collect());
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
