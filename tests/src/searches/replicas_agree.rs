//! Every read of a version returns the same, whatever goes wrong in the cluster and whichever replica
//! answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{ReplicaRead, Result, Snapshot, Timestamp, TransactionClient, codec};
use tikv_mock::sim::{Fault, Faults, Sim, SimRng, Simulation};

/// In several regions, if there are.
const KEYS: [&str; 4] = ["a", "g", "n", "t"];

pub(super) fn all_reads_of_a_version_agree_on_all_replicas_under_faults() {
    all_reads_agree(15);
}

fn all_reads_agree(seeds: u64) {
    for reads in compare_reads(seeds) {
        assert!(reads > seeds as usize * 2, "{reads}");
    }
}

/// Returns the numbers of plain and of stale reads that it has compared.
fn compare_reads(seeds: u64) -> [usize; 2] {
    // Old versions are read again in the end.
    let faults = Faults::all().without(Fault::Gc);
    let reads = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    for seed in 0..seeds {
        let count = reads.clone();
        let split_keys = KEYS.map(|key| codec::encode(key.as_bytes()));
        let run = Simulation::seed(seed).start_without_faults().faults(faults);
        run.split_keys(split_keys).run(async move |sim| {
            let client = sim.client().await?;
            write(&client, 0).await?;
            sim.start_faults();
            let writer = sim.spawn(keep_writing(sim.clone(), client.clone()));
            let stores = sim.spawn(keep_complete(sim.clone()));
            let readers = [0, 1, 2, 3, 4, 5].map(|number| {
                let rng = sim.rng(&format!("reader {number}"));
                sim.spawn(keep_reading(sim.clone(), client.clone(), rng))
            });
            writer.await;
            stores.await;
            let mut seen = Vec::new();
            for reader in readers {
                seen.extend(reader.await);
            }
            sim.faults_ended().await;
            for (version, values, is_stale) in &seen {
                let now = client.snapshot_at(*version).batch_get(KEYS).await?;
                assert_eq!(*values, now, "{version}");
                count[usize::from(*is_stale)].fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
    }
    [0, 1].map(|kind: usize| reads[kind].load(Ordering::Relaxed))
}

/// What was read, of which version, and whether by a stale read.
type Read = (Timestamp, Vec<Option<Bytes>>, bool);

/// Gives all keys the same value.
async fn write(client: &TransactionClient, value: u64) -> Result<()> {
    let txn = client.begin().await?;
    for key in KEYS {
        txn.put(key, value.to_string()).await?;
    }
    txn.commit().await.map(drop)
}

async fn keep_writing(sim: Sim, client: TransactionClient) {
    let client = client.with_timeout(Duration::from_secs(2));
    let mut value = 0;
    while sim.faults_active() {
        value += 1;
        let _ = write(&client, value).await;
        sim.sleep(Duration::from_millis(20)).await;
    }
}

/// Has replicas learn now and then how far their data is complete.
async fn keep_complete(sim: Sim) {
    while sim.faults_active() {
        sim.with_cluster(|cluster, now_ms| {
            let regions: Vec<_> = cluster.regions().iter().map(|it| it.meta.id).collect();
            for region in regions {
                cluster.advance_safe_ts(now_ms, region);
            }
        });
        sim.sleep(Duration::from_millis(200)).await;
    }
}

async fn keep_reading(sim: Sim, client: TransactionClient, mut rng: SimRng) -> Vec<Read> {
    let client = client.with_timeout(Duration::from_secs(2));
    let mut reads = Vec::new();
    while sim.faults_active() {
        if let Ok(read) = read(&client, &mut rng).await {
            let (version, values, _) = &read;
            let is_whole = values.iter().all(|value| *value == values[0]);
            assert!(is_whole, "{values:?} at {version}");
            reads.push(read);
        }
        sim.sleep(Duration::from_millis(rng.below(50))).await;
    }
    reads
}

/// Reads all keys, in one of all ways.
async fn read(client: &TransactionClient, rng: &mut SimRng) -> Result<Read> {
    let stale = rng.bool();
    let snapshot = match stale {
        true => {
            let age = Duration::from_millis(rng.below(1_000));
            client.stale_snapshot(age).await?
        }
        false => client.snapshot().await?,
    };
    let snapshot = with_options(&snapshot, rng, stale);
    let values = match rng.below(3) {
        0 => snapshot.batch_get(KEYS).await?,
        1 => {
            let rows = snapshot.scan(..).page_size(2).into_vec().await?;
            let value = |key: &str| {
                let mut rows = rows.iter();
                Some(
                    rows.find(|row| **row.key() == *key.as_bytes())?
                        .value()
                        .clone(),
                )
            };
            KEYS.map(value).to_vec()
        }
        _ => {
            let mut values = Vec::new();
            for key in KEYS {
                values.push(snapshot.get(key).await?);
            }
            values
        }
    };
    Ok((snapshot.timestamp(), values, stale))
}

fn with_options(snapshot: &Snapshot, rng: &mut SimRng, stale: bool) -> Snapshot {
    let mut snapshot = snapshot.clone();
    if !stale {
        let replicas = [
            ReplicaRead::Leader,
            ReplicaRead::Follower,
            ReplicaRead::Mixed,
            ReplicaRead::Learner,
            ReplicaRead::PreferLeader,
        ];
        snapshot = snapshot.with_replica_read(replicas[rng.index(replicas.len())]);
    }
    if rng.bool() {
        snapshot = snapshot.with_attempt_timeout(Duration::from_millis(rng.range(5..=100)));
    }
    if rng.bool() {
        snapshot = snapshot.with_busy_threshold(Duration::from_millis(rng.range(5..=100)));
    }
    snapshot
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_reads_of_a_version_agree_on_all_replicas_under_faults() {
        let [plain, stale] = super::compare_reads(2);
        assert!(plain + stale > 0);
    }
}

#[cfg(test)]
mod slow {
    #[test]
    #[ignore = "slow: `just slow` runs it"]
    fn all_reads_of_a_version_agree_with_many_seeds() {
        super::all_reads_agree(60);
    }
}
