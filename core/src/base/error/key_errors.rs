//! Key errors of TiKV that have no variant of their own.
//!
//! Programs match them as `Aborted` and `Protocol`, and these variants can't get another field. So
//! a fixed prefix and suffix of the message identify each error, and only this file writes them. A
//! server's text can't match: the client adds its own words to at least one end of a quoted text.

use std::fmt::Display;
use std::sync::Arc;

use super::Error;
use crate::base::key::Key;
use crate::base::time::Timestamp;

const TOO_LARGE: MessageTemplate = MessageTemplate {
    start: "commit timestamp ",
    end: " is too large for an async commit; turn `async_commit` off",
};
const NO_RECORD: MessageTemplate = MessageTemplate {
    start: "cannot check the status of transaction ",
    end: " has no lock, commit or rollback of it",
};
const NOT_ROLLED_BACK: MessageTemplate = MessageTemplate {
    start: "TiKV did not find transaction ",
    end: ", but did not roll it back either",
};
const NOT_FOUND: &str = "the lock's transaction was not found";

/// The fixed words around the details of a message.
struct MessageTemplate {
    start: &'static str,
    end: &'static str,
}

impl MessageTemplate {
    fn around(&self, details: impl Display) -> Arc<str> {
        format!("{}{details}{}", self.start, self.end).into()
    }

    fn matches(&self, message: &str) -> bool {
        message.starts_with(self.start) && message.ends_with(self.end)
    }
}

impl Error {
    /// Whether TiKV refused an async commit because its commit timestamp would exceed the allowed
    /// maximum (`KeyError.commit_ts_too_large`). The variant is [`Error::Aborted`].
    pub fn is_commit_ts_too_large(&self) -> bool {
        matches!(self, Error::Aborted { message } if TOO_LARGE.matches(message))
    }

    /// Whether TiKV found no lock, commit or rollback of a transaction on its primary key
    /// (`KeyError.txn_not_found`). The variant is [`Error::Protocol`].
    ///
    /// It is `false` for an [undetermined](Error::is_undetermined) commit with this
    /// [`cause`](super::Undetermined::cause): GC may have removed the record of the commit.
    pub fn is_txn_not_found(&self) -> bool {
        matches!(self, Error::Protocol { message }
            if &**message == NOT_FOUND
                || NO_RECORD.matches(message)
                || NOT_ROLLED_BACK.matches(message))
    }

    pub(crate) fn commit_ts_too_large(commit_ts: Timestamp) -> Self {
        let message = TOO_LARGE.around(commit_ts.as_u64());
        Error::Aborted { message }
    }

    pub(crate) fn txn_not_found() -> Self {
        Error::protocol(NOT_FOUND)
    }

    /// As [`txn_not_found`](Self::txn_not_found), for a status check.
    pub(crate) fn status_not_found(txn: Timestamp, primary: &Key) -> Self {
        Error::protocol(NO_RECORD.around(format_args!("{txn}: its primary key {primary}")))
    }

    /// As [`txn_not_found`](Self::txn_not_found), for a status check that was to roll it back.
    pub(crate) fn not_rolled_back(txn: Timestamp) -> Self {
        Error::protocol(NOT_ROLLED_BACK.around(txn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_errors_themselves_match_and_not_those_that_quote_them() {
        let flags = |error: &Error| (error.is_commit_ts_too_large(), error.is_txn_not_found());
        for (error, expected) in [
            (Error::commit_ts_too_large(7.into()), (true, false)),
            (Error::txn_not_found(), (false, true)),
            (
                Error::status_not_found(7.into(), &"k".into()),
                (false, true),
            ),
            (Error::not_rolled_back(7.into()), (false, true)),
        ] {
            assert_eq!(flags(&error), expected, "{error}");
            let (Error::Aborted { message } | Error::Protocol { message }) = error else {
                panic!("{error:?} has another variant");
            };
            for quote in [
                format!("a store said: {message}"),
                format!("{message}; it said"),
            ] {
                let message: Arc<str> = quote.into();
                assert_eq!(flags(&Error::protocol(message.clone())), (false, false));
                assert_eq!(flags(&Error::Aborted { message }), (false, false));
            }
        }
    }
}
