//! Reads of single keys, for snapshots and for transactions.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::backoff::budget;
use crate::boxed::boxed;
use crate::call::{Call, Profile};
use crate::driver::Driver;
use crate::error::Result;
use crate::io::Io;
use crate::key::Key;
use crate::txn::snapshot::{Found, SnapshotReader, Wanted};

/// Not boxed: allocators are slow to hand out as much as this future takes.
#[expect(clippy::manual_async_fn, reason = "it would keep the arguments twice")]
pub(super) fn get<'a>(
    driver: &'a Arc<dyn Driver>,
    reads: &'a SnapshotReader,
    profile: &'a Profile,
    key: Key,
    wanted: Wanted,
) -> impl Future<Output = Result<Option<Found>>> + Send {
    async move {
        let io = Io::new(driver, "get");
        let mut call = Call::new(&io, profile, budget::READ_MS);
        reads.get(&mut call, &key, wanted).await
    }
}

/// The values of `keys` in their order.
pub(super) fn batch_get<'a>(
    io: Io<'a>,
    reads: &'a SnapshotReader,
    profile: &'a Profile,
    keys: Vec<Key>,
    wanted: Wanted,
) -> BoxFuture<'a, Result<Vec<Option<Found>>>> {
    boxed(async move {
        let mut call = Call::new(&io, profile, budget::READ_MS);
        let mut sorted = keys.clone();
        sorted.sort();
        sorted.dedup();
        let rows = reads.batch_get(&mut call, sorted, wanted).await?;
        let found = |key: &Key| {
            let place = rows.binary_search_by(|(at, _)| at.cmp(key)).ok()?;
            rows.get(place).map(|(_, found)| found.clone())
        };
        Ok(keys.iter().map(found).collect())
    })
}
