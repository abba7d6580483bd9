//! Finds the text with which a store refused a request, in whichever field its response has for
//! that.

use tikv_proto::kvrpcpb::{KeyError, KvPair};

use super::Response;

impl Response {
    /// TiKV's text for the refusal of the request. Locks, conflicts and other key errors with a
    /// field of their own are not refusals.
    pub(crate) fn refusal_text(&self) -> Option<&str> {
        macro_rules! by_field {
            ($field:ident, $text:expr; $($variant:ident)*) => {
                match self {
                    $( Response::$variant(response) => $text(&response.$field), )*
                    _ => None,
                }
            };
        }
        by_field!(error, of_one; Get Scan BatchGet BufferBatchGet Commit Cleanup BatchRollback
            ScanLock ResolveLock CheckTxnStatus TxnHeartBeat CheckSecondaryLocks)
        .or(
            by_field!(errors, of_many; Prewrite PessimisticLock PessimisticRollback Flush
            SplitRegion),
        )
        .or(by_field!(pairs, of_rows; RawBatchGet))
        .or(by_field!(kvs, of_rows; RawScan RawBatchScan))
        .or(
            by_field!(error, of_text; RawGet RawGetKeyTtl RawChecksum RawCompareAndSwap RawPut
            RawBatchPut RawDelete RawBatchDelete RawDeleteRange RawCoprocessor DeleteRange
            UnsafeDestroyRange MvccGetByKey MvccGetByStartTs FlashbackToVersion
            PrepareFlashbackToVersion),
        )
        .or(by_field!(other_error, of_text; Coprocessor CoprocessorStream BatchCoprocessor))
    }
}

fn of_text(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn of_one(error: &Option<Box<KeyError>>) -> Option<&str> {
    of_text(&error.as_ref()?.abort)
}

fn of_many(errors: &[KeyError]) -> Option<&str> {
    errors.iter().find_map(|error| of_text(&error.abort))
}

/// A read that is refused has one row, with the error.
fn of_rows(rows: &[KvPair]) -> Option<&str> {
    of_one(&rows.first()?.error)
}
