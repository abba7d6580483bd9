//! A barrier is renewed while its owner lives, beside calls that set barriers and are not polled.
//! A barrier that such a call returns later must be in PD, too.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tikv_core::Timestamp;

use super::episode::{Episode, KEYS};
use super::unpolled::{JudgedCall, UnpolledCalls};
use crate::check::{CheckResult, Violation};
use crate::workload::calls::call;

const NAME: &str = "reader";

/// The state that the calls share.
#[derive(Clone)]
struct Calls {
    episode: Episode,
    /// Whether the barriers are those of feeds.
    are_of_feeds: bool,
    ttl: Duration,
    /// The latest timestamp of any barrier.
    latest: Timestamp,
    /// The barriers or feeds that calls have returned.
    owners: Arc<Mutex<Vec<Box<dyn Send>>>>,
}

pub(super) async fn run(episode: Episode) -> CheckResult {
    let (sim, rng) = (&episode.sim.clone(), &mut episode.rng());
    let first = episode.client.current_timestamp().await?;
    let later = episode.client.current_timestamp().await?;
    let are_of_feeds = rng.below(3) == 0;
    let calls = Calls {
        episode,
        are_of_feeds,
        ttl: Duration::from_secs(rng.log_uniform(3..=20)),
        // A feed moves its barrier without a second one, so all feeds have the same start.
        latest: if are_of_feeds { first } else { later },
        owners: Arc::default(),
    };
    calls.set(NAME, first).await?;

    let names = (0..rng.range(1..=3)).map(|_| [NAME, NAME, "other"][rng.index(3)]);
    let moves = names.map(|name| calls.set(name, calls.latest)).collect();
    let unpolled = UnpolledCalls::start(sim, rng, moves).await;
    if rng.below(3) == 0 {
        let again = calls.set(NAME, first);
        unpolled.beside("a barrier".to_owned(), again).await?;
    }
    // "Until a move has succeeded, PD has a second barrier at the old timestamp."
    let has_moved = calls.owner_count() > 1;
    calls
        .stays(if has_moved { calls.latest } else { first })
        .await?;
    unpolled.end(rng).await?;
    calls.stays(calls.latest).await
}

impl Calls {
    fn set(&self, name: &'static str, at: Timestamp) -> JudgedCall {
        let calls = self.clone();
        Box::pin(async move {
            let (caller, client) = calls.episode.with_timeout(None);
            let owner: Box<dyn Send> = if calls.are_of_feeds {
                let watch = client.watch(calls.episode.range(0, KEYS));
                let watch = watch.after(at).barrier(name, calls.ttl);
                Box::new(call!(caller, watch.into_future()).await?)
            } else {
                let gc = client.gc();
                Box::new(call!(caller, gc.barrier(name, at, calls.ttl)).await?)
            };
            let owners = calls.owners.lock();
            owners.unwrap_or_else(PoisonError::into_inner).push(owner);
            calls.check(name, calls.latest, "a new barrier does not hold")
        })
    }

    fn owner_count(&self) -> usize {
        let owners = self.owners.lock();
        owners.unwrap_or_else(PoisonError::into_inner).len()
    }

    /// "The barrier is renewed in the background."
    async fn stays(&self, at: Timestamp) -> CheckResult {
        for _ in 0..8 {
            self.episode.sim.sleep(self.ttl / 4).await;
            self.check(NAME, at, "a barrier was not renewed")?;
        }
        Ok(())
    }

    /// Checks that PD has a barrier that protects `at`, with this name or that of its move.
    fn check(&self, name: &str, at: Timestamp, rule: &'static str) -> CheckResult {
        let (stored, now_ms) = self.episode.sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd();
            (pd.service_safe_points(), pd.tso_upper_bound(now_ms) >> 18)
        });
        let now_secs = (now_ms / 1_000) as i64;
        let holds = |(id, ts, until_secs): &(String, u64, i64)| {
            id.starts_with(name) && *ts <= at.as_u64() && *until_secs >= now_secs
        };
        if stored.iter().any(holds) {
            return Ok(());
        }
        let detail = format!("{name:?} must protect {at}; at {now_secs} s, PD has {stored:?}");
        Err(Violation::new(rule, detail))
    }
}
