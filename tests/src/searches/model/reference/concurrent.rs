//! Concurrent writes of single keys, with and without group commit. They take effect in some order.

use super::*;

impl Model<'_> {
    pub(super) fn concurrent(&mut self, cx: &Choices<'_>, calls: &[Concurrent]) -> Outcome {
        let Ok(Reply::Each(found)) = cx.observed() else {
            return Err(Broken("each call has its own result"));
        };
        // Calls on different keys commute, so each key has an order of its own.
        for key in KEYS {
            let mut rest = Vec::from_iter(calls.iter().zip(found).filter(|it| it.0.key == key));
            let mut group_ts = None;
            while !rest.is_empty() {
                let (call, found) = rest.remove(cx.below(rest.len()));
                if self.take_effect(cx, call, commit_ts(found), &mut group_ts) != *found {
                    return Err(Broken("the results are those of some order"));
                }
                self.count(self.label(0, &call.call), found);
            }
        }
        Ok(Reply::Each(found.clone()))
    }

    /// Applies a call that has reported the commit timestamp `ts`. `group_ts` is the commit
    /// timestamp of the key's last write, if further calls may share that commit.
    fn take_effect(
        &mut self,
        cx: &Choices<'_>,
        call: &Concurrent,
        ts: Option<u64>,
        group_ts: &mut Option<u64>,
    ) -> Outcome {
        let (key, previous) = (call.key, self.newest(call.key));
        let reply = |value, committed| match call.call {
            Call::Update(..) => Reply::Updated([previous, value], Box::new(committed)),
            _ => committed,
        };
        let value = match call.call {
            Call::ClientWrite(Write::Put(_, value)) | Call::Update(_, Decision::Put(value)) => {
                Some(value)
            }
            Call::Update(_, Decision::Keep) => {
                return Ok(reply(previous, Reply::Committed(None, Protocol::TwoPhase)));
            }
            Call::Update(_, Decision::Fail) => return Err(InvalidArgument),
            _ => None,
        };
        Txn::default().check_entry(cx, key, value);
        cx.decide()?;
        let ts = ts.filter(|ts| *ts > cx.ts && cx.records.commits.values().any(|it| it == ts));
        let ts = ts.ok_or(Broken("a write has a new commit"))?;
        if call.has_group_commit && *group_ts == Some(ts) {
            // Snapshots see only the last value of a group.
            self.history.pop();
        }
        if self.history.iter().any(|it| it.0 == key && it.1 >= ts) {
            return Err(Broken("a commit is above the earlier ones of its key"));
        }
        self.history.push((key, ts, Some(value)));
        *group_ts = call.has_group_commit.then_some(ts);
        self.acknowledged = self.acknowledged.max(ts);
        Ok(reply(value, Reply::Committed(Some(ts), Protocol::OnePhase)))
    }
}
