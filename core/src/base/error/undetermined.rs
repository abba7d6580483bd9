//! The details of an undetermined result.

use std::fmt;
use std::time::Duration;

use super::Error;
use super::commit_token::CommitToken;
use crate::base::time::Timestamp;

/// A commit or a raw compare-and-swap whose outcome is unknown.
#[derive(Clone, Debug, Eq)]
#[non_exhaustive]
pub struct Undetermined {
    /// The start timestamp of the transaction; zero for a raw request.
    pub start_ts: Timestamp,
    /// The commit timestamp that was tried, zero if there was none.
    pub commit_ts: Timestamp,
    /// The last error.
    pub cause: Error,
    pub(crate) token: Option<CommitToken>,
    /// The limit of `with_auto_settle`, if the client has failed to settle the commit.
    pub(crate) settle_limit: Option<Duration>,
}

impl Undetermined {
    /// The outcome of the transaction that began at `start_ts` is not known because of `cause`.
    pub fn new(start_ts: Timestamp, commit_ts: Timestamp, cause: Error) -> Self {
        Undetermined {
            start_ts,
            commit_ts,
            cause,
            token: None,
            settle_limit: None,
        }
    }

    /// Returns the token with which to [settle](crate::TransactionClient::settle) the commit; that
    /// call has an example.
    ///
    /// Every commit of a transaction has a token, including the commits of `transact` and of the
    /// writes in one call. Returns `None` for a raw write, and for a request that the application
    /// has built.
    pub fn token(&self) -> Option<&CommitToken> {
        self.token.as_ref()
    }
}

/// Compares the public fields, so an error can equal one from [`new`](Self::new).
impl PartialEq for Undetermined {
    fn eq(&self, other: &Self) -> bool {
        self.start_ts == other.start_ts
            && self.commit_ts == other.commit_ts
            && self.cause == other.cause
    }
}

impl fmt::Display for Undetermined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("execution result undetermined: ")?;
        let start_ts = self.start_ts;
        let commit_ts = self.commit_ts;
        if start_ts.is_zero() {
            f.write_str("the request may have taken effect")?;
        } else {
            write!(
                f,
                "the transaction with start timestamp {start_ts} may be committed"
            )?;
        }
        if !commit_ts.is_zero() {
            write!(f, " at {commit_ts}")?;
        }
        if let Some(limit) = self.settle_limit {
            write!(f, ", and `with_auto_settle({limit:?})` could not settle it")?;
        }
        write!(
            f,
            "; repeat it only if that is safe, since it may still take effect after a read ({})",
            self.cause
        )
    }
}
