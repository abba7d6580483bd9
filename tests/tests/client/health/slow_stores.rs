//! Reads that any replica can answer avoid a slow store.

use std::time::Duration;

use tikv_core::{ReplicaRead, Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::replica::replica_reads::stores_of;
use crate::replica::replica_reads::{put, read};
use crate::{Requests, WAY, add_rule, calm, leader_of};

/// How long a hundredth of the reads take, or longer. They run for so long, one after the other.
async fn p99(
    sim: &Sim,
    client: &TransactionClient,
    replicas: ReplicaRead,
    time: Duration,
) -> Result<Duration> {
    // Reads of the newest version are never answered from memory.
    let latest = client
        .snapshot_at(Timestamp::MAX)
        .with_replica_read(replicas);
    let until = sim.now() + time;
    let mut times = Vec::new();
    while sim.now() < until {
        let began = sim.now();
        read(&latest, "1").await?;
        times.push(sim.now() - began);
        sim.sleep(WAY * 10).await;
    }
    times.sort_unstable();
    Ok(times[times.len() * 99 / 100])
}

/// The replies of the leader's store, one of three, arrive 200 ms late.
#[test]
fn one_slow_store_of_three_does_not_slow_down_reads() {
    for replicas in [ReplicaRead::Mixed, ReplicaRead::PreferLeader] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            put(&client, "1").await?;
            let healthy = p99(&sim, &client, replicas, Duration::from_secs(60)).await?;
            let slow = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
            sim.delay_replies(slow, Duration::from_millis(200));
            let during = p99(&sim, &client, replicas, Duration::from_secs(700)).await?;
            assert!(
                during <= healthy * 2,
                "{replicas:?}: {healthy:?}, then {during:?}"
            );
            // Reads of the leader go nowhere else.
            let leader = p99(&sim, &client, ReplicaRead::Leader, Duration::from_secs(1)).await?;
            assert!(leader > Duration::from_millis(200), "{leader:?}");
            Ok(())
        });
    }
}

#[test]
fn a_slow_consumer_of_a_scan_does_not_make_a_store_slow() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        put(&client, "1").await?;
        (0..600).for_each(|n| sim.cluster().put(format!("k{n:03}"), "1"));
        let replicas = ReplicaRead::PreferLeader;
        p99(&sim, &client, replicas, Duration::from_secs(60)).await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
        add_rule(&sim, move |request| {
            assert!(!request.is("Scan") || request.store == Some(leader));
            None
        });
        let snapshot = client.snapshot().await?.with_replica_read(replicas);
        let mut scan = snapshot.scan("k"..).page_size(2).prefetch(1);
        while scan.try_next().await?.is_some() {
            sim.sleep(WAY * 15).await;
        }
        Ok(())
    });
}

#[test]
fn a_prefetched_page_leaves_a_hanging_store_after_one_timeout() {
    calm(&[]).run(async |sim| {
        (0..4).for_each(|n| sim.cluster().put(format!("k{n}"), "1"));
        let snapshot = sim.client().await?.snapshot().await?;
        let mut scan = snapshot.scan("k"..).page_size(2).prefetch(1);
        scan.try_next().await?;
        let old_leader = sim.with_cluster(|cluster, _| leader_of(cluster, "k").0);
        assert!(sim.cluster().move_leader_of("k"));
        add_rule(&sim, move |request| {
            let hangs = request.is("Scan") && request.store == Some(old_leader);
            hangs.then_some(Failure::Delay(Duration::from_secs(61)))
        });
        let began = sim.now();
        assert_eq!(scan.count().await?, 3);
        let took = sim.now() - began;
        assert!((60..70).contains(&took.as_secs()), "{took:?}");
        Ok(())
    });
}

#[test]
fn get_health_feedback() {
    let run = calm(&[]).configure(|config| config.batch_commands = true);
    run.run(async |sim| {
        let seen = Requests::record(&sim);
        let client = sim.client().await?;
        put(&client, "1").await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "a").0);
        let latest = client.snapshot_at(Timestamp::MAX);
        let latest = latest.with_replica_read(ReplicaRead::PreferLeader);
        let report = |score| sim.with_cluster(|cluster, _| cluster.set_slow_score(leader, score));
        for slow_score in [50, 1, 50, 1, 50, 1] {
            report(slow_score);
            let request = kvrpcpb::GetHealthFeedbackRequest::default();
            let reply = client.send(request).to_store(leader).await?.message;
            let feedback = reply.health_feedback.expect("it has a score");
            assert_eq!(
                (feedback.store_id, feedback.slow_score),
                (leader, slow_score)
            );
            assert_ne!(feedback.feedback_seq_no, 0);
            let known = client.regions().cached_store(leader).expect("it was used");
            assert_eq!(known.slow_score, slow_score.try_into().ok());
            sim.sleep(Duration::from_secs(1)).await;
        }

        report(100);
        assert_eq!(stores_of(&seen, read(&latest, "1")).await?, [leader]);
        let request = kvrpcpb::GetHealthFeedbackRequest::default();
        let reply = client.send(request).to_store(leader).await?.message;
        let feedback = reply.health_feedback.expect("it has a score");
        assert_eq!((feedback.store_id, feedback.slow_score), (leader, 100));
        assert_ne!(feedback.feedback_seq_no, 0);
        for _ in 0..200 {
            assert_ne!(stores_of(&seen, read(&latest, "1")).await?, [leader]);
            sim.sleep(Duration::from_secs(1)).await;
        }
        // Nobody reads there, so the client asks.
        report(1);
        sim.sleep(Duration::from_secs(15)).await;
        assert_eq!(stores_of(&seen, read(&latest, "1")).await?, [leader]);
        Ok(())
    });
}

#[test]
fn a_read_that_was_divided_after_a_timeout_returns_every_row() {
    use tikv_mock::Failure;

    for command in ["Scan", "BatchGet"] {
        crate::calm(&[]).run(async |sim| {
            let keys = Vec::from_iter((0..100).map(|it| format!("k{it:02}")));
            keys.iter().for_each(|key| sim.cluster().put(&**key, "v"));
            let snapshot = sim.client().await?.snapshot().await?;
            let requests = crate::Requests::record(&sim);
            let late = Failure::Delay(std::time::Duration::from_secs(600));
            let mut failures = vec![Failure::ServerIsBusy, late];
            crate::add_rule(&sim, move |it| it.is(command).then(|| failures.pop())?);
            let found = match command {
                "Scan" => snapshot.scan(..).limit(100).into_vec().await?.len(),
                _ => snapshot.batch_get(keys).await?.iter().flatten().count(),
            };
            assert_eq!(found, 100, "{command}");
            let mut rows = requests.select(|request| match &request.message {
                tikv_core::wire::Command::Scan(scan) => Some(scan.limit as usize),
                _ => request.is("BatchGet").then_some(request.keys.len()),
            });
            rows.dedup();
            assert_eq!(rows, [100, 25], "{command}");
            Ok(())
        });
    }
}
