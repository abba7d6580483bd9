//! Checks strict serializability by a serial replay.
//!
//! All commits of the ground truth are applied to a map, one after the other in timestamp order,
//! whatever their mode or their client. At its own position, each serializable transaction is
//! executed again, and must get the same results and make the same writes. That order must also
//! agree with real time.
//!
//! An async or one-phase commit can have the same timestamp as other transactions. At one
//! timestamp, the replay first applies the writers that need no validation, then the serializable
//! writer that read keys without locking them, and then the read-only transactions.

mod program;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tikv_core::driver::Instant;
use tikv_core::error::WriteConflict;
use tikv_core::{Key, KeyRange, Timestamp};

pub(crate) use self::program::Operation;
use self::program::{Effect, Rows};
use super::{CheckResult, GroundTruth, VersionKind, Violation, not_recorded};

/// A transaction, or one attempt of `transact`, as its caller saw it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Execution {
    /// Whether the promise applies to it. Otherwise it only needs a consistent snapshot.
    pub(crate) is_serializable: bool,
    pub(crate) invoked: Instant,
    /// The time at which its commit has returned success.
    pub(crate) acknowledged: Option<Instant>,
    pub(crate) read_ts: Timestamp,
    /// `None` if its caller does not know it. Its last operation then writes a unique value.
    pub(crate) start_ts: Option<Timestamp>,
    pub(crate) operations: Vec<Operation>,
    /// Whether its caller knows that it is not committed.
    pub(crate) has_failed: bool,
    /// The error of its commit, if the reason was `ReadChanged`.
    pub(crate) conflict: Option<WriteConflict>,
}

/// The order of transactions with the same timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tie {
    Unvalidated,
    Validated,
    ReadOnly,
}

/// A transaction in the serial order.
struct Step<'a> {
    position: (Timestamp, Tie),
    stored: Effect,
    execution: Option<&'a Execution>,
}

/// Checks the snapshot and the outcome of each transaction, and the order of the serializable ones.
pub(crate) fn strictly_serializable(all: &[Execution], truth: &GroundTruth) -> CheckResult {
    let (mut commits, mut steps) = (commits(truth), Vec::new());
    for execution in all {
        let start_ts = execution.start_ts(truth);
        let commit = commits.get_mut(&start_ts);
        execution.check_alone(commit.as_ref().map(|it| &it.stored), truth)?;
        execution.check_conflict(truth)?;
        match commit {
            _ if !execution.is_serializable => {}
            Some(commit) => {
                let is_locked = |key: &Key| truth.commits(start_ts).iter().any(|it| it.0 == *key);
                if truth
                    .keys()
                    .any(|(key, _)| execution.reads(key) && !is_locked(key))
                {
                    commit.position.1 = Tie::Validated;
                }
                commit.execution = Some(execution);
            }
            None => steps.extend(execution.acknowledged.map(|_| Step {
                position: (execution.read_ts, Tie::ReadOnly),
                stored: Effect::default(),
                execution: Some(execution),
            })),
        }
    }
    steps.extend(commits.into_values());
    steps.sort_by_key(|step| step.position);
    if steps.iter().all(|step| step.execution.is_none()) {
        return Err(not_recorded("no serializable transaction has committed"));
    }
    replay(&steps)?;
    real_time(&steps)
}

/// The committed transactions by their start timestamps.
fn commits<'a>(truth: &GroundTruth) -> BTreeMap<Timestamp, Step<'a>> {
    let mut commits = BTreeMap::new();
    for (key, versions) in truth.keys() {
        for version in versions {
            let commit = commits.entry(version.start_ts).or_insert_with(|| Step {
                position: (version.commit_ts, Tie::Unvalidated),
                stored: Effect::default(),
                execution: None,
            });
            let value = match &version.what {
                VersionKind::Put(value) => Some(value.clone()),
                VersionKind::Delete => None,
                VersionKind::Lock => continue,
            };
            commit.stored.writes.insert(key.clone(), value);
        }
    }
    commits
}

