//! Calls of `transact` whose keys depend on their reads: a pointer names the key to write. Another
//! client moves the pointer, and locks keys for long.
//!
//! A call may wait for a lock, or fail because of it, only if a run of its closure on the current
//! data would send a write of that key.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select, try_join_all};
use tikv_core::driver::Instant;
use tikv_core::{
    Error, Key, ProtocolConfig, Result, Timestamp, Transaction, TransactionClient,
    TransactionOptions,
};

use super::episode::{Episode, KEYS};
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};
use crate::workload::calls::call;
use crate::workload::progress::transaction_time;

/// The number of the key that closures write and their `write_filter` removes.
const FILTERED: u64 = 0;
const ROUNDS: u64 = 6;
const CALLS_MAX: u64 = 3;
/// "Each attempt blocks others for at most twice the call's longest attempt plus half a second."
const HOLD_MIN: Duration = Duration::from_millis(500);
/// The time for which TiKV lets a lock request wait. Only then does the call see the lock.
const LOCK_REQUEST_WAIT: Duration = Duration::from_secs(1);
/// The longest backoff after a call has met a lock.
const LOCK_BACKOFF_MAX: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The key that the other client locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// The one that the pointer named before it has moved it.
    Former,
    /// The one that the pointer names. It is released after this time.
    Current(Duration),
    /// The one that is never sent. It also moves the pointer.
    Filtered,
}

#[derive(Debug)]
struct Round {
    pointer: Key,
    filtered: Option<Key>,
    held: Held,
    calls: u64,
    /// The time that a closure works between its read and its writes.
    work: Duration,
    timeout: Option<Duration>,
}

/// A commit must send both of its keys at once. Otherwise it waits for the lock on its first key, as
/// any commit does, and can't know that the pointer has moved.
pub(super) fn configure(config: &mut ProtocolConfig) {
    config.txn.commit_concurrency = config.txn.commit_concurrency.max(2);
}

pub(super) async fn run(episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim, &mut episode.rng());
    let other = sim.client_on(&sim.driver()).await?;
    // Locks are taken in the order of their keys, so the pointer is before or after the others.
    let pointer = episode.key([1, KEYS - 1, KEYS - 1][rng.index(3)]);
    for number in 2..2 + ROUNDS {
        let (current, next) = (episode.key(number), episode.key(number + 1));
        other.put(&pointer, current.to_vec()).await?;
        let round = Round::draw(&episode, pointer.clone(), rng);
        sim.log(|| format!("{round:?}"));
        let holder = other.begin_pessimistic().await?;
        let holder_ts = holder.start_timestamp();
        let calls = (0..round.calls).map(|_| round.call(&episode, holder_ts));
        let calls = try_join_all(calls);
        {
            let interference = round.interfere(sim, (&other, &holder), [current, next], rng);
            match select(pin!(calls), pin!(interference)).await {
                Either::Left((ended, _)) => _ = ended?,
                Either::Right((interfered, calls)) => {
                    interfered?;
                    calls.await?;
                }
            }
        }
        // It has ended already if it held the current key.
        let _ = holder.rollback().await;
    }
    Ok(())
}

impl Round {
    fn draw(episode: &Episode, pointer: Key, rng: &mut SimRng) -> Self {
        let held = match rng.below(6) {
            0 => Held::Current(Duration::from_millis(rng.log_uniform(100..=20_000))),
            1 => Held::Filtered,
            _ => Held::Former,
        };
        let mut round = Round {
            pointer,
            filtered: (held == Held::Filtered).then(|| episode.key(FILTERED)),
            held,
            calls: rng.range(1..=CALLS_MAX),
            work: Duration::from_millis(rng.log_uniform(1..=1_200)),
            timeout: None,
        };
        // A call whose keys are free must not be near its timeout.
        round.timeout = rng.bool().then_some(round.limit(&episode.sim) * 2);
        round
    }

    /// The other client's part, which begins while the first closures run.
    async fn interfere(
        &self,
        sim: &Sim,
        (other, holder): (&TransactionClient, &Transaction),
        [current, next]: [Key; 2],
        rng: &mut SimRng,
    ) -> Result<()> {
        sim.sleep(rng.duration(Duration::ZERO..=self.work)).await;
        if let Held::Current(time) = self.held {
            holder.lock_keys([current]).await?;
            sim.sleep(time).await;
            return holder.clone().rollback().await;
        }
        other.put(&self.pointer, next.to_vec()).await?;
        let latest = self.work + transaction_time(sim);
        sim.sleep(rng.duration(Duration::ZERO..=latest)).await;
        let key = self.filtered.clone().unwrap_or(current);
        holder.lock_keys([key]).await.map(drop)
    }

    /// Makes a call, and checks its waits and its error.
    async fn call(&self, episode: &Episode, holder: Timestamp) -> CheckResult {
        let sim = &episode.sim;
        let (caller, client) = episode.with_timeout(self.timeout);
        let mut options = TransactionOptions::optimistic();
        if let Some(filtered) = self.filtered.clone() {
            options = options.write_filter(move |key, _, _| *key != filtered);
        }
        let body = async |txn: Transaction| {
            let target = txn.get_for_update(&self.pointer).await?;
            sim.sleep(self.work).await;
            if let Some(filtered) = &self.filtered {
                txn.put(filtered, "never sent").await?;
            }
            txn.put(target.unwrap_or_default(), "row").await
        };
        let mut call = pin!(call!(caller, client.transact_with(options, body)));
        let (began, mut blocked_at) = (sim.now(), None::<Instant>);
        let result = loop {
            if let Some(result) = sim.within(CHECK_INTERVAL, &mut call).await {
                break result;
            }
            if sim.held_locks().contains(&(self.target(sim), holder)) {
                blocked_at = Some(sim.now());
            }
            let free_at = blocked_at.map_or(began, |at| at + LOCK_BACKOFF_MAX);
            let limit = self.limit(sim);
            if sim.now() > free_at + limit {
                let detail = format!("its keys have been free for {limit:?}: {self:?}");
                return Err(Violation::new(
                    "waited for a key that is not needed",
                    detail,
                ));
            }
        };
        match result {
            Ok(()) => Ok(()),
            // The loop has checked the wait.
            Err(Error::DeadlineExceeded(_)) if blocked_at.is_some() => Ok(()),
            // The holder has left so late that the commit was in flight at the timeout.
            Err(Error::Undetermined(commit))
                if blocked_at.is_some() && matches!(commit.cause, Error::DeadlineExceeded(_)) =>
            {
                Ok(())
            }
            Err(Error::TooManyRequests { .. }) if episode.max_in_flight.is_some() => Ok(()),
            Err(error) => {
                let detail = format!("{error}: {self:?}");
                Err(Violation::new("failed on a healthy cluster", detail))
            }
        }
    }

    /// The key that a closure would write now.
    fn target(&self, sim: &Sim) -> Key {
        let value = sim.cluster().get(self.pointer.clone());
        value.map_or(Key::EMPTY, |it| it.to_vec().into())
    }

    /// The time in which a call ends if its keys are free. Each call of the round may lose an
    /// attempt, wait for its former keys for one hold and one request, and then commit.
    fn limit(&self, sim: &Sim) -> Duration {
        let attempt = self.work + transaction_time(sim) * 2;
        let hold = attempt * 2 + HOLD_MIN;
        (attempt * 3 + hold + LOCK_REQUEST_WAIT) * self.calls as u32
    }
}
