//! Reads the field in which a response reports that a store has refused its request.

use tikv_proto::kvrpcpb::{KeyError, KvPair};

use crate::base::error::server_text::ServerText;

/// The field of a response that has its error.
#[derive(Clone, Copy)]
pub(super) enum ErrorField<'a> {
    Key(&'a Option<Box<KeyError>>),
    Keys(&'a [KeyError]),
    /// A read that is refused has one row, with the error.
    FirstRow(&'a [KvPair]),
    Text(&'a str),
}

impl<'a> ErrorField<'a> {
    pub(super) fn refusal_text(self) -> Option<&'a str> {
        let text = match self {
            ErrorField::Key(error) => &error.as_ref()?.abort,
            ErrorField::Keys(errors) => &errors.iter().find(|it| !it.abort.is_empty())?.abort,
            ErrorField::FirstRow(rows) => &rows.first()?.error.as_ref()?.abort,
            ErrorField::Text(text) => text,
        };
        (!text.is_empty()).then_some(text)
    }

    #[inline(always)]
    pub(super) fn is_snapshot_timeout(self) -> bool {
        let error = match self {
            ErrorField::Key(error) => error.as_deref(),
            ErrorField::Keys(errors) => errors.first(),
            ErrorField::FirstRow(rows) => rows.first().and_then(|row| row.error.as_deref()),
            ErrorField::Text(text) => {
                return !text.is_empty() && ServerText::SnapshotTimeout.is_in(text);
            }
        };
        error.is_some_and(is_timeout)
    }
}

fn is_timeout(error: &KeyError) -> bool {
    ServerText::SnapshotTimeoutType.is_in(&error.abort)
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb;

    use super::*;
    use crate::wire::Response;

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
