//! The bounds for calls beside a sick server, as "After faults" in the book has them.
//!
//! A call is *affected* if it fails, or takes much longer than the calls of a new client. A client
//! can know of a sickness only from an affected call. So a bound counts from the move of the
//! leaders, or from the start of the first affected call of the same kind if that is later.
//!
//! | violation | after the bound, an affected call |
//! |---|---|
//! | "a call goes to a sick server" | begins |
//! | "a call stays at a sick server" | is still running a second later, and is no raw write |

use std::time::Duration;

use tikv_core::Result;
use tikv_core::driver::Instant;

use super::operation::CallKind;
use super::situation::{Caller, Situation, Trouble};
use crate::address_book::Node;
use crate::check::{CheckResult, Violation};

const STORE_BOUND: Duration = Duration::from_secs(2);
/// A request that was sent to PD waits for `pd.timeout`, and then backs off.
const PD_BOUND: Duration = Duration::from_secs(8);
/// The time within which a request that has begun just before the bound is found overdue.
const OVERDUE: Duration = Duration::from_secs(1);
/// A feed leaves a store after 10 s of silence.
pub(super) const FEED_BOUND: Duration = Duration::from_secs(15);
/// The time for a few more round trips than a new client needs.
const MARGIN: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub(super) struct CallRecord {
    pub(super) caller: Caller,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    /// `None` if the caller has dropped it.
    pub(super) result: Option<Result<()>>,
}

/// Checks all calls. `usual` is the longest time that a new client has needed for one.
pub(super) fn check(
    situation: &Situation,
    calls: &[CallRecord],
    moved_at: Instant,
    usual: Duration,
) -> CheckResult {
    let violation = |rule, call: &CallRecord| {
        let detail = format!(
            "{} has {:?}, and others lead since {moved_at:?}; a new client needs {usual:?}; {call:?}",
            situation.server, situation.trouble
        );
        Err(Violation::new(rule, detail))
    };
    for call in calls {
        if let Some(Err(error)) = &call.result
            && !error.is_temporary()
            && !error.is_undetermined()
            && !error.is_retryable()
        {
            return violation("passing fault reported as final", call);
        }
    }
    let bound = match situation.server {
        Node::Store(_) => STORE_BOUND,
        _ => PD_BOUND,
    };
    let is_affected = |call: &&CallRecord| {
        call.result != Some(Ok(())) || call.ended.since(call.began) > usual + MARGIN
    };
    for kind in [CallKind::LeaderRead, CallKind::ReplicaRead, CallKind::Write] {
        let is_judged =
            |call: &&CallRecord| call.caller.operation.kind() == kind && !call.caller.is_stuck;
        let affected = calls.iter().filter(is_judged).filter(is_affected);
        let starts = affected.clone().map(|call| call.began);
        // Until the leaders move, a slow store still serves its requests.
        let is_slow = matches!(situation.trouble, Trouble::Slow(_));
        let first = starts.filter(|began| !is_slow || *began >= moved_at).min();
        let recovered_at = first.unwrap_or(moved_at).max(moved_at) + bound;
        let may_stay = situation.is_raw && kind == CallKind::Write;
        for call in affected {
            if call.began > recovered_at {
                return violation("a call goes to a sick server", call);
            }
            if call.ended > recovered_at + OVERDUE && !may_stay {
                return violation("a call stays at a sick server", call);
            }
        }
    }
    Ok(())
}
