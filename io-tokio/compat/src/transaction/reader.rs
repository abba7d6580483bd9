//! Runs one plain read: records it for the [`ReadCheck`], and repeats it where that is needed.

use std::sync::{Arc, Weak};

use tikv::{Key, KeyRange, Snapshot, TransactionClient};

use super::options::TransactionOptions;
use super::read_check::ReadCheck;
use super::read_set::{Detail, ReadSet};
use crate::backoff::Backoff;
use crate::error::{Error, Result};

/// The waits for locks of a transaction or snapshot without region retries. The native client has
/// one switch for both, but reads must wait for the commits that they meet.
#[derive(Debug)]
pub(super) struct LockRetries {
    backoff: Backoff,
    client: Arc<TransactionClient>,
}

impl LockRetries {
    pub(super) fn of(
        options: &TransactionOptions,
        client: &Arc<TransactionClient>,
    ) -> Option<Self> {
        let retries = &options.retries;
        (retries.region_backoff.retries_left() == 0).then(|| LockRetries {
            backoff: retries.lock_backoff.clone(),
            client: client.clone(),
        })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    /// Set in a pessimistic transaction.
    pub(super) check: Option<&'a ReadCheck>,
    /// Set in a snapshot at the [start timestamp](super::start_timestamps) of such a transaction.
    pub(super) owner: Option<(&'a Weak<ReadCheck>, &'a Snapshot)>,
    pub(super) lock_retries: Option<&'a LockRetries>,
}

impl Reader<'_> {
    /// Runs a read of `keys`.
    pub(super) fn keys<T, F: Future<Output = tikv::Result<T>>>(
        self,
        keys: &[Key],
        detail: Detail,
        read: impl Fn() -> F,
    ) -> impl Future<Output = Result<T>> {
        self.run(detail, read, |_, reads, own_writes| {
            keys.iter().for_each(|key| reads.add_key(key, own_writes));
        })
    }

    /// Runs a scan. `covered` returns the range on which its result depends.
    pub(super) fn range<T, F: Future<Output = tikv::Result<T>>>(
        self,
        covered: impl Fn(&T) -> KeyRange,
        detail: Detail,
        read: impl Fn() -> F,
    ) -> impl Future<Output = Result<T>> {
        self.run(detail, read, move |rows, reads, own_writes| {
            reads.add_range(covered(rows), own_writes);
        })
    }

    async fn run<T, F: Future<Output = tikv::Result<T>>>(
        self,
        detail: Detail,
        read: impl Fn() -> F,
        record: impl Fn(&T, &mut ReadSet, &tikv::buffer::MemBuffer),
    ) -> Result<T> {
        let mut lock_retries = self.lock_retries.map(|it| (it.backoff.clone(), &it.client));
        loop {
            let began = self.check.map(|check| (check, check.timestamp()));
            let error = match (read().await, began) {
                (Ok(result), None) => {
                    if let Some((owner, snapshot)) = self.owner
                        && let Some(check) = owner.upgrade()
                    {
                        check.record_in(snapshot, detail, |reads, own| record(&result, reads, own));
                    }
                    return Ok(result);
                }
                (Ok(result), Some((check, at))) => {
                    if check.record(at, detail, |reads, own| record(&result, reads, own)) {
                        return Ok(result);
                    }
                    // A lock call that was dropped has taken a new snapshot meanwhile. Each such
                    // call does that only a few times, and none begins during this read.
                    continue;
                }
                (Err(error), _) => Error::from(error),
            };
            let (Error::ResolveLockError(_), Some((backoff, client))) = (&error, &mut lock_retries)
            else {
                return Err(error);
            };
            let delay = backoff.next_delay_duration().ok_or(error)?;
            client.runtime().sleep(delay).await;
        }
    }
}
