//! Requests of resource groups, and the request units that PD grants them.

use std::time::Duration;

use tikv_core::stats::Stats;
use tikv_core::wire::{Command, Response};
use tikv_core::{Burstable, Error, ErrorKind, ResourceGroup, Result, Timestamp, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use crate::{Requests, WAY, calm, until_locked, writing};

const SECOND: Duration = Duration::from_secs(1);
/// What a read of a small value costs.
const READ: f64 = 0.475;

/// Changes the group "g", or adds it.
async fn put_group(client: &TransactionClient, fill_rate: u64) -> Result<()> {
    let group = ResourceGroup::new("g", fill_rate);
    client.pd().put_resource_group(group).await
}

/// A client whose requests belong to the group "g".
async fn member(sim: &Sim) -> Result<TransactionClient> {
    Ok(sim.client().await?.with_resource_group("g"))
}

/// How many units a second are used by four tasks that read the newest value of a key, for so long.
/// Without a limit it would be 95.
async fn rate(sim: &Sim, client: &TransactionClient, time: Duration) -> Result<f64> {
    let stats = Stats::new();
    let latest = client.with_stats(&stats).snapshot_at(Timestamp::MAX);
    let until = sim.now() + time;
    let read = async |_| {
        while sim.now() < until {
            latest.get("a").await?;
        }
        Ok::<_, Error>(())
    };
    let reads = sim.race(4, read).await;
    reads.into_iter().collect::<Result<()>>()?;
    Ok(stats.take().request_units.read / time.as_secs_f64())
}

#[test]
fn a_group_is_throttled_to_its_rate() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        put_group(&client, 20).await?;
        // PD grants a new group more than that at first.
        rate(&sim, &client, SECOND * 20).await?;
        let used = rate(&sim, &client, SECOND * 60).await?;
        assert!((18.0..22.0).contains(&used), "{used}");

        // Two clients share it.
        let other = member(&sim).await?;
        rate(&sim, &other, SECOND * 20).await?;
        let (one, two) = futures_util::join!(
            rate(&sim, &client, SECOND * 60),
            rate(&sim, &other, SECOND * 60)
        );
        let (one, two) = (one?, two?);
        assert!((17.0..24.0).contains(&(one + two)), "{one} + {two}");
        assert!(one > 6.0 && two > 6.0, "{one}, {two}");

        let free = client.with_resource_group("");
        assert_eq!(rate(&sim, &free, SECOND).await?, 0.0, "nothing is counted");
        Ok(())
    });
}

#[test]
fn a_group_may_exceed_its_rate_if_it_is_burstable() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        for burstable in [Burstable::Unlimited, Burstable::Moderated] {
            let mut group = ResourceGroup::new("g", 1);
            group.burstable = burstable;
            client.pd().put_resource_group(group).await?;
            let used = rate(&sim, &member(&sim).await?, SECOND * 20).await?;
            assert!(used > 90.0, "{burstable:?}: {used}");
        }
        Ok(())
    });
}

#[test]
fn without_pd_a_group_keeps_its_rate() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        put_group(&client, 20).await?;
        // The groups are known from now on. Nothing has been granted yet.
        client.snapshot_at(Timestamp::MAX).get("a").await?;
        let _outage = sim.cluster().stop_pd();
        let used = rate(&sim, &client, SECOND * 30).await?;
        assert!((18.0..22.0).contains(&used), "{used}");
        Ok(())
    });
}

#[test]
fn a_group_that_does_not_exist_is_an_error_before_anything_is_sent() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = member(&sim).await?;
        let latest = client.snapshot_at(Timestamp::MAX);
        let error = latest.get("a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert!(error.to_string().contains("\"g\""), "{error}");
        assert_eq!(seen.count("Get"), 0);
        put_group(&client, 20).await?;
        latest.get("a").await?;
        Ok(())
    });
}

#[test]
fn a_throttled_commit_sends_nothing_and_names_its_wait() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let client = member(&sim).await?;
        put_group(&client, 1).await?;
        client.snapshot_at(Timestamp::MAX).get("a").await?;
        // What PD grants at first is lost.
        sim.sleep(SECOND * 2).await;
        let txn = client.begin().await?;
        txn.put("a", vec![b'v'; 100_000]).await?;
        let began = sim.now();
        let error = txn.commit().await.unwrap_err();
        let Error::Throttled {
            resource_group,
            wait: Some(wait),
        } = &error
        else {
            panic!("{error}");
        };
        assert_eq!(&**resource_group, "g");
        // (1.7 + 97.7) units for each of three replicas.
        assert!((100..300).contains(&wait.as_secs()), "{wait:?}");
        assert!(error.is_temporary() && !error.is_retryable());
        assert!(sim.now() - began < SECOND * 4);
        assert_eq!(seen.count("Prewrite"), 0);

        // The store is as good as before.
        let began = sim.now();
        let free = client.with_resource_group("");
        free.snapshot_at(Timestamp::MAX).get("a").await?;
        assert_eq!(sim.now() - began, WAY * 2);
        Ok(())
    });
}

