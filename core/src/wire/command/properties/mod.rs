//! The properties of each kind of request, and the rules that follow from them.
//!
//! `table` has a row for every request, and every row has every column. No rule here has a
//! wildcard, so a new request does not compile until it has its row. This file explains the values
//! of the columns, and `columns` turns each column into a method.
#![deny(clippy::wildcard_enum_match_arm)]

mod columns;
mod error_field;
mod table;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use tikv_proto::{coprocessor, kvrpcpb};

pub(crate) use self::table::has_shared_lock;
use super::Command;
use crate::base::Timestamp;

/// The kind of a request, which decides its timeout and whether it may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Reads a key.
    Get,
    /// Reads many keys.
    Scan,
    /// Writes, or may write. It is repeated after a lost response.
    Write,
    /// Writes conditionally. It is not retried once an attempt may have been executed.
    WriteOnce,
}

impl RequestKind {
    pub(crate) const fn is_read(self) -> bool {
        matches!(self, RequestKind::Get | RequestKind::Scan)
    }
}

/// The effect of a request on the locks of transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockEffect {
    Untouched,
    /// It writes locks, and fails at those of others.
    Takes,
    /// It writes locks, and waits in the store for those of others.
    WaitsFor,
    /// It keeps alive, checks or removes locks that exist.
    Maintains,
}

/// The conditions under which a request that may have been sent is also sent to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenOverdue {
    /// The request is never resent. The second execution of a raw write could overwrite a later
    /// one.
    Stays,
    /// The request is resent once another store leads. It is cheap, and a second execution changes
    /// nothing.
    FollowsLeader,
    /// As `FollowsLeader`, but the request is overdue only after the time for which TiKV lets it
    /// wait for a lock.
    FollowsLeaderAfterWait,
    /// The request is resent only if its store is out of service. The read may be expensive, and a
    /// former leader completes a read that it has begun.
    LeavesUnresponsive,
}

