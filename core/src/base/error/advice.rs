//! The advice in the timeout of a call that transfers many rows.
//!
//! The client can't tell a response that is too large for its time from a store that hangs. So the
//! error names the store, and also says what to change if that store is healthy.

use std::fmt;

use super::{Error, TransportError};
use crate::base::Why;

/// The change that lets a call end in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Advice {
    /// The next call of the same scan has a smaller page.
    ContinueScan,
    /// The client's next scan of these locks has a smaller page.
    RepeatLockScan,
    /// The call has all its rows or none.
    FewerRows,
    /// The call can't be made smaller.
    LongerTimeout,
    /// A feed has to scan a region on one stream.
    LongerStreams,
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("if the store is healthy, ")?;
        f.write_str(match self {
            Advice::ContinueScan => {
                "the page was too large for the timeout: continue the same `Scan`, which now requests fewer rows; a new one needs a lower `page_size`, or a longer timeout"
            }
            Advice::RepeatLockScan => {
                "the page was too large for the timeout: call again, since the next page has fewer locks, or raise the timeout"
            }
            Advice::LongerStreams => {
                "its streams end before the changes of one region have arrived: raise the time limit of any proxy, or split the region"
            }
            Advice::FewerRows => {
                "the call has too many rows for its timeout: split it into smaller calls, or raise the timeout (above a minute, also `requests.range_timeout`)"
            }
            Advice::LongerTimeout => "the call needs more time: raise the timeout",
        })
    }
}

impl Error {
    /// Whether the time of a call has run out, and only a store's missing response explains that.
    pub(crate) fn is_wait_for_rows(&self) -> bool {
        let last = match self {
            Error::DeadlineExceeded(exceeded) => match &exceeded.last {
                Some(last) => last,
                None => return matches!(exceeded.waiting_for, Why::Response | Why::CallerDeadline),
            },
            Error::Unavailable(failure) => &failure.last,
            _ => return false,
        };
        let Error::Transport(failure) = last else {
            return false;
        };
        // A proxy may limit the age of streams.
        let was_cut_off = matches!(failure.error, TransportError::Broken { sent: true, .. });
        failure.store.is_some() && (failure.error.is_response_timeout() || was_cut_off)
    }

    /// Sets the advice of [such an error](Self::is_wait_for_rows). Returns others unchanged.
    pub(crate) fn advising(self, advice: Advice) -> Self {
        if self.is_wait_for_rows() {
            self.with_advice(advice)
        } else {
            self
        }
    }

    /// Sets the advice of a call whose time or whose retries have run out.
    pub(crate) fn with_advice(mut self, advice: Advice) -> Self {
        match &mut self {
            Error::DeadlineExceeded(exceeded) => exceeded.advice = Some(advice),
            Error::Unavailable(failure) => failure.advice = Some(advice),
            _ => {}
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::DeadlineExceeded;

    #[test]
    fn only_a_wait_for_a_store_gets_advice() {
        let deadline = |sent| TransportError::Deadline {
            address: "server".into(),
            sent,
        };
        for (why, last, expected) in [
            (Why::Response, Some(deadline(true).at(Some(1))), true),
            (Why::Response, None, true),
            (Why::Response, Some(deadline(false).at(Some(1))), false),
            (Why::Response, Some(deadline(true).at(None)), false),
            (Why::Response, Some(Error::NoReplica { region: 2 }), false),
            (Why::QueuedReads, None, false),
        ] {
            let error = Error::DeadlineExceeded(Box::new(DeadlineExceeded::new(why, 1, last)));
            let message = error.advising(Advice::FewerRows).to_string();
            assert_eq!(message.contains("raise the timeout"), expected, "{message}");
        }
    }
}
