//! A copy that follows a change feed, while all kinds of transactions write. Stores may be killed
//! and paused, and leaders moved, while this runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, try_join3};
use tikv::feed::{ChangeBatch, ChangeFeed};
use tikv::{Key, KeyRange, Result, Timestamp, TransactionClient, TransactionOptions, Value};
use tokio::time::{Instant, interval, timeout};

use crate::recovery::StopAfter;
use crate::{MINUTE, Prefix, Target, all_modes, variable};

const KEYS: u64 = 500;
const SECOND: Duration = Duration::from_secs(1);

struct Run {
    client: TransactionClient,
    prefix: Prefix,
    end: Instant,
    draws: AtomicU64,
    /// The commit and start timestamps of the transactions that were reported as committed.
    committed: Mutex<BTreeSet<(Timestamp, Timestamp)>>,
}

impl Run {
    fn draw(&self, below: u64) -> u64 {
        let number = self.draws.fetch_add(1, Ordering::Relaxed);
        let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        ((mixed ^ (mixed >> 29)).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 32) % below
    }

    fn key(&self) -> String {
        self.prefix.key(&format!("{:03}", self.draw(KEYS)))
    }

    async fn write_once(&self, options: TransactionOptions, is_pipelined: bool) -> Result<()> {
        let mut client = self.client.with_timeout(MINUTE / 6);
        if self.draw(100) == 0 {
            // It leaves its locks behind.
            client = client.with_interceptor(StopAfter((1 + self.draw(4) as isize).into()));
        }
        let txn = client.begin_with(options).await?;
        let keys: Vec<String> = (0..=self.draw(3)).map(|_| self.key()).collect();
        for _ in 0..=u64::from(is_pipelined) {
            for key in &keys {
                let unique = self.draw(u32::MAX.into()).to_string();
                match self.draw(6) {
                    0 => txn.delete(key).await?,
                    1 if !is_pipelined => txn.put(key, "").await?,
                    2 => txn.put(key, unique.repeat(100)).await?,
                    _ => txn.put(key, unique).await?,
                }
            }
            if is_pipelined {
                txn.flush().await?;
            }
        }
        if self.draw(10) == 0 {
            return txn.rollback().await;
        }
        let start_ts = txn.start_timestamp();
        let commit_ts = txn.commit().await?.commit_ts.expect("it has written");
        self.committed.lock().unwrap().insert((commit_ts, start_ts));
        Ok(())
    }

    async fn write(&self) -> Result<()> {
        let modes = all_modes(&self.client).await?;
        let writer = async |(index, options): (usize, TransactionOptions)| {
            let mut pace = interval(SECOND / 20);
            pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            while pace.tick().await < self.end {
                // The feed and the snapshots must agree, whatever the outcome.
                let _ = self.write_once(options.clone(), index == 4).await;
            }
        };
        join_all(modes.into_iter().enumerate().map(writer)).await;
        Ok(())
    }

    async fn split(&self, every: Duration) -> Result<()> {
        let mut pace = interval(every);
        while pace.tick().await + every < self.end {
            let split = self.client.regions().split_at([self.key()]).await;
            assert!(
                split.as_ref().err().is_none_or(tikv::Error::is_temporary),
                "{split:?}"
            );
        }
        Ok(())
    }

    async fn watch(&self, after: Timestamp) -> Result<ChangeFeed> {
        loop {
            // Every other feed has room for few changes.
            let max_bytes = [100 << 10, 100 << 20][self.draw(2) as usize];
            let watch = self.client.watch(self.prefix.range()).after(after);
            let watch = watch.old_values().max_bytes(max_bytes);
            match watch.barrier("real feed", MINUTE).await {
                Err(error) if error.is_temporary() => println!("watch: {error}"),
                feed => return feed,
            }
        }
    }

