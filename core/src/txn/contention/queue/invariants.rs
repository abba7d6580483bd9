//! The invariants of the queues, which debug builds check after each change.

use super::{Claim, KeyQueue, TurnQueues};
use crate::base::Key;

impl TurnQueues {
    pub(super) fn after_change(&mut self) {
        if self.checks.is_due(self.queues.len() + self.waiters.len()) {
            self.check_invariants();
        }
    }

    pub(super) fn check_invariants(&self) {
        for (key, queue) in &self.queues {
            self.check_queue(key, queue);
        }
        for (id, waiter) in &self.waiters {
            self.check_waiter(*id, &waiter.claim);
        }
    }

    fn check_queue(&self, key: &Key, queue: &KeyQueue) {
        debug_assert!(
            !queue.holders.is_empty() || !queue.waiting.is_empty(),
            "an unused queue is removed"
        );
        debug_assert!(
            queue.unused_shares < self.width,
            "a free key has room for a call"
        );
        for (rank, id) in &queue.waiting {
            let claim = self.waiters.get(id).map(|waiter| &waiter.claim);
            debug_assert!(
                claim.is_some_and(|claim| claim.rank == *rank && claim.keys.contains(key)),
                "call {id} waits in a queue without a claim for it"
            );
        }
        for holder in &queue.holders {
            debug_assert!(
                !self.waiters.contains_key(&holder.id),
                "call {} has the turn and waits",
                holder.id
            );
        }
    }

    fn check_waiter(&self, id: u64, claim: &Claim) {
        let entry = (claim.rank, id);
        let joined = self
            .queues_of(id)
            .filter(|queue| queue.waiting.contains(&entry));
        debug_assert_eq!(
            joined.count(),
            claim.keys.len(),
            "call {id} waits in the queues of all its keys"
        );
        let is_blocked = |queue: &KeyQueue| !queue.holders.is_empty() || queue.first() != Some(id);
        debug_assert!(
            claim.keys.is_empty() || self.queues_of(id).any(is_blocked),
            "call {id} waits although it is first for its keys, and they are free"
        );
    }
}
