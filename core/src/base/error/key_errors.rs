//! Key errors of TiKV that have no variant of their own.
//!
//! Programs match them as `Aborted` and `Protocol`, and these variants can't get another field. So
//! the end of the message identifies them, and only this file writes it.

use super::Error;
use crate::base::key::Key;
use crate::base::time::Timestamp;

const TOO_LARGE: &str = "is too large for an async commit; turn `async_commit` off";
const NOT_FOUND: &str = "the lock's transaction was not found";
const NO_RECORD: &str = "has no lock, commit or rollback of it";

impl Error {
    /// Whether TiKV refused an async commit because its commit timestamp would exceed the allowed
    /// maximum (`KeyError.commit_ts_too_large`). The variant is [`Error::Aborted`].
    pub fn is_commit_ts_too_large(&self) -> bool {
        matches!(self, Error::Aborted { message } if message.ends_with(TOO_LARGE))
    }

    /// Whether TiKV found no lock, commit or rollback of a transaction on its primary key
    /// (`KeyError.txn_not_found`). The variant is [`Error::Protocol`].
    ///
    /// It is `false` for an [undetermined](Error::is_undetermined) commit with this
    /// [`cause`](super::Undetermined::cause): GC may have removed the record of the commit.
    pub fn is_txn_not_found(&self) -> bool {
        matches!(self, Error::Protocol { message }
            if &**message == NOT_FOUND || message.ends_with(NO_RECORD))
    }

    pub(crate) fn commit_ts_too_large(commit_ts: Timestamp) -> Self {
        let message = format!("commit timestamp {} {TOO_LARGE}", commit_ts.as_u64()).into();
        Error::Aborted { message }
    }

    pub(crate) fn txn_not_found() -> Self {
        Error::protocol(NOT_FOUND)
    }

    /// As [`txn_not_found`](Self::txn_not_found), for a status check.
    pub(crate) fn status_not_found(txn: Timestamp, primary: &Key) -> Self {
        Error::protocol(format!(
            "cannot check the status of transaction {txn}: its primary key {primary} {NO_RECORD}"
        ))
    }
}
