//! Group commit: decides which concurrent calls share a transaction. No I/O, no clock.
//! `api::transact::group_commit` carries the decisions out, and the book has the contract.
//! (client-go: none)
//!
//! Calls with equal options on the keys of one region share a queue. The first one or two run as
//! they do without the option. The others are *members*. A background task commits each group, so
//! no member depends on the polls of another.
//!
//! An attempt has four steps:
//!
//! 1. It admits members, and only then requests its timestamp. So its snapshot has every commit
//!    that was acknowledged before one of them began.
//! 2. It reads the keys of the updates, and offers the values. Each closure runs on its own task.
//! 3. It is sealed: the puts and deletes are added last, so that they can leave until then.
//! 4. It commits. All members are still waiting, so any order among them is linearizable.
//!
//! Each attempt starts from nothing, so it has no write of a member that has left.
//!
//! A *region group* has many keys. It makes one attempt, which waits for no lock, latch or turn. A
//! key that needs any of these moves to a *key group*, which retries as a single call does. So one
//! key does not delay the others. While a key is *stuck* in such a wait, its updates also read it
//! themselves, and return if they have nothing to write.
//!
//! A member only runs alone for a reason of its own, or after an error that the group can't
//! attribute. On a busy key, many calls that run alone would be far slower than their group.
//!
//! | file | holds |
//! |---|---|
//! | `rules` | the limits, and the next step of a member after an attempt |
//! | `slow_group` | the decisions about a group that takes long |
//! | `timeout_cause` | the cause that the timeout of a member names |
//! | `draft` | the values of one attempt |
//! | `queue` | the members and the groups of one queue |
//! | `registry` | the queues of a client |
//!
//! Tests: `cargo test --workspace --lib --test client group::`

mod draft;
mod queue;
mod registry;
mod rules;
mod slow_group;
mod timeout_cause;

pub(crate) use queue::{GroupId, GroupQueue, MemberId, MemberStep, StartedGroup};
pub(crate) use registry::{GroupRegistry, RegisteredCall};
pub(crate) use rules::{
    CLOSURE_WAIT, GROUP_BYTES_MAX, GroupKind, GroupLimits, MemberWork, RESPONSE_WAIT,
};
pub(crate) use slow_group::next_check;
pub(crate) use timeout_cause::TimeoutCause;