fn replay(steps: &[Step<'_>]) -> CheckResult {
    let mut rows = Rows::new();
    for step in steps {
        if let Some(execution) = step.execution {
            let wrong = |why| {
                execution.violation("not serializable", format!("at {}, {why}", step.position.0))
            };
            let effect = Effect::of(&execution.operations, &rows).map_err(wrong)?;
            if effect.inserted.iter().any(|key| rows.contains_key(key))
                || !is_stored(&effect, &step.stored)
            {
                return Err(wrong(format!(
                    "its effect would be {effect:?}, on {rows:?}"
                )));
            }
        }
        step.stored.apply(&mut rows);
    }
    Ok(())
}

/// Whether a commit has exactly these writes. An insertion that was deleted again may leave none.
fn is_stored(effect: &Effect, stored: &Effect) -> bool {
    let is_write =
        |(key, value): &(&Key, &Option<_>)| value.is_some() || !effect.inserted.contains(key);
    effect
        .writes
        .iter()
        .filter(is_write)
        .eq(stored.writes.iter().filter(is_write))
}

/// Checks that no transaction is ordered after one that began after its acknowledgement.
fn real_time(steps: &[Step<'_>]) -> CheckResult {
    let mut last_invoked = Instant::default();
    for equal in steps.chunk_by(|one, other| one.position == other.position) {
        let executions = || equal.iter().filter_map(|step| step.execution);
        if let Some(late) =
            executions().find(|it| it.acknowledged.is_some_and(|at| at < last_invoked))
        {
            let why = format!("it is ordered after one that began at {last_invoked:?}");
            return Err(late.violation("order against real time", why));
        }
        last_invoked = executions()
            .map(|it| it.invoked)
            .fold(last_invoked, Instant::max);
    }
    Ok(())
}

impl Execution {
    /// The timestamp that identifies it in TiKV; zero if that is unknown, and it is not committed.
    fn start_ts(&self, truth: &GroundTruth) -> Timestamp {
        let by_value = || match self.operations.last()? {
            Operation::Write(key, Some(value)) => {
                let own = VersionKind::Put(value.clone());
                Some(
                    truth
                        .versions(key)
                        .iter()
                        .find(|it| it.what == own)?
                        .start_ts,
                )
            }
            _ => None,
        };
        self.start_ts.or_else(by_value).unwrap_or_default()
    }

    fn reads(&self, key: &Key) -> bool {
        self.operations.iter().any(|it| it.reads(key))
    }

    /// Checks the rules of every mode. `stored` has the writes of its commit, if there is one.
    fn check_alone(&self, stored: Option<&Effect>, truth: &GroundTruth) -> CheckResult {
        let all = KeyRange::all();
        let snapshot = truth
            .rows(&all, self.read_ts)
            .map(|(key, value)| (key.clone(), value.clone()));
        let effect = Effect::of(&self.operations, &snapshot.collect());
        let effect = effect.map_err(|why| self.violation("inconsistent snapshot", why))?;
        let commits = truth.commits(self.start_ts(truth));
        let is_at_one_time = commits.iter().all(|(_, at)| *at == commits[0].1);
        let rule = match stored {
            Some(_) if self.has_failed => "committed but reported failed",
            Some(stored) if !is_stored(&effect, stored) || !is_at_one_time => "not atomic",
            None if self.acknowledged.is_some() && !is_stored(&effect, &Effect::default()) => {
                "lost commit"
            }
            _ => return Ok(()),
        };
        Err(self.violation(rule, format!("TiKV has {stored:?} at {commits:?}")))
    }

    /// Checks that a failed validation names a key that was read, and was locked or has changed.
    fn check_conflict(&self, truth: &GroundTruth) -> CheckResult {
        let Some(WriteConflict {
            key,
            conflict_start_ts: holder,
            ..
        }) = &self.conflict
        else {
            return Ok(());
        };
        let mut later = truth
            .versions(key)
            .iter()
            .filter(|it| it.commit_ts > self.read_ts);
        let has_changed =
            later.any(|it| truth.value(key, it.commit_ts) != truth.value(key, self.read_ts));
        match self.reads(key) && (has_changed || !holder.is_zero()) {
            true => Ok(()),
            false => Err(self.violation("conflict without a cause", format!("on {key:?}"))),
        }
    }

    fn violation(&self, rule: &'static str, why: String) -> Violation {
        Violation::new(rule, format!("{why}; the transaction is {self:?}"))
    }
}
