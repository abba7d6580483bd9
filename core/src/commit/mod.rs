//! The commit: locks every key, commits the primary, then the other keys. Small transactions are
//! committed by their prewrites alone (async commit, one-phase commit).
//! (client-go: `twoPhaseCommitter`)
//!
//! Three state machines hold the state of a commit, and the `committer` drives them. They perform
//! no I/O, except that `CommitPoint` starts the safe point check before an attempt.
//!
//! # `Phase`: the next step
//!
//! Each `CommitEvent` yields a `Step`. The last step finishes the commit, rolls it back, or leaves
//! it undetermined.
//!
//! ```text
//! Prewriting ──Prewritten──► FetchingCommitTs ──CommitTs──► CommittingPrimary
//!     │                         │       ▲                      │    │
//!     │ CommittedByPrewrites    │       └────PrimaryRefused────┘    │ PrimaryCommitted
//!     │ PrewriteFailed          │ NoCommitTs  (timestamp too low)   │ PrimaryRefused
//!     │ PrewriteUncertain       │                                   │ PrimaryFailed
//!     │                         ▼                                   │ PrimaryUncertain
//!     └──────────────────────► Ended ◄──────────────────────────────┘
//!
//! FetchingCommitTs ──CommitTsToValidate──► Validating ──Validated──► CommittingPrimary
//!                                              └──ValidationFailed──► Ended
//! ```
//!
//! The lower path is that of a serializable transaction that has read more than it locks.
//!
//! The committer stops after the first step if there is nothing to commit: the keys were only
//! checked for absence, or the prewrites only checked that no pessimistic lock was lost.
//!
//! # `PrewriteProgress`: the commit mode
//!
//! The `CommitMode` (left) starts at the first allowed one and, within one round of prewrites, only
//! falls back. `PrewriteOutcome` (right) is the result once all prewrites have succeeded.
//!
//! ```text
//! OnePhase ──the response has a commit timestamp───────► Committed
//!    │ several requests, or locks were written               ▲
//!    ▼                                                       │
//!  Async ──every lock has a min_commit_ts────────────────────┘
//!    │ not allowed, or a lock has no min_commit_ts
//!    ▼
//! TwoPhase ──┬─────────────────────────────────────────► Locked
//!            └──a retry followed a one-phase attempt───► LockedOrCommitted
//! ```
//!
//! # `CommitPoint`: failed or undetermined
//!
//! The commit of the primary has a `PartState`, and so has each prewrite that may commit. While a
//! part is `Missing`, the commit can be forbidden and fails. Otherwise it is undetermined.
//!
//! ```text
//! NotNeeded ──fallback──► Missing ──attempt──► Sent ──result unknown, or all resent──► Lost
//!                          ▲   ▲                │                                       │
//!                          │   └──not executed──┘                                       │
//!                          └───────────proof that the primary is not committed──────────┘
//! ```
//!
//! # Between the machines
//!
//! - `dispatch` reports every attempt to `CommitPoint`, through its trait `CommitGuard`.
//! - `PrewriteProgress` passes a fallback to `CommitPoint`, which then needs the primary.
//! - `PrewriteOutcome` becomes the event `Prewritten` or `CommittedByPrewrites`. For
//!   `LockedOrCommitted`, the status of the primary decides.
//! - `CommitPoint` decides between `PrewriteFailed` and `PrewriteUncertain`, and whether a
//!   rejection of the primary's commit is final.
//!
//! # Files
//!
//! | rule about | file |
//! |---|---|
//! | the next step; errors of the primary's commit | `phase` |
//! | the conditions for async commit and one-phase commit; the fallback | `mode` |
//! | the requests that may have committed | `point` |
//! | the operation and the checks for a key; the choice of the primary | `mutation` |
//! | the fields and the errors of a prewrite | `prewrite` |
//! | a prewrite that waits for a lock | `lock_wait` |
//! | the reads of a serializable transaction | `validation`; `txn::read_set` |
//! | GC during a commit | `safe_point_check` |
//! | conditions that the application sets | `commit_after`, `hooks` |
//! | a commit that `tikv-client-compat` pauses or stops | `control` |
//! | commits of one client on the same keys | `latch` |
//! | a commit that several calls wait for | `shared` |
//! | the order of requests; the commit timestamp; deadlines | `committer` |
//! | the locks that remain after the outcome | `cleanup`; `flushed` if pipelined |
//! | flushes before the commit | `pipelined` |
//! | metrics | `measure` |
//! | lock TTLs and heartbeats | `txn::lock` |
//!
//! Tests: `cargo test --workspace --lib --test client commit::`

mod cleanup;
mod commit_after;
mod committer;
pub(crate) mod control;
pub(crate) mod flushed;
pub(crate) mod hooks;
mod input;
pub(crate) mod latch;
mod lock_wait;
pub(crate) mod measure;
mod mode;
mod mutation;
mod phase;
pub(crate) mod pipelined;
mod planted;
mod point;
mod prewrite;
mod safe_point_check;
mod shared;
mod validation;

pub(crate) use commit_after::CommitAfter;
pub(crate) use committer::{RunningCommit, UnsettledLocks, start_commit};
pub(crate) use input::{CommitInput, Purpose, token_of};
pub(crate) use mode::AllowedModes;
pub(crate) use mutation::{Mutations, is_sent};
pub(crate) use shared::{SharedCommit, SharedCommits, StopOutcome};

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    /// The words that start with a capital letter.
    fn names(text: &str) -> impl Iterator<Item = &str> {
        let words = text.split(|c: char| !c.is_alphanumeric());
        words.filter(|word| word.starts_with(char::is_uppercase))
    }

    fn variants<'a>(source: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
        let (_, body) = source.split_once(&format!("enum {name} {{")).unwrap();
        let lines = body.lines().take_while(|line| *line != "}");
        let lines = lines.filter(|line| line.trim_start().starts_with(char::is_uppercase));
        lines.filter_map(|line| names(line).next())
    }

    #[test]
    fn each_diagram_names_exactly_the_variants_of_its_enums() {
        let phase = include_str!("phase/mod.rs");
        let point = include_str!("point.rs");
        let mode = include_str!("mode.rs");
        let public = include_str!("../base/committed.rs");
        let mut diagrams = include_str!("mod.rs").split("```").skip(1).step_by(2);
        for enums in [
            &[(phase, "Phase"), (phase, "CommitEvent")][..],
            &[(public, "CommitMode"), (mode, "PrewriteOutcome")],
            &[(point, "PartState")],
        ] {
            let drawn: BTreeSet<_> = names(diagrams.next().unwrap()).collect();
            let defined = enums.iter().flat_map(|(text, name)| variants(text, name));
            // No commit is in this mode. It stands for any of the others.
            let defined = defined.filter(|name| *name != "Unknown");
            assert_eq!(drawn, defined.collect());
        }
    }
}
