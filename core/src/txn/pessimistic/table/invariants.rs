//! The invariants of the lock table, which debug builds check between any two events.

use super::LockTable;

impl LockTable {
    pub(in crate::txn::pessimistic) fn check_if_due(&mut self) {
        let of_statement = self
            .statement
            .as_ref()
            .map_or(0, |statement| statement.len());
        if self.checks.is_due(self.forced.len() + of_statement) {
            self.check_invariants();
        }
    }

    pub(super) fn check_invariants(&self) {
        debug_assert!(self.has_ended || !self.is_rolled_back);
        debug_assert!(
            self.has_requested || !self.has_locks(),
            "a rollback would skip these locks"
        );
        debug_assert!(
            self.forced.values().all(|ts| *ts <= self.for_update_ts),
            "a rollback would leave a lock with a higher `for_update_ts`"
        );
        let Some(statement) = &self.statement else {
            return;
        };
        for key in statement.keys() {
            let Some(held) = statement.current(key) else {
                continue;
            };
            debug_assert!(!statement.was_locked(key), "a lock belongs to one attempt");
            debug_assert_eq!(
                Some(&held.primary),
                self.primary(),
                "the locks of an attempt name the primary"
            );
        }
    }
}
