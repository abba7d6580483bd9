//! Commit tokens, and `settle`.

use super::*;

impl Model<'_> {
    pub(super) fn commit_token(&mut self, cx: &Choices<'_>, s: usize, t: usize) -> Outcome {
        let txn = &mut self.txns[t];
        cx.must(
            txn.is_managed || txn.mode == Mode::Pipelined,
            InvalidArgument,
        );
        cx.must(txn.statement.is_some(), InvalidArgument);
        // It returns "an error that the commit would return before its first request".
        cx.may(txn.is_discarded, TransactionEnded);
        cx.may(txn.has_shared_mark(), InvalidArgument);
        txn.check_open(cx)?;
        // "Dropped lock calls and statements need not have ended." If the token gives up the locks
        // of such a call, that call is one that has locked nothing.
        let primary = KEYS.into_iter().find(|key| txn.version(*key).is_some());
        // The locks from before a reset have a primary key, even if the commit only releases them.
        let has_token = txn.token.get_or_insert(primary).is_some()
            || txn.commits_pessimistically() && txn.only_releases() && cx.either();
        self.slots[s].token = has_token.then_some(t);
        Ok(Reply::Flag(has_token))
    }

    pub(super) fn settle_commit(&mut self, cx: &Choices<'_>, s: usize) -> Outcome {
        let Some(txn) = self.slots[s].token.map(|t| &mut self.txns[t]) else {
            return Ok(Reply::Done);
        };
        if txn.commit_ts.is_none() && cx.between(!cx.is_dropped, true) {
            txn.is_aborted = true;
            txn.doubt();
        }
        Ok(Reply::Outcome(txn.commit_ts))
    }
}
