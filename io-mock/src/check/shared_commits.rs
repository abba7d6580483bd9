//! Compares calls on single keys, which may share commits, with the stored versions.
//!
//! A commit stores only the last value of a key, so a write can take effect without a version. A
//! value is *effective* if it is stored, if its call is committed, if a call has returned it, or if
//! an effective value was computed from it. Each such value must be the last decision of a call
//! that has not failed.
//!
//! A value is a count, a slash and a unique number. Spaces may follow; the log omits them.

use std::collections::{BTreeMap, BTreeSet};

use tikv_core::driver::Instant;
use tikv_core::{Key, Timestamp, Value};

use super::linearizable::{Call, RegisterOp};
use super::{CheckResult, GroundTruth, VersionKind, Violation};

/// The calls of all clients.
#[derive(Default)]
pub(crate) struct CallLog {
    calls: Vec<LoggedCall>,
    /// The index of the call of each value, also of those of a closure's earlier runs.
    writers: BTreeMap<Value, usize>,
    /// The highest commit timestamp that was acknowledged.
    acknowledged: Option<Timestamp>,
    numbers: u64,
}

/// The result of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallEnd {
    /// It was dropped.
    Unknown,
    /// It has returned a result without a write.
    Read,
    /// It has this commit timestamp.
    Committed(Timestamp),
    /// Its commit has this start timestamp.
    Undetermined(Timestamp),
    /// It has no effect.
    Failed,
}

#[derive(Debug)]
struct LoggedCall {
    key: Key,
    invoked: Instant,
    /// The time of its success.
    answered: Option<Instant>,
    acknowledged_before: Option<Timestamp>,
    /// Its last decision.
    what: Option<RegisterOp>,
    end: CallEnd,
    is_effective: bool,
}

impl LoggedCall {
    /// Its write, if it has one. A deletion has no value.
    fn write(&self) -> Option<&Option<Value>> {
        match self.what.as_ref()? {
            RegisterOp::Write(to) | RegisterOp::Swap { to, .. } => Some(to),
            RegisterOp::Read(_) => None,
        }
    }

    fn read(&self) -> Option<&Option<Value>> {
        match self.what.as_ref()? {
            RegisterOp::Read(from) | RegisterOp::Swap { from, .. } => Some(from),
            RegisterOp::Write(_) => None,
        }
    }

    fn commit_ts(&self) -> Option<Timestamp> {
        match self.end {
            CallEnd::Committed(ts) => Some(ts),
            _ => None,
        }
    }

    fn is_plain_delete(&self) -> bool {
        self.what == Some(RegisterOp::Write(None))
    }
}

impl CallLog {
    /// Adds a call, and returns its index.
    pub(crate) fn begin(&mut self, key: Key, invoked: Instant) -> usize {
        self.calls.push(LoggedCall {
            key,
            invoked,
            answered: None,
            acknowledged_before: self.acknowledged,
            what: None,
            end: CallEnd::Unknown,
            is_effective: false,
        });
        self.calls.len() - 1
    }

    /// Replaces the decision of a call.
    pub(crate) fn decide(&mut self, index: usize, what: RegisterOp) {
        self.calls[index].what = Some(what);
        if let Some(Some(value)) = self.calls[index].write() {
            self.writers.insert(value.clone(), index);
        }
    }

    pub(crate) fn end(&mut self, index: usize, end: CallEnd, now: Instant) {
        let call = &mut self.calls[index];
        call.end = end;
        call.answered = matches!(end, CallEnd::Read | CallEnd::Committed(_)).then_some(now);
        self.acknowledged = self.acknowledged.max(call.commit_ts());
    }

    pub(crate) fn acknowledged_before(&self, index: usize) -> Option<Timestamp> {
        self.calls[index].acknowledged_before
    }

