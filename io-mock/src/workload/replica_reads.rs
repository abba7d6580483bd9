//! Clients that read in every way that a snapshot has, now and in the past, from leaders, followers
//! and learners, while others move values between keys.
//!
//! Stores have labels, and regions advance the safe timestamps up to which replicas serve stale
//! reads.
//!
//! A request that is lost on an open connection, or whose store has no quorum, waits for
//! `requests.timeout`. So such connections are reset when the faults end, before the workload
//! demands progress. A stale read on an unknown leader is excused only if its region later gets a
//! commit at or below its timestamp.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{
    Error, Isolation, Key, KeyRange, KvPair, ReplicaRead, Result, Scan, Snapshot, Timestamp,
    TransactionClient, Value, codec,
};

use super::calls::{Caller, call, set, start};
use super::errors::Given;
use super::recorded_client::{RecordedClient, read_latest};
use super::{resolve_all_locks, under_faults, write_first};
use crate::check::{CheckResult, Violation, constant_total};
use crate::history::{Query, TxnId};
use crate::sim::{Sim, SimRng};

const KEYS: u64 = 40;
/// The value of every other key at the start.
const AMOUNT: u64 = 100;
/// The age of snapshots of the past.
const AGE_MS: RangeInclusive<u64> = 1..=4_000;
/// The timeout of most reads.
const TIMEOUT_MS: RangeInclusive<u64> = 10..=10_000;
/// How often regions advance their safe timestamps.
const SAFE_TS_INTERVAL_MS: RangeInclusive<u64> = 20..=1_000;
/// A client has to succeed within this time and the TTL of a lock, once faults have ended.
const PROGRESS: Duration = Duration::from_secs(10);
const REPLICAS: [ReplicaRead; 5] = [
    ReplicaRead::Leader,
    ReplicaRead::Follower,
    ReplicaRead::Mixed,
    ReplicaRead::Learner,
    ReplicaRead::PreferLeader,
];
const THRESHOLD_MS: RangeInclusive<u64> = 1..=1_000;
const ATTEMPT_TIMEOUT_MS: RangeInclusive<u64> = 1..=2_000;
const ZONE: &str = "zone";
const ZONES: [&str; 3] = ["a", "b", "c"];

fn key(number: u64) -> Key {
    Key::from(format!("moved/{number:02}"))
}

fn everything() -> KeyRange {
    KeyRange::prefix("moved/")
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS)
        .map(|number| codec::encode(&key(number)))
        .collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("replica reads");
    let clients = sim.limit_clients(rng.range(2..=6) as u32);
    let calls = sim.limit_operations(rng.log_uniform(8..=40));
    label_stores(&sim);
    sim.reset_stalled_links_after_faults();
    let interval = Duration::from_millis(rng.log_uniform(SAFE_TS_INTERVAL_MS));
    sim.spawn(advance_safe_ts(sim.clone(), interval));
    let every_other = (0..KEYS).step_by(2);
    write_first(
        &sim,
        every_other.map(|number| (key(number), AMOUNT.to_string().into())),
    )
    .await?;
    // From now on every snapshot contains them.
    sim.sleep(Duration::from_millis(*AGE_MS.end() + 1)).await;

    under_faults(&sim, clients, |number| {
        client(RecordedClient::new(&sim, number), number % 3 == 1, calls)
    })
    .await?;

    let mut auditor = RecordedClient::without_timeout(&sim, clients + 1);
    resolve_all_locks(&sim, &mut auditor, &everything()).await?;
    remove_excused_reads(&sim);
    let check = sim.check();
    check.protocol_checks()?;
    check.transactions()?;
    check.constant_total(&everything(), KEYS / 2 * AMOUNT)?;
    // Real servers can't be stopped from here, and late effects of faults may invalidate regions.
    if sim.is_fault_free() && !sim.has_real_drivers() {
        let client = auditor.connected().await.1.with_timeout(PROGRESS);
        let read = read_without_pd(&sim, &client, rng).await;
        read.map_err(|error| Violation::new("stale read needs PD", error.to_string()))?;
    }
    Ok(())
}

/// Makes stale reads while PD has no leader, at timestamps that it had granted.
async fn read_without_pd(sim: &Sim, client: &TransactionClient, rng: &mut SimRng) -> Result<()> {
    let began = sim.now();
    client.snapshot().await?.scan(everything()).count().await?;
    let _outage = sim.cluster().stop_pd();
    for _ in 0..3 {
        sim.sleep(Duration::from_millis(rng.range(AGE_MS))).await;
        let age = sim.now().since(began) + Duration::from_millis(rng.range(AGE_MS));
        let snapshot = client.stale_snapshot(age).await?;
        snapshot.get(key(rng.below(KEYS))).await?;
    }
    Ok(())
}