/// The keys that a request is about.
#[derive(Clone, Copy, Debug)]
enum Keys<'a> {
    /// It is about a whole region, or a store.
    Unnamed,
    One(&'a Bytes),
    /// An empty list stands for the whole region.
    List(&'a [Bytes]),
    Mutations(&'a [kvrpcpb::Mutation]),
    Pairs(&'a [kvrpcpb::KvPair]),
    /// The range with this lower bound.
    Range(&'a Bytes),
    /// Ranges, of which the lower bounds are the end keys if the flag is set.
    Ranges(&'a [kvrpcpb::KeyRange], bool),
    PlanRanges(&'a [coprocessor::KeyRange]),
}

/// The timestamp of a request that TiKV compares with PD's time. TiKV may crash if PD has not
/// granted it yet. `u64::MAX` stands for the latest version, and is not compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MaxTs {
    Unchanged,
    /// The request reads the committed data of this version, which GC must not have passed.
    Reads(u64),
    /// As `Reads`, but the version does not select committed data.
    Raises(u64),
    /// TiKV allows no margin: it must not be above the store's own next timestamp from PD.
    Exact(Option<u64>),
}

/// A reason why a request would crash a store or destroy data, and TiKV does not check it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hazard {
    /// A bound of its range is empty.
    EmptyBound,
    /// It should write, but has a pessimistic lock or a rollback as a mutation.
    NoWrite,
    /// It should lock, but has another mutation.
    NoLock,
    /// It has keys, but no start timestamp.
    NoTransaction,
    /// It is a streamed coprocessor request without a query plan.
    NoPlan,
    /// The store must have TTLs enabled.
    NeedsTtl,
    /// The store must have the client's API version.
    NeedsApiVersion,
    /// The store must be TiFlash.
    NeedsTiflash,
}

/// The members of PD that serve a request. (PD: `unaryMiddleware`)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServedBy {
    /// PD ignores `pd-forwarded-host` in the services for keyspaces, metadata and the reads of
    /// resource groups.
    Leader,
    /// Another member forwards the request, if it has `pd-forwarded-host`.
    Forwarding,
    /// Each member serves the request itself, even while PD has no leader.
    AnyMember,
}

impl Command {
    /// Whether the request is read-only.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        self.kind().is_read()
    }

    /// Whether the request may leave locks.
    #[inline]
    pub(crate) fn takes_locks(&self) -> bool {
        matches!(self.locks(), LockEffect::Takes | LockEffect::WaitsFor)
    }

    /// Whether the request keeps alive, checks or removes locks that exist.
    #[inline]
    pub(crate) fn maintains_locks(&self) -> bool {
        self.locks() == LockEffect::Maintains
    }

    /// Whether the request is exempt from limits of requests in flight: it waits for a lock, or
    /// extends or removes locks that others wait for. Under a limit, waiters would block lock
    /// holders, and deadlocks would go undetected.
    #[inline]
    pub(crate) fn ignores_limit(&self) -> bool {
        matches!(self.locks(), LockEffect::WaitsFor | LockEffect::Maintains)
    }

    /// The stored keys of a request. A range is represented by its lower bound, which is the end
    /// key of a reverse scan.
    pub(crate) fn keys(&self) -> Box<dyn Iterator<Item = &Bytes> + Send + '_> {
        match self.named_keys() {
            Keys::Unnamed => Box::new(std::iter::empty()),
            Keys::One(key) | Keys::Range(key) => Box::new(std::iter::once(key)),
            Keys::List(keys) => Box::new(keys.iter()),
            Keys::Mutations(mutations) => Box::new(mutations.iter().map(|it| &it.key)),
            Keys::Pairs(pairs) => Box::new(pairs.iter().map(|it| &it.key)),
            Keys::Ranges(ranges, true) => Box::new(ranges.iter().map(|it| &it.end_key)),
            Keys::Ranges(ranges, false) => Box::new(ranges.iter().map(|it| &it.start_key)),
            Keys::PlanRanges(ranges) => Box::new(ranges.iter().map(|it| &it.start)),
        }
    }

    /// The keys of a request that follows a leader, and does the same in any region that holds
    /// them; none for other requests.
    pub(crate) fn movable_keys(&self) -> Vec<&Bytes> {
        let follows_leader = match self.when_overdue() {
            WhenOverdue::FollowsLeader | WhenOverdue::FollowsLeaderAfterWait => true,
            WhenOverdue::Stays | WhenOverdue::LeavesUnresponsive => false,
        };
        let names_each_key = match self.named_keys() {
            Keys::One(_) | Keys::List(_) | Keys::Mutations(_) | Keys::Pairs(_) => true,
            Keys::Unnamed | Keys::Range(_) | Keys::Ranges(..) | Keys::PlanRanges(_) => false,
        };
        if follows_leader && names_each_key {
            self.keys().collect()
        } else {
            Vec::new()
        }
    }

    /// The version that a request reads; zero if it names none.
    #[inline]
    pub(crate) fn read_version(&self) -> u64 {
        match self.max_ts() {
            MaxTs::Reads(version) => version,
            MaxTs::Unchanged | MaxTs::Raises(_) | MaxTs::Exact(_) => 0,
        }
    }

    /// The newest timestamp in a request that TiKV compares with PD's time; zero if there is none.
    pub(crate) fn newest_timestamp(&self) -> Timestamp {
        let newest = match self.max_ts() {
            MaxTs::Unchanged => None,
            MaxTs::Reads(ts) | MaxTs::Raises(ts) => newest_of([ts]),
            MaxTs::Exact(ts) => ts,
        };
        newest.unwrap_or(0).into()
    }

    /// The newest timestamp of a request for which TiKV allows [no margin](MaxTs::Exact). `None`
    /// for other requests.
    #[inline]
    pub(crate) fn exactly_checked_timestamp(&self) -> Option<Timestamp> {
        match self.max_ts() {
            MaxTs::Exact(ts) => ts.map(Timestamp::from_u64),
            MaxTs::Unchanged | MaxTs::Reads(_) | MaxTs::Raises(_) => None,
        }
    }

    /// The start and commit timestamps to report if the request may have been executed without a
    /// response. `None` if the request is neither a commit point nor a write that is sent once.
    pub(crate) fn undetermined_timestamps(&self) -> Option<(Timestamp, Timestamp)> {
        if self.kind() == RequestKind::WriteOnce {
            return Some((Timestamp::ZERO, Timestamp::ZERO));
        }
        let commit_ts = self.commit_point()?;
        Some((self.start_ts()?.into(), commit_ts.into()))
    }

    /// Whether a request that can't reach PD's leader may go to another member.
    pub(crate) fn is_forwarded(&self) -> bool {
        self.served_by().is_some_and(|by| by != ServedBy::Leader)
    }

    /// Whether a member of PD serves the request itself, even while PD has no leader.
    pub(crate) fn is_served_by_any_member(&self) -> bool {
        self.served_by() == Some(ServedBy::AnyMember)
    }
}

/// The highest of some timestamps, apart from those that stand for the latest version.
fn newest_of<const N: usize>(timestamps: [u64; N]) -> Option<u64> {
    timestamps.into_iter().filter(|ts| *ts != u64::MAX).max()
}