    /// Follows the feed until it has passed all commits, and restarts it from its checkpoint.
    async fn follow(&self, start: Timestamp, restart_every: Duration) -> Result<()> {
        let (mut copy, mut feed) = (Copy::default(), self.watch(start).await?);
        let (mut restarted_at, mut restarts) = (Instant::now(), 0);
        let mut last: Option<Timestamp> = None;
        while last.is_none_or(|last| feed.checkpoint() < last) {
            let previous = feed.checkpoint();
            let next = timeout(5 * MINUTE, feed.try_next()).await;
            match next.expect("the feed advances or fails") {
                Ok(batch) => copy.apply(previous, batch.expect("the client is open")),
                Err(error) if error.is_temporary() => println!("feed: {error}"),
                Err(error) => return Err(error),
            }
            copy.compare(self, feed.checkpoint()).await?;
            if restarted_at.elapsed() > restart_every {
                feed = self.watch(feed.checkpoint()).await?;
                (restarted_at, restarts) = (Instant::now(), restarts + 1);
            }
            if last.is_none() && Instant::now() > self.end {
                last = self.client.current_timestamp().await.ok();
            }
        }
        let committed = self.committed.lock().unwrap();
        let due = committed.iter().filter(|it| it.0 <= feed.checkpoint());
        let lost: Vec<_> = due.filter(|it| !copy.transactions.contains(it)).collect();
        assert_eq!(lost, [&(start, start); 0]);
        let (changes, transactions) = (copy.changes, copy.transactions.len());
        assert!(changes > 0 && copy.compared > 0);
        println!(
            "{changes} changes of {transactions} transactions; {} snapshots compared; {restarts} restarts",
            copy.compared
        );
        Ok(())
    }
}

#[derive(Default)]
struct Copy {
    rows: BTreeMap<Key, Value>,
    transactions: BTreeSet<(Timestamp, Timestamp)>,
    changes: usize,
    compared: usize,
    compared_at: Option<Instant>,
}

impl Copy {
    fn apply(&mut self, previous: Timestamp, batch: ChangeBatch) {
        assert!(previous < batch.checkpoint);
        let order = |it: &tikv::feed::Change| (it.commit_ts, it.start_ts, it.key.clone());
        assert!(batch.changes.is_sorted_by(|a, b| order(a) < order(b)));
        for change in batch.changes {
            assert!(previous < change.commit_ts && change.commit_ts <= batch.checkpoint);
            let old = match change.value.clone() {
                Some(value) => self.rows.insert(change.key.clone(), value),
                None => self.rows.remove(&change.key),
            };
            // So no change between two snapshots is missing, either.
            assert_eq!(
                change.old_value,
                old.filter(|it| !it.is_empty()),
                "{change:?}"
            );
            self.transactions
                .insert((change.commit_ts, change.start_ts));
            self.changes += 1;
        }
    }

    async fn compare(&mut self, run: &Run, at: Timestamp) -> Result<()> {
        if self.compared_at.is_some_and(|at| at.elapsed() < SECOND) {
            return Ok(());
        }
        let snapshot = run.client.with_timeout(MINUTE / 6).snapshot_at(at);
        match snapshot.scan(run.prefix.range()).into_vec().await {
            Err(error) if error.is_temporary() => {}
            rows => {
                let rows = rows?.into_iter().map(|row| row.into_parts());
                let rows: BTreeMap<Key, Value> = rows.map(|(k, v)| (k, v.into())).collect();
                assert_eq!(self.rows, rows, "at {at}");
                self.compared += 1;
            }
        }
        self.compared_at = Some(Instant::now());
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_from_the_feed_equals_a_snapshot() -> Result<()> {
    let seconds = variable("FEED_SECONDS").map(|it| it.parse().expect("FEED_SECONDS is a number"));
    let time = Duration::from_secs(seconds.unwrap_or(1));
    // A raw write of another user could crash a store while the feed runs.
    let mut target = Target::disposable().await;
    target.config.txn.lock_ttl = SECOND;
    let client = target.client().await?;
    let start = client.current_timestamp().await?;
    // Not under `real/`: keys that begin with `r` can't be watched. No other test writes to its
    // regions.
    let prefix = Prefix(format!("feed/{start}/"));
    let range: KeyRange = prefix.range();
    let bounds = [range.start().clone(), range.wire_end()];
    client.regions().split_at(bounds).await?;
    let run = Run {
        client,
        prefix,
        end: Instant::now() + time,
        draws: AtomicU64::new(start.as_u64()),
        committed: Mutex::default(),
    };
    let every = (time / 4).min(20 * SECOND);
    try_join3(run.write(), run.split(every), run.follow(start, 2 * every)).await?;
    Ok(())
}
