//! The handlers of transactional and coprocessor requests, one kind of request in each file.

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod commit;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod coprocessor;
pub mod coprocessor_plugin;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod delete_range;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod mvcc_info;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod pessimistic_lock;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod prewrite;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod read;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod resolve_lock;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod rollback;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod scan_lock;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod txn_status;

use tikv_proto::errorpb;
use tikv_proto::kvrpcpb::{Context, KeyError, RequestOrigin};

use super::error::CommandError;
use super::mvcc::error::MvccError;
use super::mvcc::write_batch::TxnContext;

/// Raises the store's `max_ts` to a timestamp that must not be ahead of PD. TiKV does not check
/// that for requests from TiDB.
fn update_max_ts_exact(
    txn: &mut TxnContext<'_>,
    context: &Context,
    ts: u64,
) -> Result<(), MvccError> {
    if context.request_origin() == RequestOrigin::TiDb {
        txn.max_ts.raise(ts)
    } else {
        txn.max_ts.raise_exact(ts)
    }
}

/// The region error and the key error of a response that carries nothing else.
fn split_errors(
    result: Result<(), CommandError>,
) -> (Option<Box<errorpb::Error>>, Option<Box<KeyError>>) {
    match result {
        Ok(()) => (None, None),
        Err(error) => error.split(),
    }
}