    pub(crate) fn unique_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Finds the calls that have taken effect, and checks them. No lock may be left in `truth`.
    pub(crate) fn compare_with(&mut self, truth: &GroundTruth) -> CheckResult {
        for call in &mut self.calls {
            // `settled` checks that `settle` returns the same.
            if let CallEnd::Undetermined(start_ts) = call.end {
                let commit = call.write().and(truth.commits(start_ts).first());
                call.end = commit.map_or(CallEnd::Failed, |(_, ts)| CallEnd::Committed(*ts));
            }
        }
        for key in self.keys() {
            let stored = stored_values(&key, truth);
            self.versions_have_calls(&key, &stored)?;
            self.commits_have_versions(&key, &stored)?;
        }
        for mut index in 0..self.calls.len() {
            if matches!(self.calls[index].end, CallEnd::Unknown | CallEnd::Failed) {
                continue;
            }
            while !std::mem::replace(&mut self.calls[index].is_effective, true)
                && let Some(Some(value)) = self.calls[index].read()
            {
                let key = &self.calls[index].key;
                index = self.writer_of(key, value, "result from an uncommitted value")?;
            }
        }
        Ok(())
    }

    /// Checks that each value is stored once, by the commit of its call.
    fn versions_have_calls(&mut self, key: &Key, stored: &StoredValues) -> CheckResult {
        let mut previous = &None;
        for (&ts, value) in stored {
            // The transactions of `Fault::CompetingTxns` write the value that is there.
            let is_new = std::mem::replace(&mut previous, value) != value;
            let Some(value) = value.as_ref().filter(|_| is_new) else {
                continue;
            };
            let index = self.writer_of(key, value, "committed but reported failed")?;
            let call = &mut self.calls[index];
            if call.commit_ts().is_some_and(|own| own != ts) {
                let detail = format!("call {index} is also stored at {ts}: {call:?}");
                return Err(Violation::new("applied twice", detail));
            }
            call.end = CallEnd::Committed(ts);
        }
        Ok(())
    }

    /// Checks that the commit of each call has stored the value of one of its calls, and that an
    /// update has got such a value or the version before.
    fn commits_have_versions(&self, key: &Key, stored: &StoredValues) -> CheckResult {
        let writes = self.on(key).filter(|call| call.end != CallEnd::Failed);
        let writes =
            BTreeSet::from_iter(writes.filter_map(|it| Some((it.commit_ts(), it.write()?))));
        for (call, ts) in self.on(key).filter_map(|it| Some((it, it.commit_ts()?))) {
            // A dropped call may be in any commit.
            let is_of_commit = |value| {
                [Some(ts), None]
                    .iter()
                    .any(|ts| writes.contains(&(*ts, value)))
            };
            let before = stored.range(..ts).next_back().map_or(&None, |(_, it)| it);
            let rule = if !stored.get(&ts).is_some_and(is_of_commit) {
                "lost commit"
            } else if call
                .read()
                .is_some_and(|it| it != before && !is_of_commit(it))
            {
                "lost update"
            } else {
                continue;
            };
            let detail = format!("{before:?} is followed by {:?}: {call:?}", stored.get(&ts));
            return Err(Violation::new(rule, detail));
        }
        Ok(())
    }

    /// The index of the call of an effective value. Violates `rule` if that call has failed, or has
    /// made another decision since.
    fn writer_of(&self, key: &Key, value: &Value, rule: &'static str) -> Result<usize, Violation> {
        let writer = self.writers.get(value).map(|&it| (it, &self.calls[it]));
        let valid = writer.filter(|(_, call)| {
            call.key == *key
                && call.end != CallEnd::Failed
                && call.write() == Some(&Some(value.clone()))
        });
        let violation = || Violation::new(rule, format!("{value:?} at {key:?} is of {writer:?}"));
        valid.map(|(index, _)| index).ok_or_else(violation)
    }

    /// Checks that a counter equals the number of its effective increments, after
    /// [`compare_with`](Self::compare_with).
    pub(crate) fn counter_is_exact(&self, key: &Key, truth: &GroundTruth) -> CheckResult {
        let count = count_of(truth.value(key, Timestamp::MAX).map(|value| &value[..]));
        let increments = self
            .on(key)
            .filter(|it| it.is_effective && it.write().is_some())
            .count();
        if count == increments {
            return Ok(());
        }
        let detail = format!("{key:?} is {count} after {increments} increments");
        Err(Violation::new("wrong count", detail))
    }

