//! Whole transactions of one client on a few keys, beside others that are not polled. They share
//! turns, latches, groups and the slots of `stores.max_in_flight`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, Key, Mode, Result, Transaction, TransactionOptions, Update, Value};

use super::episode::{Episode, KEYS};
use super::unpolled::{JudgedCall, UnpolledCalls};
use crate::check::{CheckResult, GroundTruth, VersionKind, Violation};
use crate::sim::SimRng;
use crate::workload::calls::call;
use crate::workload::progress::transaction_time;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Get,
    Put,
    Update,
    /// An optimistic transaction without `transact`.
    Commit,
    Transact(Mode),
}

const KINDS: [Kind; 9] = [
    Kind::Get,
    Kind::Put,
    Kind::Put,
    Kind::Update,
    Kind::Update,
    Kind::Commit,
    Kind::Transact(Mode::Optimistic),
    Kind::Transact(Mode::Pessimistic),
    Kind::Transact(Mode::Pipelined),
];

impl Kind {
    /// Whether it may keep locks until its timeout: "An open transaction keeps its locks."
    fn holds_locks(self) -> bool {
        matches!(self, Kind::Transact(Mode::Pessimistic | Mode::Pipelined))
    }
}

/// A call and its key.
#[derive(Clone, Copy, Debug)]
struct Planned {
    kind: Kind,
    key: u64,
    timeout: Option<Duration>,
}

/// A call that may write. Its value is its index.
#[derive(Debug)]
struct Write {
    key: Key,
    /// The value that its last attempt has read, if it reads.
    replaces: Option<Option<Bytes>>,
    /// `None` while the outcome is unknown.
    is_committed: Option<bool>,
}

/// The state that the calls share.
#[derive(Clone)]
struct Calls {
    episode: Episode,
    writes: Arc<Mutex<Vec<Write>>>,
}

pub(super) async fn run(mut episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim.clone(), &mut episode.rng());
    let has_groups = rng.below(6) == 0;
    if has_groups {
        episode.client = episode.client.with_group_commit();
    }
    let calls = Calls {
        episode,
        writes: Arc::default(),
    };
    let kinds = Vec::from_iter((0..rng.log_uniform(1..=3)).map(|_| KINDS[rng.index(KINDS.len())]));
    let keys = rng.log_uniform(1..=3);
    let timeout = Duration::from_millis(rng.log_uniform(500..=10_000));
    let has_timeouts = rng.bool();
    let plan = |rng: &mut SimRng| {
        let kind = kinds[rng.index(kinds.len())];
        Planned {
            kind,
            key: rng.below(keys),
            timeout: (has_timeouts || kind.holds_locks()).then_some(timeout),
        }
    };
    let begun = Vec::from_iter((0..rng.range(1..=32)).map(|_| plan(rng)));
    sim.log(|| format!("{begun:?}"));
    // With its regions loaded, the client has more of the calls at their waits.
    calls.episode.client.get(calls.episode.key(0)).await?;
    let judged = |planned| -> JudgedCall { Box::pin(calls.clone().judge(planned)) };
    let mut unpolled =
        UnpolledCalls::start(sim, rng, begun.into_iter().map(judged).collect()).await;
    if rng.bool() {
        sim.sleep(rng.duration(Duration::ZERO..=unpolled.work()))
            .await;
    }

    let mut others = vec![KEYS - 1];
    others.extend((0..rng.range(1..=3)).map(|_| rng.below(keys)));
    if rng.bool() {
        others.remove(0);
    }
    let unlocked_at = unpolled.left_at + timeout;
    for key in others {
        if key < keys && kinds.iter().any(|kind| kind.holds_locks()) {
            // "`transact` releases its locks at its timeout, polled or not."
            sim.sleep(unlocked_at.since(sim.now())).await;
            unpolled.left_at = unlocked_at;
        }
        let among = if rng.bool() { &kinds[..] } else { &KINDS };
        let planned = Planned {
            kind: among[rng.index(among.len())],
            key,
            timeout: rng.bool().then(|| unpolled.limit() * 2),
        };
        let name = format!("{planned:?} after {kinds:?}");
        unpolled.beside(name, calls.until_done(planned)).await?;
    }
    unpolled.end(rng).await?;

    // Commits that nobody waits for may still have locks.
    sim.sleep(timeout + transaction_time(sim) * 32).await;
    let (writes, truth) = (calls.writes(), sim.ground_truth());
    for (index, write) in writes.iter().enumerate() {
        // A group stores only the last value of a key. The workload `group_commit` checks the rest.
        if !has_groups || write.is_committed == Some(false) {
            write.check(value(index), &truth)?;
        }
    }
    Ok(())
}

