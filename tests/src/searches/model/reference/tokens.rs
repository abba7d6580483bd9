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
        txn.check_open(cx)?;
        let primary = KEYS.into_iter().find(|key| txn.version(*key).is_some());
        // A call that still runs may have a primary lock, which it releases later.
        let is_provisional = self.is_busy && txn.mode == Mode::Pessimistic && cx.either();
        let primary = if is_provisional && !txn.has_lock(|it| !it.is_pending) {
            cx.pick([None, Some('?')])
        } else {
            primary
        };
        let has_token = txn.token.get_or_insert(primary).is_some();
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