#[test]
fn a_write_may_cost_more_than_the_burst_limit() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        put_group(&client, 100).await?;
        client.snapshot_at(Timestamp::MAX).get("a").await?;
        sim.sleep(SECOND * 60).await;
        // (1.7 + 48.8) units for each of three replicas.
        let txn = client.begin().await?;
        txn.put("a", vec![b'v'; 50_000]).await?;
        txn.commit().await?;
        Ok(())
    });
}

#[test]
fn a_call_without_the_time_to_wait_fails_at_once() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        put_group(&client, 1).await?;
        rate(&sim, &client, SECOND * 20).await?;
        let began = sim.now();
        let hasty = client.with_timeout(Duration::from_millis(100));
        let error = hasty
            .snapshot_at(Timestamp::MAX)
            .get("a")
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Throttled { .. }), "{error}");
        assert_eq!(sim.now(), began);
        Ok(())
    });
}

#[test]
fn locks_are_not_kept_for_longer_because_a_group_has_no_units() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        put_group(&client, 2).await?;
        let latest = client.snapshot_at(Timestamp::MAX);
        latest.get("a").await?;
        sim.sleep(SECOND * 2).await;
        let commit = sim.spawn(writing(&client, &["a"]).await?.commit());
        until_locked(&sim, "a").await;
        let locked_at = sim.now();
        commit.await?;
        let held = sim.now() - locked_at;
        assert!(held < WAY * 10, "{held:?}");
        // The next request waits instead.
        let began = sim.now();
        latest.get("a").await?;
        assert!(sim.now() - began > SECOND);
        Ok(())
    });
}

/// What the last read said of its group.
fn last_context(requests: &Requests) -> kvrpcpb::ResourceControlContext {
    let mut contexts = requests.select(|request| match &request.message {
        Command::Get(get) => get.context.clone()?.resource_control_context,
        _ => None,
    });
    contexts.pop().expect("a read has a group")
}

#[test]
fn changes_of_a_group_reach_its_clients() {
    calm(&[]).run(async |sim| {
        let client = member(&sim).await?;
        let pd = client.pd();
        let latest = client.snapshot_at(Timestamp::MAX);
        let requests = Requests::record(&sim);
        let last = || last_context(&requests);
        put_group(&client, 100).await?;
        latest.get("a").await?;
        assert_eq!(
            (&*last().resource_group_name, last().override_priority),
            ("g", 8)
        );

        let groups = pd.resource_groups().await?;
        let names: Vec<&str> = groups.iter().map(|group| &*group.name).collect();
        assert_eq!(names, ["default", "g"]);
        let mut group = groups[1].clone();
        group.priority = 16;
        pd.put_resource_group(group.clone()).await?;
        sim.sleep(SECOND * 11).await;
        latest.get("a").await?;
        assert_eq!(last().override_priority, 16);
        assert_eq!(pd.resource_groups().await?[1].priority, 16);

        // Who uses it goes on.
        pd.delete_resource_group("g").await?;
        pd.delete_resource_group("g").await?;
        sim.sleep(SECOND * 11).await;
        latest.get("a").await?;
        let newer = member(&sim).await?.snapshot_at(Timestamp::MAX);
        assert!(newer.get("a").await.is_err());
        assert!(pd.delete_resource_group("default").await.is_err());
        Ok(())
    });
}

#[test]
fn units_are_requested_only_while_a_client_uses_a_group() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        let asked = || seen.count("AcquireTokenBuckets");
        let client = sim.client().await?;
        put_group(&client, 100).await?;
        client.snapshot_at(Timestamp::MAX).get("a").await?;
        sim.sleep(SECOND * 30).await;
        assert_eq!(asked(), 0);
        let member = client.with_resource_group("g");
        member.snapshot_at(Timestamp::MAX).get("a").await?;
        sim.sleep(SECOND * 30).await;
        let before = asked();
        assert!(before > 0);
        drop((client, member));
        sim.sleep(SECOND * 60).await;
        assert_eq!(asked(), before);
        Ok(())
    });
}

/// A response to a read for which TiKV has read 64 KiB, which is one unit.
fn one_unit() -> Failure {
    let details = kvrpcpb::ExecDetailsV2 {
        scan_detail_v2: Some(kvrpcpb::ScanDetailV2 {
            processed_versions_size: 64 * 1024,
            ..Default::default()
        }),
        ..Default::default()
    };
    Failure::Reply(Box::new(Response::Get(kvrpcpb::GetResponse {
        exec_details_v2: Some(Box::new(details)),
        ..Default::default()
    })))
}

