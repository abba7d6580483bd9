//! The consistency checkers: pure functions that compare the history of the clients' operations
//! with the writes that the cluster applied.
//!
//! - `txn_outcome::atomicity`: a transaction is there with all its writes at one timestamp, or not
//!   at all.
//! - `txn_outcome::no_lost_commit`: an acknowledged commit is there, at the timestamp that was
//!   returned.
//! - `txn_outcome::failed_txns_left_nothing`: a transaction that was reported as failed is not
//!   there.
//! - `txn_outcome::inserts_found_no_value`: an inserted key had no value before.
//! - `isolation::snapshot`: a read returns exactly the commits at or below its timestamp, and its
//!   own writes.
//! - `isolation::latest`: a read of the latest version returns what was acknowledged before.
//! - `isolation::first_committer_wins`: two transactions that write one key do not overlap.
//! - `isolation::real_time`: timestamps follow real time.
//! - `append::dependencies`: there is no forbidden cycle of dependencies.
//! - `attempts::snapshot_isolation`: each attempt of `transact` is like a transaction of its own.
//! - `serial::strictly_serializable`: serializable transactions can be replayed in one order.
//! - `settled::outcomes_are_true`: each result of `settle` is the final outcome.
//! - `shared_commits`: each call of a group takes effect at most once, and as its result says.
//! - `leftover_locks::no_leftover_locks`: no lock is left after all have expired.
//! - `queue::in_order`: each item of a queue is taken once, in its order.
//! - `constant_total::constant_total`: every snapshot of a range has the same total.
//! - `feed::exact_batches`: each batch of a change feed has exactly the commits up to its
//!   checkpoint.
//! - `progress`: no call starves, or waits for a server that it does not need.
//! - `raw::reads_are_current`: a raw read returns a value that was current while it ran.
//! - `raw::no_lost_write`: an acknowledged raw write was applied while its call ran.
//! - `raw::linearizable`: raw calls on one key are linearizable.
//!
//! Write skew is a violation only in `serial`, since snapshot isolation allows it.
//!
//! `transactions`, `raw_calls` and `constant_total::constant_total` fail if the history
//! contains nothing for them to check.
//!
//! # Exceptions
//!
//! The checks accept what TiKV or a fault makes unavoidable. These exceptions are shared; each
//! workload describes its own.
//!
//! - A leader can serve a stale read above its safe timestamp to a client that took it for a
//!   follower. The read can miss an async commit, so stale reads at that timestamp are excused
//!   (`sim::state::stale_reads`).
//! - In the history of an application, reads that ignore locks and the values of erased ranges are
//!   left out (`sim::trace::client_history`). A transaction that is not recorded may overlap an
//!   earlier one (`isolation`).
//! - A paused client gets no timers. Its calls may outlive their timeout until it resumes.
//! - A transaction that has deleted its own insert may leave no `Delete` record (`txn_outcome`).
//! - The `for_update_ts` of a dropped lock call is not known. A commit that only locks the key may
//!   then overlap an earlier write (`isolation`).
//! - TiKV applies each copy of a raw write, so each further copy counts as a write of its own. A
//!   key counts as linearizable if the search for an order, which is exponential, exceeds its limit
//!   of steps (`raw`).
//! - A call may send a few requests with a stale epoch, and commits, flushes and rollbacks may send
//!   more requests a second than other calls (`sim::protocol_checks`).
//! - Right after the faults, a lost request or an unfinished transaction can still be in the way.
//!   Work is then repeated after up to 100 conflicts or `Locked` errors. `Locked` after a long wait
//!   passes only in the first 60 s (`workload::recorded_client`).

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod append;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod attempts;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod constant_total;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod exactly_once;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod feed;
mod ground_truth;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod isolation;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod leftover_locks;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod linearizable;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod progress;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod queue;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod raw;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod serial;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod settled;
#[cfg(any(test, feature = "workloads"))]
pub(crate) mod shared_commits;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod txn_outcome;
pub(crate) mod unprotected_reads;
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub mod write_skew;

use std::fmt;

use tikv_core::Value;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub use self::ground_truth::{GroundTruth, LeftoverLock, RawWrite, Version, VersionKind};
use crate::history::History;

/// A consistency violation that a checker has found.
///
/// Any error can be turned into one, so that tests can use `?`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the violated rule.
    pub rule: &'static str,
    /// The operations or data that violate it.
    pub detail: String,
}

impl Violation {
    /// Creates a violation of `rule`.
    pub fn new(rule: &'static str, detail: impl Into<String>) -> Self {
        Violation {
            rule,
            detail: detail.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

impl<E: std::error::Error> From<E> for Violation {
    fn from(error: E) -> Self {
        Violation::new("the application failed", error.to_string())
    }
}

/// A value for an error message, shortened if it is long.
fn show(value: Option<&Value>) -> String {
    const SHOWN: usize = 24;
    match value {
        None => "nothing".to_owned(),
        Some(value) if value.len() <= SHOWN => format!("{value:?}"),
        Some(value) => {
            let start = Value::from(value.as_bytes().slice(..SHOWN));
            format!("{start:?}… ({} bytes)", value.len())
        }
    }
}

/// The result of a checker.
pub type CheckResult = Result<(), Violation>;

/// Fails if no transaction was recorded.
pub(crate) fn transactions_are_recorded(history: &History) -> CheckResult {
    if history.transactions.is_empty() {
        return Err(not_recorded(
            "no transaction was recorded; begin them with `workload::RecordedClient`, which records them",
        ));
    }
    Ok(())
}

pub(crate) fn not_recorded(detail: impl Into<String>) -> Violation {
    Violation::new("nothing to check", detail)
}

/// Checks all rules for transactions.
///
/// # Errors
///
/// The first violation, or no transaction was recorded.
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub fn transactions(history: &History, truth: &GroundTruth) -> CheckResult {
    transactions_are_recorded(history)?;
    txn_outcome::atomicity(history, truth)?;
    txn_outcome::no_lost_commit(history, truth)?;
    txn_outcome::failed_txns_left_nothing(history, truth)?;
    txn_outcome::inserts_found_no_value(history, truth)?;
    isolation::snapshot(history, truth)?;
    isolation::latest(history, truth)?;
    isolation::first_committer_wins(history, truth)?;
    isolation::real_time(history)
}

/// Checks clients whose requests were recorded.
///
/// # Errors
///
/// The first violation.
pub(crate) fn clients(history: &History, truth: &GroundTruth) -> CheckResult {
    txn_outcome::atomicity(history, truth)?;
    txn_outcome::no_lost_commit(history, truth)?;
    txn_outcome::failed_txns_left_nothing(history, truth)?;
    isolation::snapshot(history, truth)?;
    isolation::first_recorded_committer_wins(history, truth)?;
    raw::no_lost_write(history, truth)?;
    raw::reads_are_current(history, truth)?;
    raw::linearizable(history, truth)
}

/// Checks all rules for raw calls.
///
/// # Errors
///
/// The first violation, or no raw call was recorded.
#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
pub fn raw_calls(history: &History, truth: &GroundTruth) -> CheckResult {
    if history.raw.is_empty() {
        return Err(not_recorded(
            "no raw call was recorded; record each with `History::raw_write` and `raw_read`, \
             in `Sim::history`",
        ));
    }
    raw::no_lost_write(history, truth)?;
    raw::reads_are_current(history, truth)?;
    raw::linearizable(history, truth)
}
