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
    /// The next call has a smaller page.
    Continue,
    /// The call has all its rows or none.
    FewerRows,
    /// The call can't be made smaller.
    LongerTimeout,
}

impl Advice {
    /// The advice after a page of at most this many rows.
    pub(crate) fn for_page(rows: u32) -> Self {
        if rows > 1 {
            Advice::Continue
        } else {
            Advice::LongerTimeout
        }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("if the store is healthy, ")?;
        f.write_str(match self {
            Advice::Continue => {
                "the page was too large for the timeout: the next page has fewer rows, so call again, or raise the timeout"
            }
            Advice::FewerRows => {
                "the call has too many rows for its timeout: split it into smaller calls, or raise the timeout"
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
    pub(crate) fn advising(mut self, advice: Advice) -> Self {
        let advice = self.is_wait_for_rows().then_some(advice);
        match &mut self {
            Error::DeadlineExceeded(exceeded) => exceeded.advice = advice,
            Error::Unavailable(failure) => failure.advice = advice,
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
