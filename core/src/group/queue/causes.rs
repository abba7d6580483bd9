//! The cause of a member's timeout. A member sends no requests, and often has no group when its
//! time ends. So the cause is what has delayed the groups before it.

use std::sync::Arc;

use super::{AwaitedServer, CommitGroup, GroupQueue, KEY_STAYS, MEMBER_STAYS, MemberId};
use crate::base::invariants::expected;
use crate::base::{Error, Instant};
use crate::commit::SharedCommit;
use crate::group::rules::is_lock;

/// The subject of a member's wait.
pub(crate) enum GroupWait {
    /// Other calls or another transaction use its key. The latter has caused a conflict.
    Key(Option<Error>),
    /// The store has failed with this error.
    Failure(Error),
    /// PD is slow.
    Timestamp,
    /// The store is slow. This commit may be waiting for it.
    Store(Option<Arc<SharedCommit>>),
}

impl GroupQueue {
    /// The subject of a member's wait. An error counts more than contention, and that more than a
    /// slow server.
    pub(crate) fn wait_of(&self, id: MemberId, now: Instant) -> Option<GroupWait> {
        let member = expected(self.members.get(&id), MEMBER_STAYS)?;
        let calls = expected(self.keys.get(&member.key), KEY_STAYS)?;
        let of_key = member
            .group
            .or(calls.owner)
            .and_then(|group| self.live_group(group));
        // Without a group on its key it waits for a slot, or was too late for a slow group.
        let awaited = of_key.or(self.groups.values().next());
        match awaited.and_then(|group| group.backoff_cause.get()) {
            Some(failure) if !is_lock(&failure) => return Some(GroupWait::Failure(failure)),
            Some(lock) if of_key.is_some() => return Some(GroupWait::Key(Some(lock))),
            _ => {}
        }
        if let Some(failure) = &self.store_failure {
            return Some(GroupWait::Failure(failure.clone()));
        }
        // If others have committed the key in the second half of its wait, it has too many calls.
        let half = member.schedule.since + now.since(member.schedule.since) / 2;
        let is_overloaded = member.group.is_none() && calls.committed_at >= Some(half);
        let waits_for_turn = of_key.is_some_and(|group| group.awaited_server().is_none());
        if calls.conflict.is_some() || is_overloaded || waits_for_turn {
            return Some(GroupWait::Key(calls.conflict.clone()));
        }
        // The current group may have only just begun.
        let server = self
            .slow_server
            .or(awaited.and_then(CommitGroup::awaited_server));
        if server == Some(AwaitedServer::Pd) {
            return Some(GroupWait::Timestamp);
        }
        let attempt = awaited.and_then(|group| group.attempt.as_ref());
        Some(GroupWait::Store(
            attempt.map(|attempt| attempt.commit.clone()),
        ))
    }
}
