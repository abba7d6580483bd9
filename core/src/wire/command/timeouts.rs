//! Recognizes the timeout of a store that waited for its snapshot. TiKV reports it as an error of
//! the command, not as a region error, although it has executed nothing.

use tikv_proto::kvrpcpb::{KeyError, KvPair};

use super::Response;
use crate::base::error::server_text::ServerText;

impl Response {
    /// Whether the store gave up before it executed the request.
    #[inline(always)]
    pub(crate) fn is_snapshot_timeout(&self) -> bool {
        // Each row is `field, predicate: variants;`. For a response of one of the variants, the
        // predicate looks for the timeout in that field.
        macro_rules! by_field {
            ($( $field:ident, $has_timeout:ident: $($variant:ident)+; )+) => {
                match self {
                    $($( Response::$variant(response) => $has_timeout(&response.$field), )+)+
                    _ => false,
                }
            };
        }
        let in_error = |error: &Option<Box<KeyError>>| error.as_deref().is_some_and(is_timeout);
        let in_first_error = |errors: &[KeyError]| errors.first().is_some_and(is_timeout);
        let in_first_row = |rows: &[KvPair]| rows.first().is_some_and(|row| in_error(&row.error));
        let in_text = |error: &str| ServerText::SnapshotTimeout.is_in(error);
        by_field! {
            error, in_error: Get Scan BatchGet BufferBatchGet Commit Cleanup BatchRollback ScanLock
                ResolveLock CheckTxnStatus TxnHeartBeat CheckSecondaryLocks;
            errors, in_first_error: Prewrite PessimisticLock PessimisticRollback Flush;
            pairs, in_first_row: RawBatchGet;
            kvs, in_first_row: RawScan RawBatchScan;
            error, in_text: RawGet RawGetKeyTtl RawChecksum RawCompareAndSwap RawPut RawBatchPut
                RawDelete RawBatchDelete MvccGetByKey MvccGetByStartTs FlashbackToVersion
                PrepareFlashbackToVersion;
            other_error, in_text: Coprocessor CoprocessorStream;
        }
    }
}

fn is_timeout(error: &KeyError) -> bool {
    ServerText::SnapshotTimeoutType.is_in(&error.abort)
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb;

    use super::*;

    #[test]
    fn only_the_timeout_of_the_engine_is_a_snapshot_timeout() {
        for (abort, expected) in [
            ("Error(Txn(Error(Engine(Error(Timeout(19.9s))))))", true),
            ("Error(Kv(Error(Timeout(20s))))", true),
            (
                "Error(Txn(Error(Mvcc(Error(Committed { key: (Timeout( })))))",
                false,
            ),
            ("Error(Other(\"(Timeout(\"))", false),
            ("", false),
        ] {
            let error = KeyError {
                abort: abort.into(),
                ..Default::default()
            };
            let prewrite = Response::Prewrite(kvrpcpb::PrewriteResponse {
                errors: vec![error.clone()],
                ..Default::default()
            });
            let get = Response::Get(kvrpcpb::GetResponse {
                error: Some(Box::new(error)),
                ..Default::default()
            });
            assert_eq!(prewrite.is_snapshot_timeout(), expected, "{abort}");
            assert_eq!(get.is_snapshot_timeout(), expected, "{abort}");
        }
        for (error, expected) in [("timeout after 20s", true), ("invalid cf", false)] {
            let swap = Response::RawCompareAndSwap(kvrpcpb::RawCasResponse {
                error: error.into(),
                ..Default::default()
            });
            assert_eq!(swap.is_snapshot_timeout(), expected, "{error}");
        }
    }
}