/// Removes the reads from the history that a leader may have got wrong while the client took it for
/// a follower.
fn remove_excused_reads(sim: &Sim) {
    let excused = sim.stale_reads_overtaken();
    for transaction in &mut sim.history().lock().transactions {
        // Stale snapshots have no start timestamp.
        if transaction.start_ts.is_zero() {
            let reads = &mut transaction.reads;
            reads.retain(|read| !excused.contains(&read.ts.as_u64()));
        }
    }
}

fn label_stores(sim: &Sim) {
    sim.with_cluster(|cluster, _| {
        let stores: Vec<_> = cluster.store_ids().collect();
        for (store, zone) in stores.into_iter().zip(ZONES.into_iter().cycle()) {
            cluster.label_store(store, ZONE, zone);
        }
    });
}

/// Advances the safe timestamps of all regions until the end of the run.
async fn advance_safe_ts(sim: Sim, interval: Duration) {
    loop {
        sim.with_cluster(|cluster, now_ms| {
            let regions: Vec<_> = cluster.regions().ids().collect();
            for region in regions {
                cluster.advance_safe_ts(now_ms, region);
            }
        });
        sim.sleep(interval).await;
    }
}

async fn client(mut client: RecordedClient, writes: bool, calls: u64) -> CheckResult {
    for _ in 0..calls {
        client
            .run_or_crash(async |client: &mut RecordedClient| {
                // A call may fail; the next one tries something else.
                let _ = match writes {
                    true => move_value(client).await,
                    false => read(client).await,
                };
            })
            .await;
        client.think().await;
    }
    let sim = client.sim().clone();
    sim.faults_ended().await;
    // A transaction that has lost its client may be in the way as long as its locks live.
    let limit = PROGRESS + sim.config().managed_lock_ttl;
    let progress = client.must_succeed_after_faults(|client| match writes {
        true => Box::pin(move_value(client)),
        false => Box::pin(read(client)),
    });
    sim.within(limit, progress).await.unwrap_or_else(|| {
        let detail = format!("a client has done nothing for {limit:?}");
        Err(Violation::new("no progress after faults ended", detail))
    })
}

/// Moves a value, or a part of it, to another key.
async fn move_value(client: &mut RecordedClient) -> Result<()> {
    let from = client.rng.below(KEYS);
    let to = (from + client.rng.range(1..=KEYS - 1)) % KEYS;
    let replicas = REPLICAS[from as usize % REPLICAS.len()];
    let (async_commit, one_pc) = (to & 1 == 0, to & 2 == 0);
    let (from, to) = (key(from), key(to));
    let all = client.rng.bool();
    let txn = client.begin().await?;
    txn.inner().set_replica_read(replicas);
    let found = txn.batch_get(&[from.clone(), to.clone()]).await?;
    let amount = |value: &Option<Value>| value.as_ref().and_then(constant_total::number);
    let (held, present) = (
        amount(&found[0]).unwrap_or(0),
        amount(&found[1]).unwrap_or(0),
    );
    let moved = match held {
        0 => return txn.rollback().await,
        held if all => held,
        held => client.rng.range(1..=held),
    };
    match held - moved {
        0 => txn.delete(&from).await?,
        rest => txn.put(&from, rest.to_string().into()).await?,
    }
    txn.put(&to, (present + moved).to_string().into()).await?;
    txn.inner().set_async_commit(async_commit)?;
    txn.inner().set_one_pc(one_pc)?;
    txn.commit().await
}