    /// The calls on each key that a search for a valid order needs, after
    /// [`compare_with`](Self::compare_with). Each call without a response can double the time of
    /// that search. `mixes_deletes`: a `delete` may share a commit with an update.
    pub(crate) fn registers(
        &self,
        truth: &GroundTruth,
        mixes_deletes: bool,
    ) -> BTreeMap<Key, Vec<Call>> {
        let mut all = BTreeMap::<Key, Vec<Call>>::new();
        for key in self.keys() {
            let mut unexplained = stored_values(&key, truth);
            unexplained.retain(|_, value| value.is_none());
            for call in self.on(&key).filter(|it| it.write() == Some(&None)) {
                if let Some(ts) = call
                    .commit_ts()
                    .filter(|_| call.is_plain_delete() || !mixes_deletes)
                {
                    unexplained.remove(&ts);
                }
            }
            let possible = self.before_dropped_deletions(&key);
            for call in self.on(&key) {
                let matters = match (call.end, call.write()) {
                    _ if call.is_effective => true,
                    // Dropped deletes are all alike, so the earliest ones can stand for the others.
                    (CallEnd::Unknown, _) if call.is_plain_delete() => {
                        unexplained.pop_first().is_some()
                    }
                    (CallEnd::Unknown, Some(None)) => call.read() != Some(&None),
                    (CallEnd::Unknown, Some(Some(value))) => possible.contains(value),
                    _ => false,
                };
                if let Some(what) = call.what.clone().filter(|_| matters) {
                    all.entry(key.clone()).or_default().push(Call {
                        invoked: call.invoked,
                        answered: call.answered.or_else(|| self.replaced_at(call)),
                        what,
                    });
                }
            }
        }
        all
    }

    /// The values that are effective if the dropped updates that delete a key are.
    fn before_dropped_deletions<'a>(&'a self, key: &'a Key) -> BTreeSet<&'a Value> {
        let mut values = BTreeSet::new();
        for mut call in self.on(key).filter(|it| it.write() == Some(&None)) {
            while call.end == CallEnd::Unknown
                && let Some(Some(value)) = call.read()
                && let Some(&writer) = self.writers.get(value)
                && values.insert(value)
            {
                call = &self.calls[writer];
            }
        }
        values
    }

    /// The time at which a later commit of a call's key was acknowledged. The call has taken effect
    /// by then.
    fn replaced_at(&self, call: &LoggedCall) -> Option<Instant> {
        let ts = call.commit_ts()?;
        let later = self.on(&call.key).filter(|it| it.commit_ts() > Some(ts));
        later.filter_map(|it| it.answered).min()
    }

    fn keys(&self) -> BTreeSet<Key> {
        self.calls.iter().map(|call| call.key.clone()).collect()
    }

    fn on<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a LoggedCall> {
        self.calls.iter().filter(move |call| call.key == *key)
    }
}

/// The puts and deletions of a key, by commit timestamp.
type StoredValues = BTreeMap<Timestamp, Option<Value>>;

fn stored_values(key: &Key, truth: &GroundTruth) -> StoredValues {
    let values = truth.versions(key).iter().filter_map(|it| match &it.what {
        VersionKind::Put(value) => Some((it.commit_ts, Some(unpadded(value)))),
        VersionKind::Delete => Some((it.commit_ts, None)),
        VersionKind::Lock => None,
    });
    values.collect()
}

/// A value as the log has it.
pub(crate) fn unpadded(value: &[u8]) -> Value {
    Vec::from_iter(value.iter().copied().take_while(|byte| *byte != b' ')).into()
}

/// The count in a value; zero without a value.
pub(crate) fn count_of(value: Option<&[u8]>) -> usize {
    let digits = value
        .into_iter()
        .flatten()
        .take_while(|it| it.is_ascii_digit());
    digits.fold(0, |count, digit| count * 10 + usize::from(digit - b'0'))
}