fn value(index: usize) -> Value {
    format!("call {index}").into()
}

impl Write {
    fn check(&self, value: Value, truth: &GroundTruth) -> CheckResult {
        let own = VersionKind::Put(value);
        let versions = truth.versions(&self.key).iter();
        let stored = Vec::from_iter(versions.filter(|version| version.what == own));
        let rule = match (&stored[..], self.is_committed) {
            ([], Some(true)) => "lost commit",
            ([], _) => return Ok(()),
            ([_], Some(false)) => "committed but reported failed",
            ([version], _) => {
                let before = truth.value(&self.key, version.commit_ts.previous());
                let read = self.replaces.clone().map(|it| it.map(Value::from));
                if read.is_none_or(|read| read.as_ref() == before) {
                    return Ok(());
                }
                "lost update"
            }
            _ => "committed twice",
        };
        Err(Violation::new(rule, format!("{self:?} has {stored:?}")))
    }
}

impl Calls {
    /// Makes a call that will not be polled to its end.
    async fn judge(self, planned: Planned) -> CheckResult {
        match self.call(planned).await {
            Ok(()) => Ok(()),
            // `call!` checks its time.
            Err(Error::DeadlineExceeded(_) | Error::Undetermined(_))
                if planned.timeout.is_some() =>
            {
                Ok(())
            }
            // It has waited for another such call until its own timeout. `call!` checks the lock.
            Err(Error::Locked(_)) if planned.kind.holds_locks() => Ok(()),
            Err(error) => self.check_passing(planned, &error),
        }
    }

    /// Repeats a call while the other calls are in its way, so that this time counts as a wait.
    async fn until_done(&self, planned: Planned) -> CheckResult {
        while let Err(error) = self.call(planned).await {
            self.check_passing(planned, &error)?;
            let sim = &self.episode.sim;
            sim.sleep(transaction_time(sim) / 2).await;
        }
        Ok(())
    }

    fn check_passing(&self, planned: Planned, error: &Error) -> CheckResult {
        match error {
            // `call!` checks its cause. All other calls retry.
            Error::WriteConflict(_) if planned.kind == Kind::Commit => Ok(()),
            Error::TooManyRequests { .. } if self.episode.max_in_flight.is_some() => Ok(()),
            _ => {
                let detail = format!("{planned:?}: {error}");
                Err(Violation::new("failed on a healthy cluster", detail))
            }
        }
    }

    async fn call(&self, planned: Planned) -> Result<()> {
        let (caller, client) = self.episode.with_timeout(planned.timeout);
        let (key, index) = (&self.episode.key(planned.key), self.writes().len());
        self.writes().push(Write {
            key: key.clone(),
            replaces: None,
            is_committed: None,
        });
        let replace = |old| {
            self.writes()[index].replaces = Some(old);
            value(index)
        };
        let body = async |txn: Transaction| {
            let old = match txn.mode() {
                Mode::Pessimistic => txn.get_for_update(key).await?,
                _ => txn.get(key).await?,
            };
            txn.put(key, replace(old)).await?;
            txn.flush().await
        };
        let result = match planned.kind {
            Kind::Get => return call!(caller, client.get(key)).await.map(drop),
            Kind::Put => call!(caller, client.put(key, value(index))).await.map(drop),
            Kind::Update => {
                let change = |old| Update::put(replace(old));
                call!(caller, client.update(key, change)).await.map(drop)
            }
            Kind::Commit => {
                let txn = call!(caller, client.begin()).await?;
                body(txn.clone()).await?;
                call!(caller, txn.commit()).await.map(drop)
            }
            Kind::Transact(mode) => {
                let options = match mode {
                    Mode::Pessimistic => TransactionOptions::pessimistic(),
                    Mode::Pipelined => TransactionOptions::pipelined(),
                    _ => TransactionOptions::optimistic(),
                };
                call!(caller, client.transact_with(options, body)).await
            }
        };
        if !matches!(result, Err(Error::Undetermined(_))) {
            self.writes()[index].is_committed = Some(result.is_ok());
        }
        result
    }

    fn writes(&self) -> MutexGuard<'_, Vec<Write>> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