/// Takes a snapshot, of now or of the past, and reads it several times, each time in another way.
async fn read(client: &mut RecordedClient) -> Result<()> {
    let (sim, number) = (client.sim().clone(), client.number());
    let (driver, source) = client.connected().await;
    // With a source, each read says whether the client takes the replica for the leader.
    let source = source.with_request_source("reader");
    let rng = &mut client.rng;
    let millis = rng.log_uniform(TIMEOUT_MS);
    let is_limited = rng.below(4) > 0 && sim.faults_active();
    let timeout = is_limited.then_some(Duration::from_millis(millis));
    let source = timeout.map_or(source.clone(), |timeout| source.with_timeout(timeout));
    // Some of the reads with a timeout give up where they would back off.
    let has_retries = !is_limited || !millis.is_multiple_of(4);
    let source = source.with_retries(has_retries);
    let caller = Caller::new(&sim, &driver, timeout).with_retries(has_retries);
    let (is_stale, age) = (rng.bool(), Duration::from_millis(rng.log_uniform(AGE_MS)));

    let id = sim.history().lock().begin(number, sim.now());
    let snapshot = match is_stale {
        true => call!(caller, source.stale_snapshot(age)).await?,
        false => call!(caller, source.snapshot()).await?,
    };
    if !is_stale {
        // It must be as new as the start timestamp of a transaction.
        sim.history().lock().began(id, snapshot.timestamp());
    }
    for _ in 0..rng.range(1..=4) {
        let way = Way::draw(rng, is_stale);
        let keys = rng.log_uniform(1..=12);
        let keys: Vec<Key> = (0..keys).map(|_| key(rng.below(KEYS))).collect();
        let recorded = RecordedSnapshot {
            sim: &sim,
            caller: &caller,
            id,
            snapshot: way.apply(&snapshot),
        };
        let kind = rng.below(10);
        let call = async {
            match kind {
                0 if !is_stale => {
                    let latest = way.apply(&source.snapshot_at(Timestamp::MAX));
                    read_latest(&sim, &caller, number, &latest, &keys[0]).await
                }
                // Only leaders can check, so this goes with no other option.
                1 if !is_stale => {
                    let snapshot = snapshot.with_isolation(Isolation::ReadCommittedCheck);
                    RecordedSnapshot {
                        snapshot,
                        caller: &caller.given(Given::CheckedReads),
                        ..recorded
                    }
                    .batch_get(keys)
                    .await
                }
                2 => recorded.read_committed(keys).await,
                3 if !is_stale => recorded.read_moved(&source, way.replicas, keys).await,
                3..=5 => recorded.get(&keys[0]).await,
                6 | 7 => recorded.batch_get(keys).await,
                _ => recorded.scan(rng, kind == 9).await,
            }
        };
        sim.maybe_cancel(call).await.transpose()?;
    }
    Ok(())
}

/// Reads all of a scan, by single rows and by pages at random, with pauses.
async fn take_rows_and_pages(
    sim: &Sim,
    caller: &Caller,
    mut scan: Scan,
    rng: &mut SimRng,
) -> Result<Vec<KvPair>> {
    let mut rows = Vec::new();
    loop {
        let taken = rows.len();
        match rng.bool() {
            true => rows.extend(call!(caller, scan.try_next()).await?),
            false => rows.extend(call!(caller, scan.next_page()).await?.into_iter().flatten()),
        }
        if rows.len() == taken {
            return Ok(rows);
        }
        // A prefetch goes on meanwhile.
        if rng.below(8) == 0 {
            sim.sleep(Duration::from_millis(rng.log_uniform(1..=500)))
                .await;
        }
    }
}

/// Which replicas are read, and how long the client waits for them.
struct Way {
    /// `None` for stale reads, which may go to any.
    replicas: Option<ReplicaRead>,
    zone: Option<&'static str>,
    busy_threshold: Duration,
    attempt_timeout: Option<Duration>,
}

impl Way {
    fn draw(rng: &mut SimRng, is_stale: bool) -> Self {
        let replicas = REPLICAS[rng.index(REPLICAS.len())];
        let threshold = Duration::from_millis(rng.log_uniform(THRESHOLD_MS));
        let timeout = Duration::from_millis(rng.log_uniform(ATTEMPT_TIMEOUT_MS));
        let zone = ZONES[rng.index(ZONES.len())];
        let mut way = Way {
            replicas: (!is_stale).then_some(replicas),
            zone: rng.bool().then_some(zone),
            busy_threshold: if rng.bool() {
                threshold
            } else {
                Duration::ZERO
            },
            attempt_timeout: rng.bool().then_some(timeout),
        };
        let only_leaders = way.replicas == Some(ReplicaRead::Leader)
            && way.busy_threshold.is_zero()
            && way.attempt_timeout.is_none();
        if only_leaders {
            // There is no choice, so labels are refused.
            way.zone = None;
        }
        way
    }

    fn apply(&self, snapshot: &Snapshot) -> Snapshot {
        let mut snapshot = snapshot.with_busy_threshold(self.busy_threshold);
        if let Some(replicas) = self.replicas {
            snapshot = snapshot.with_replica_read(replicas);
        }
        if let Some(zone) = self.zone {
            snapshot = snapshot.with_labels([(ZONE, zone)]);
        }
        if let Some(timeout) = self.attempt_timeout {
            snapshot = snapshot.with_attempt_timeout(timeout);
        }
        snapshot
    }
}

