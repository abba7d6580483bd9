//! The mirror in virtual time: a workload under the simulator's faults, and the rules of checkpoints.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use clap::Parser;
use tikv::{KeyRange, KvPair, Timestamp, TransactionClient};
use tikv_mock::{Cluster, Fault, Faults, Sim, Simulation};
use tokio::time::{sleep, timeout};

use crate::args::{Args, Command, MirrorArgs};
use crate::copy::batch::RESERVED;
use crate::copy::meter::Meter;
use crate::copy::mirror_state::{self, Claim, Location, MirrorState, OwnershipLost};
use crate::copy::replicator::Replicator;
use crate::failure::{Failure, cause};

/// A checkpoint of version 1, which all later releases must resume.
const SAMPLE: &str = include_str!("../../../tests/copy/samples/v1-checkpoint.json");

fn options(flags: &str) -> MirrorArgs {
    let line = format!("tikv mirror --prefix k/ --target none {flags}");
    match Args::parse_from(line.split_whitespace()).command {
        Command::Mirror(options) => *options,
        other => panic!("{other:?}"),
    }
}

fn range() -> KeyRange {
    KeyRange::prefix("k/")
}

async fn mirror(
    source: &TransactionClient,
    target: &TransactionClient,
    flags: &str,
) -> Result<(), Failure> {
    let options = options(flags);
    let meter = Meter::new("", options.limit.rate, false);
    Replicator::new(source, target, &options, &meter)
        .await?
        .run()
        .await
}

/// The target's rows and checkpoint in one snapshot; `None` before the first copy is complete.
async fn observe(target: &TransactionClient) -> tikv::Result<Option<(Timestamp, Vec<KvPair>)>> {
    let snapshot = target.snapshot().await?;
    let stored = snapshot.get([RESERVED, b"k/"].concat()).await?;
    let state = stored.map(|it| serde_json::from_slice::<MirrorState>(&it).unwrap());
    match state.filter(|state| state.copy_from.is_none()) {
        Some(state) => Ok(Some((
            state.timestamp(),
            snapshot.scan(range()).into_vec().await?,
        ))),
        None => Ok(None),
    }
}

/// Two processes mirror a changing range over old data, and are killed at random. Every snapshot of the target must
/// equal the source at its checkpoint.
async fn workload(sim: Sim, is_source_faulty: bool) -> Result<(), Failure> {
    let healthy = Cluster::builder().keyspace("other").start();
    healthy.change_data().set_api_v2_lag(Duration::ZERO);
    let connect = async || -> tikv::Result<_> {
        let faulty = sim.client().await?.with_timeout(Duration::from_secs(30));
        Ok(match is_source_faulty {
            true => (faulty, healthy.client().await?),
            false => (healthy.client().await?, faulty),
        })
    };
    let (source, target) = connect().await?;
    let key = |index: u64| format!("k/{index:02}");
    source
        .batch_put((0..12).map(|index| (key(index * 2), "new")))
        .await?;
    target
        .batch_put((0..8).map(|index| (key(index * 3), "old")))
        .await?;
    let (seen, writes_left) = (RefCell::new(Vec::new()), Cell::new(30));
    let roles = sim.race(4, async |role| {
        let mut random = oorandom::Rand64::new(sim.rng(&format!("role {role}")).next_u64().into());
        while writes_left.get() > 0 {
            let mut draw = |limit| random.rand_range(0..limit);
            match role {
                0 => {
                    let writes = [(); 4].map(|()| (key(draw(24)), draw(4)));
                    let written = source.transact(async |txn| {
                        for (key, value) in &writes {
                            match value {
                                0 => txn.delete(key).await?,
                                1 => txn.put(key, "").await?,
                                _ => txn.put(key, txn.start_timestamp().to_string()).await?,
                            }
                        }
                        Ok::<_, tikv::Error>(())
                    });
                    // Whatever its result, the target must agree with the source.
                    let _ = written.await;
                    writes_left.set(writes_left.get() - 1);
                }
                1 => {
                    let observed = observe(&target).await;
                    seen.borrow_mut().extend(observed.ok().flatten());
                }
                _ => {
                    sleep(Duration::from_millis(draw(6000))).await;
                    // Both rates divide the first copy into batches. With the lower one, a process falls behind.
                    let flags = format!("--overwrite --rate {}", [60, 3000][draw(2) as usize]);
                    let process = mirror(&source, &target, &flags);
                    if let Ok(ended) = timeout(Duration::from_millis(draw(9000)), process).await {
                        let failure = ended.unwrap_err();
                        // Only the checks at its start give up after a temporary error.
                        let is_expected = cause(&failure).is_some_and(tikv::Error::is_temporary)
                            || failure.downcast_ref() == Some(&OwnershipLost::TakenOver);
                        assert!(is_expected, "{failure}");
                    }
                }
            }
            sleep(Duration::from_millis(draw(1000))).await;
        }
    });
    roles.await;
    sim.stop_faults().await;
    mirror(&source, &target, "--overwrite --once").await?;
    let (_, last) = observe(&target).await?.unwrap();
    let mut seen = seen.into_inner();
    seen.push((source.current_timestamp().await?, last));
    seen.dedup();
    for (at, rows) in seen {
        assert_eq!(
            rows,
            source.snapshot_at(at).scan(range()).into_vec().await?,
            "at {at}"
        );
    }
    Ok(())
}

