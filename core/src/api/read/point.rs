//! Point reads and batch gets, shared by snapshots and transactions.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::key_list::{KeyList, in_caller_order};
use crate::backoff::budget;
use crate::base::{Key, Result, boxed};
use crate::call::{Call, CallOptions};
use crate::driver::{Driver, Io};
use crate::txn::snapshot::{ReadValue, SnapshotReader, ValueRequest};

/// Reads one key. Not boxed: allocators are slow for blocks as large as this future.
#[expect(clippy::manual_async_fn, reason = "it would keep the arguments twice")]
pub(crate) fn get<'a>(
    driver: &'a Arc<dyn Driver>,
    reads: &'a SnapshotReader,
    call_options: &'a CallOptions,
    key: Key,
    wanted: ValueRequest,
) -> impl Future<Output = Result<Option<ReadValue>>> + Send {
    async move {
        let (io, _pending) = (Io::new(driver, "get"), call_options.enter());
        let mut call = Call::new(&io, call_options, budget::READ_MS);
        let found = reads.get(&mut call, &key, wanted).await;
        io.end(found)
    }
}

/// Reads the values of `keys`, in their order.
pub(crate) fn batch_get<'a>(
    io: Io<'a>,
    reads: &'a SnapshotReader,
    call_options: &'a CallOptions,
    keys: KeyList,
    wanted: ValueRequest,
) -> BoxFuture<'a, Result<Vec<Option<ReadValue>>>> {
    boxed(async move {
        let _pending = call_options.enter();
        let mut call = Call::new(&io, call_options, budget::READ_MS);
        let (distinct, indexes) = keys.into_distinct();
        let found = io.end(reads.batch_get(&mut call, &distinct, wanted).await)?;
        Ok(in_caller_order(found, indexes))
    })
}