/// A snapshot whose reads are recorded.
struct RecordedSnapshot<'a> {
    sim: &'a Sim,
    caller: &'a Caller,
    id: TxnId,
    snapshot: Snapshot,
}

impl RecordedSnapshot<'_> {
    fn saw(&self, ts: Timestamp, query: Query, rows: Vec<(Key, Value)>) {
        let mut history = self.sim.history().lock();
        history.read_at(self.id, ts, query, rows);
    }

    async fn get(&self, key: &Key) -> Result<()> {
        let snapshot = &self.snapshot;
        let value = call!(self.caller, snapshot.get(key.clone())).await?;
        let row = value.map(|value| (key.clone(), value.into()));
        let query = Query::Keys(vec![key.clone()]);
        self.saw(self.snapshot.timestamp(), query, row.into_iter().collect());
        Ok(())
    }

    async fn batch_get(&self, keys: Vec<Key>) -> Result<()> {
        let snapshot = &self.snapshot;
        let values = call!(self.caller, snapshot.batch_get(keys.clone())).await?;
        let row = |(key, value): (&Key, Option<Bytes>)| Some((key.clone(), value?.into()));
        let rows = keys.iter().zip(values).filter_map(row).collect();
        self.saw(self.snapshot.timestamp(), Query::Keys(keys), rows);
        Ok(())
    }

    async fn scan(&self, rng: &mut SimRng, is_streamed: bool) -> Result<()> {
        let (one, other) = (rng.below(KEYS), rng.below(KEYS));
        let range = match rng.bool() {
            true => everything(),
            false => KeyRange::from(key(one.min(other))..=key(one.max(other))),
        };
        let limit = match rng.bool() {
            true => usize::MAX,
            false => rng.log_uniform(1..=KEYS) as usize,
        };
        let reverse = rng.bool();
        let snapshot = &self.snapshot;
        let scan = start!(self.sim, snapshot.scan(range.clone()).limit(limit));
        let scan = scan.page_size(rng.log_uniform(1..=KEYS) as u32);
        let scan = set!(self.sim, scan.prefetch(rng.index(3)));
        let scan = if reverse { scan.reverse() } else { scan };
        let rows = match is_streamed {
            true => take_rows_and_pages(self.sim, self.caller, scan, rng).await?,
            false => call!(self.caller, scan.into_vec()).await?,
        };
        let rows = rows.into_iter().map(KvPair::into_parts);
        let rows = rows.map(|(key, value)| (key, value.into())).collect();
        let query = Query::Range {
            range,
            limit,
            reverse,
        };
        self.saw(self.snapshot.timestamp(), query, rows);
        Ok(())
    }

    /// Reads in a transaction whose read timestamp has moved to the present.
    async fn read_moved(
        &self,
        client: &TransactionClient,
        replicas: Option<ReplicaRead>,
        keys: Vec<Key>,
    ) -> Result<()> {
        let txn = call!(self.caller, client.begin()).await?;
        txn.set_replica_read(replicas.unwrap_or_default());
        // It fills the cache with values that the move must discard.
        call!(self.caller, txn.batch_get(keys.clone())).await?;
        let now = call!(self.caller, client.current_timestamp()).await?;
        txn.set_read_timestamp(now)?;
        let values = call!(self.caller, txn.batch_get(keys.clone())).await?;
        let row = |(key, value): (&Key, Option<Bytes>)| Some((key.clone(), value?.into()));
        let rows = keys.iter().zip(values).filter_map(row).collect();
        self.saw(now, Query::Keys(keys), rows);
        Ok(())
    }

    /// Reads what is committed, past all locks. A value must be what the key held when it was
    /// committed.
    async fn read_committed(&self, keys: Vec<Key>) -> Result<()> {
        let snapshot = self.snapshot.with_isolation(Isolation::ReadCommitted);
        let found = call!(self.caller, snapshot.batch_get_with_commit_ts(keys.clone()));
        let found = match found.await {
            Err(Error::Unsupported(_)) => return Ok(()),
            found => found?,
        };
        for (key, found) in keys.into_iter().zip(found) {
            if let Some((value, commit_ts)) = found {
                let row = (key.clone(), value.into());
                self.saw(commit_ts, Query::Keys(vec![key]), vec![row]);
            }
        }
        Ok(())
    }
}