fn simulation(name: &str) -> Simulation {
    // These two end a mirror, as they end any program.
    let faults = Faults::all().without(Fault::Flashback).without(Fault::Gc);
    Simulation::new(name).runs(12).faults(faults)
}

#[test]
fn the_target_is_a_snapshot_of_a_faulty_source() {
    simulation("the_target_is_a_snapshot_of_a_faulty_source")
        .run_with_error(async |sim| workload(sim, true).await);
}

#[test]
fn a_faulty_target_is_a_snapshot_of_the_source() {
    simulation("a_faulty_target_is_a_snapshot_of_the_source")
        .run_with_error(async |sim| workload(sim, false).await);
}

async fn clusters() -> (Cluster, TransactionClient, Cluster, TransactionClient) {
    let (source, target) = (
        Cluster::start(),
        Cluster::builder().keyspace("other").start(),
    );
    source.put("k/1", "1");
    let clients = (
        source.client().await.unwrap(),
        target.client().await.unwrap(),
    );
    (source, clients.0, target, clients.1)
}

#[tokio::test(start_paused = true)]
async fn a_claim_continues_only_the_same_mirror() {
    let (_source, source, _target, target) = clusters().await;
    let (first, repeated) = (Claim::First { overwrite: false }, Claim::Repeated);
    let state = |range: KeyRange, client, owner: u64| {
        MirrorState::new(&range, Location::of(client), owner.into())
    };
    let running = mirror_state::claim(&target, &state(range(), &source, 1), first)
        .await
        .unwrap();
    for (new, claim, expected) in [
        (state(range(), &source, 1), repeated, None),
        // It began another first copy, so its barrier is not the running mirror's.
        (state(range(), &source, 2), repeated, Some("was removed")),
        (
            state(range(), &target, 2),
            first,
            Some("another range or source"),
        ),
        (
            state(KeyRange::prefix("k/a"), &source, 2),
            first,
            Some("`--from 'k/' --to 'k0'` of cluster 1"),
        ),
        (
            state(("k/".."z").into(), &source, 2),
            first,
            Some("another range or source"),
        ),
        (
            state(KeyRange::prefix("l/"), &source, 2),
            repeated,
            Some("was removed"),
        ),
        (state(("a".."k/").into(), &source, 2), first, None),
        (state(range(), &source, 3), first, None),
    ] {
        let error = mirror_state::claim(&target, &new, claim)
            .await
            .err()
            .map(|it| it.to_string());
        let is_expected = error
            .as_ref()
            .map(|it| expected.is_some_and(|part| it.contains(part)));
        assert_eq!(is_expected, expected.map(|_| true), "{new:?}: {error:?}");
    }
    let error = mirror_state::advance(&target, &running, &running, &[])
        .await
        .unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&OwnershipLost::TakenOver));
    let error = mirror_state::claim(&target, &running, repeated)
        .await
        .unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&OwnershipLost::TakenOver));
}

#[tokio::test(start_paused = true)]
async fn the_sample_checkpoint_is_resumed_and_a_later_version_refused() {
    let (_source, source, cluster, target) = clusters().await;
    let key = [RESERVED, b"k/"].concat();
    let stored: MirrorState = serde_json::from_str(SAMPLE).unwrap();
    assert_eq!(serde_json::to_string(&stored).unwrap(), SAMPLE.trim_end());
    cluster.put(&key, SAMPLE);
    let new = MirrorState::new(&range(), Location::of(&source), 9.into());
    let resumed = mirror_state::claim(&target, &new, Claim::First { overwrite: false })
        .await
        .unwrap();
    assert_eq!(resumed.timestamp().as_u64(), 463963668742144001);
    assert_eq!(resumed.barrier_name(), "tikv mirror 463963668480000001");
    assert_eq!(resumed.copy_from, None);
    cluster.put(&key, SAMPLE.replace("\"version\":1", "\"version\":2"));
    let error = mirror(&source, &target, "--overwrite").await.unwrap_err();
    assert!(
        error.to_string().contains("from a later version"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_mirror_outlasts_an_outage_until_its_barrier_would_have_expired() {
    let (from, source, to, target) = clusters().await;
    let target = target.with_timeout(Duration::from_secs(30));
    let minutes = |count: u64| Duration::from_secs(count * 60);
    let operator = async {
        for (value, time) in [("2", minutes(3)), ("3", minutes(30))] {
            sleep(Duration::from_secs(10)).await;
            let outage = to.stop_pd();
            from.put("k/1", value);
            sleep(time).await;
            drop(outage);
        }
    };
    let start = tokio::time::Instant::now();
    tokio::select! {
        () = operator => panic!("the mirror did not give up"),
        ended = mirror(&source, &target, "--barrier-ttl 5m") => {
            assert!(ended.unwrap_err().to_string().starts_with("at the target: "));
        }
    }
    assert!(start.elapsed() > minutes(8));
    assert_eq!(to.get("k/1"), Some("2".into()));
}

#[tokio::test(start_paused = true)]
async fn two_clusters_do_not_mirror_each_other() {
    let (_source, source, _target, target) = clusters().await;
    mirror(&source, &target, "--once").await.unwrap();
    let error = mirror(&target, &source, "--once --overwrite")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("replication loop"), "{error}");
    mirror_state::forget(&target, &range()).await.unwrap();
    mirror(&target, &source, "--once --overwrite")
        .await
        .unwrap();
}
