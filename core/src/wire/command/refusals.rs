//! Finds the text with which a store refused a request, in whichever field its response has for
//! that.

use tikv_proto::kvrpcpb::{KeyError, KvPair};

use super::Response;

impl Response {
    /// TiKV's text for the refusal of the request. Locks, conflicts and other key errors with a
    /// field of their own are not refusals.
    pub(crate) fn refusal_text(&self) -> Option<&str> {
        // Each row is `field, function: variants;`. For a response of one of the variants, the
        // function finds the text in that field.
        macro_rules! by_field {
            ($( $field:ident, $text:ident: $($variant:ident)+; )+) => {
                match self {
                    $($( Response::$variant(response) => $text(&response.$field), )+)+
                    _ => None,
                }
            };
        }
        by_field! {
            error, abort_text: Get Scan BatchGet BufferBatchGet Commit Cleanup BatchRollback
                ScanLock ResolveLock CheckTxnStatus TxnHeartBeat CheckSecondaryLocks;
            errors, first_abort_text: Prewrite PessimisticLock PessimisticRollback Flush
                SplitRegion;
            pairs, first_row_text: RawBatchGet;
            kvs, first_row_text: RawScan RawBatchScan;
            error, non_empty_text: RawGet RawGetKeyTtl RawChecksum RawCompareAndSwap RawPut
                RawBatchPut RawDelete RawBatchDelete RawDeleteRange RawCoprocessor DeleteRange
                UnsafeDestroyRange MvccGetByKey MvccGetByStartTs FlashbackToVersion
                PrepareFlashbackToVersion;
            other_error, non_empty_text: Coprocessor CoprocessorStream BatchCoprocessor;
        }
    }
}

fn non_empty_text(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

fn abort_text(error: &Option<Box<KeyError>>) -> Option<&str> {
    non_empty_text(&error.as_ref()?.abort)
}

fn first_abort_text(errors: &[KeyError]) -> Option<&str> {
    errors.iter().find_map(|error| non_empty_text(&error.abort))
}

/// A read that is refused has one row, with the error.
fn first_row_text(rows: &[KvPair]) -> Option<&str> {
    abort_text(&rows.first()?.error)
}