#[test]
fn send_request_settles_on_success() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (member(&sim).await?, Stats::new());
        put_group(&client, 100).await?;
        let latest = client.with_stats(&stats).snapshot_at(Timestamp::MAX);
        sim.cluster().fail_next("a", one_unit());
        latest.get("a").await?;
        let units = stats.take().request_units;
        assert_eq!((units.read, units.write), (READ + 1.0, 0.0));
        Ok(())
    });
}

#[test]
fn send_request_does_not_settle_and_keeps_ru_details_on_transport_failure() {
    calm(&[]).run(async |sim| {
        let (client, stats) = (member(&sim).await?, Stats::new());
        put_group(&client, 100).await?;
        let latest = client.with_stats(&stats).snapshot_at(Timestamp::MAX);
        sim.cluster().fail_next("a", Failure::LoseReply);
        latest.get("a").await?;
        let report = stats.take();
        assert_eq!(report.commands["Get"].count, 2);
        assert_eq!(report.request_units.read, READ * 2.0);
        assert_eq!(report.request_units.write, 0.0);
        Ok(())
    });
}

/// Large responses are charged afterwards, and use up what PD has just granted to other requests.
#[test]
fn a_group_with_units_at_pd_is_not_throttled() {
    calm(&[]).run(async |sim| {
        let (client, mut group) = (member(&sim).await?, ResourceGroup::new("g", 1));
        group.burstable = Burstable::Moderated;
        client.pd().put_resource_group(group).await?;
        sim.cluster().put("large", vec![b'v'; 4 << 20]);
        let latest = client.snapshot_at(Timestamp::MAX);
        latest.get("a").await?;
        let reads = sim.race(20, async |number| match number {
            0 => latest.scan(..).count().await.map(drop),
            _ => {
                sim.sleep(WAY).await;
                latest.get("a").await.map(drop)
            }
        });
        Ok(reads.await.into_iter().collect::<Result<()>>()?)
    });
}

#[test]
fn a_fill_rate_of_zero_is_refused() {
    calm(&[]).run(async |sim| {
        let error = put_group(&sim.client().await?, 0).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        Ok(())
    });
}

#[test]
fn a_client_with_only_background_requests_applies_changes_of_its_group() {
    calm(&[]).run(async |sim| {
        let admin = sim.client().await?;
        let mut group = ResourceGroup::new("g", 1_000);
        group.background = vec!["br".into()];
        admin.pd().put_resource_group(group).await?;
        let client = member(&sim)
            .await?
            .with_request_source(tikv_core::RequestSource::external("br"));
        assert_eq!(rate(&sim, &client, SECOND).await?, 0.0);
        put_group(&admin, 1_000).await?;
        assert!(rate(&sim, &client, 10 * SECOND).await? > 0.0);
        Ok(())
    });
}

/// An idle group does not collect more than its burst limit, so a later retry would fail alike.
#[test]
fn a_write_that_costs_too_much_for_its_timeout_succeeds_as_its_error_advises() {
    for keys in [1, 300] {
        calm(&[]).run(async |sim| {
            let client = member(&sim).await?;
            put_group(&client, 100).await?;
            let pairs = || (0..keys).map(|key| (format!("k{key}"), vec![7; 400_000 / keys]));
            let hasty = client.with_timeout(SECOND * 5);
            let error = hasty.batch_put(pairs()).await.unwrap_err();
            assert!(matches!(error, Error::Throttled { .. }), "{error}");
            let text = error.to_string();
            assert!(text.contains("raise the timeout"), "{text}");
            assert!(!text.contains("retry"), "{text}");
            client.with_timeout(SECOND * 60).batch_put(pairs()).await?;
            Ok(())
        });
    }
}

#[test]
fn a_large_commit_waits_for_its_units_if_pd_responds_in_no_time() {
    for rows in [2, 5, 10, 20] {
        let run = calm(&[]).configure(|config| {
            config.latency.min = Duration::ZERO;
            config.latency.typical = Duration::ZERO;
            config.latency.max = Duration::ZERO;
        });
        run.run(async |sim| {
            let client = member(&sim).await?;
            put_group(&client, 200).await?;
            let txn = client.begin_pessimistic().await?;
            txn.batch_put((0..rows).map(|row| (format!("row/{row}"), vec![7; 100_000])))
                .await?;
            txn.commit().await?;
            Ok(())
        });
    }
}

/// The lock request starts a token request, which is still in flight when the prewrite needs units.
#[tokio::test(start_paused = true)]
async fn a_token_request_of_the_same_instant_does_not_count_for_a_later_write() -> Result<()> {
    let cluster = tikv_mock::Cluster::start();
    let client = cluster.client().await?.with_resource_group("g");
    put_group(&client, 200).await?;
    let txn = client.begin_pessimistic().await?;
    txn.batch_put(["a", "b"].map(|key| (key, vec![7; 100_000])))
        .await?;
    txn.commit().await?;
    Ok(())
}
