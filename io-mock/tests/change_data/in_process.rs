//! The service in process, on tokio's paused clock: what a cluster of one store can't record, and
//! the controls.

use std::time::Duration;

use tikv_mock::cluster::key;
use tikv_mock::{Cluster, RegistrationError};
use tikv_proto::cdcpb::{ChangeDataEvent, ChangeDataRequest, ResolvedTs};
use tikv_proto::kvrpcpb::{Context, Mutation, PrewriteRequest};

use super::call::{Call, Item, brief, registration};

const NOTHING: [&str; 0] = [];
const MINUTE: Duration = Duration::from_secs(60);

async fn initialized(tikv: &Cluster, key: &str) -> Call {
    let mut call = Call::of(tikv, key).await;
    assert_eq!(brief(&call.arrived()).last().unwrap(), "Initialized");
    call
}

/// The next resolved timestamp.
async fn resolved(call: &mut Call) -> u64 {
    loop {
        if let Some(resolved) = call.message().await.unwrap().unwrap().resolved_ts {
            return resolved.ts;
        }
    }
}

fn timestamp(tikv: &Cluster) -> u64 {
    tikv.with(|cluster, now_ms| cluster.pd_mut().next_tso(now_ms))
}

/// Commits a key in one phase, and returns its region and commit timestamp.
fn commit_at_once(tikv: &Cluster, key: &'static str, start_ts: u64, applies: bool) -> (u64, u64) {
    tikv.with(|cluster, now_ms| {
        let region = cluster.regions().iter().next().unwrap();
        let id = region.meta.id;
        let request = PrewriteRequest {
            context: Some(Box::new(Context {
                region_id: id,
                region_epoch: region.meta.region_epoch,
                peer: region.leader_peer().copied(),
                ..Default::default()
            })),
            mutations: vec![Mutation {
                key: key.into(),
                ..Default::default()
            }],
            primary_lock: key.into(),
            start_version: start_ts,
            try_one_pc: true,
            ..Default::default()
        };
        if !applies {
            cluster.pause_apply(id);
        }
        (id, cluster.kv_prewrite(now_ms, 1, request).one_pc_commit_ts)
    })
}

#[tokio::test(start_paused = true)]
async fn a_call_gets_the_scan_live_rows_and_a_resolved_ts_each_second() {
    let tikv = Cluster::start();
    tikv.put("a", "1");
    let mut call = Call::of(&tikv, "a").await;
    assert_eq!(brief(&call.arrived()), ["Committed a", "Initialized"]);
    tikv.put("b", "2");
    let expected = ["Prewrite b", "Commit b", "resolved", "resolved"];
    assert_eq!(brief(&call.read_for(2_500).await), expected);
    call.requests = None;
    assert_eq!(brief(&call.arrived()), ["end"]);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_a_registration_has_no_timer() {
    let tikv = Cluster::start();
    let timer = || tikv.with(|cluster, _| cluster.next_timer_ms());
    assert_eq!(timer(), None);
    let call = initialized(&tikv, "a").await;
    assert!(timer().is_some());
    drop(call);
    tikv.advance_time(Duration::from_secs(1));
    let stats = tikv.change_data().stats();
    assert_eq!((stats.open_calls, stats.registrations), (0, 0));
    assert_eq!(timer(), None);
}

#[tokio::test(start_paused = true)]
async fn live_rows_come_between_the_messages_of_a_scan() {
    let tikv = Cluster::start();
    ["a", "b"].into_iter().for_each(|key| tikv.put(key, "1"));
    let service = tikv.change_data();
    service.set_scan_pace(1, Duration::from_millis(700));
    let mut call = Call::of(&tikv, "a").await;
    assert_eq!(brief(&call.read_for(800).await), ["Committed a"]);
    tikv.put("b", "2");
    let read = call.read_for(2_300).await;
    let expected = ["Prewrite b", "Commit b", "Committed b", "Initialized"];
    assert_eq!(brief(&read), [&expected[..], &["resolved"]].concat());
    assert!(matches!(&read[2], Item::Row(row) if row.value == "1"));
}

#[tokio::test(start_paused = true)]
async fn a_commit_overtakes_the_prewrite_of_a_held_scan() {
    let tikv = Cluster::start();
    let start_ts = timestamp(&tikv) + 1;
    tikv.leave_lock("a", MINUTE);
    tikv.change_data().hold_scans(true);
    let mut call = Call::of(&tikv, "a").await;
    tikv.with(|cluster, now_ms| {
        let region = cluster.regions().iter().next().unwrap();
        let request = tikv_proto::kvrpcpb::CommitRequest {
            context: Some(Box::new(Context {
                region_id: region.meta.id,
                region_epoch: region.meta.region_epoch,
                peer: region.leader_peer().copied(),
                ..Default::default()
            })),
            keys: vec!["a".into()],
            start_version: start_ts,
            commit_version: cluster.pd_mut().next_tso(now_ms),
            ..Default::default()
        };
        assert_eq!(cluster.kv_commit(now_ms, 1, request).error, None);
    });
    assert_eq!(brief(&call.read_for(3_500).await), ["Commit a"]);
    tikv.change_data().clear_faults();
    assert_eq!(brief(&call.arrived()), ["Prewrite a", "Initialized"]);
}

#[tokio::test(start_paused = true)]
async fn a_store_runs_six_scans_and_limits_those_that_wait() {
    let tikv = Cluster::start();
    let service = tikv.change_data();
    service.hold_scans(true);
    service.set_pending_scans_limit(8);
    let mut call = Call::of(&tikv, "a").await;
    for request_id in 2..=9 {
        let (_, first) = registration(&tikv, "a");
        call.send(ChangeDataRequest {
            request_id,
            ..first
        });
    }
    assert_eq!(brief(&call.arrived()), ["server_is_busy"]);
    let stats = service.stats();
    assert_eq!(
        (stats.requests, stats.pending_scans, stats.scans),
        (9, 8, 6)
    );
    service.hold_scans(false);
    assert_eq!(brief(&call.arrived()), ["Initialized"; 8]);
    assert!(service.registrations().iter().all(|it| it.is_initialized));
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_has_registrations() {
    let tikv = Cluster::start();
    let mut call = initialized(&tikv, "a").await;
    assert!(tikv.move_leader_of("a"));
    let (leader, request) = registration(&tikv, "a");
    call.send(request);
    let read = call.arrived();
    assert_eq!(read.len(), 2);
    for item in read {
        let Item::Error(error) = item else {
            panic!("{item:?}");
        };
        assert_eq!(error.not_leader.unwrap().leader.unwrap().store_id, leader);
    }
    tikv.put("a", "1");
    assert_eq!(brief(&call.read_for(2_000).await), NOTHING);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_sends_no_resolved_ts() {
    let tikv = Cluster::start();
    let mut call = initialized(&tikv, "a").await;
    tikv.with(|cluster, _| cluster.stop_store(2));
    assert_eq!(brief(&call.read_for(1_500).await), ["resolved"]);
    tikv.with(|cluster, _| cluster.stop_store(3));
    assert_eq!(brief(&call.read_for(3_000).await), NOTHING);
    tikv.with(|cluster, now_ms| cluster.start_store(now_ms, 3));
    assert_eq!(brief(&call.read_for(1_000).await), ["resolved"]);
    tikv.with(|cluster, _| cluster.stop_store(1));
    assert_eq!(brief(&call.arrived()), ["end"]);
}

#[tokio::test(start_paused = true)]
async fn calculated_commit_timestamps_are_above_the_resolved_ts() {
    let tikv = Cluster::start();
    let mut call = initialized(&tikv, "a").await;
    let old = timestamp(&tikv);
    let before = resolved(&mut call).await;
    assert!(commit_at_once(&tikv, "a", old, true).1 > before);

    let (region, commit_ts) = commit_at_once(&tikv, "b", timestamp(&tikv), false);
    assert!(resolved(&mut call).await < commit_ts, "it is not applied");
    tikv.with(|cluster, now_ms| cluster.apply_pending_writes(now_ms, region));
    assert_eq!(brief(&call.arrived()), ["Committed b"]);
    assert!(resolved(&mut call).await > commit_ts);
}

#[tokio::test(start_paused = true)]
async fn resolved_ts_batches_grow_and_report_their_minimum() {
    let keys: Vec<String> = (1..50).map(|n| format!("k{n:02}")).collect();
    let tikv = Cluster::builder().stores(1).split_at(keys.clone()).start();
    tikv.leave_lock("k30", MINUTE);
    let after_lock = timestamp(&tikv);
    let mut call = Call::of(&tikv, "a").await;
    (keys.iter()).for_each(|key| call.send(registration(&tikv, key).1));
    let read = call.read_for(1_500).await;
    let batches = read.iter().filter_map(|item| match item {
        Item::Resolved(it) => Some((it.regions.len(), it.ts > after_lock)),
        _ => None,
    });
    let expected = [(8, false), (32, true), (10, true)];
    assert_eq!(batches.collect::<Vec<_>>(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_not_read_makes_another_one_congested() {
    let tikv = Cluster::builder().stores(1).split_at(["m"]).start();
    tikv.change_data().set_memory_quota(10_000);
    let unread = initialized(&tikv, "a").await;
    let mut other = initialized(&tikv, "n").await;
    (0..200).for_each(|_| tikv.put("a", vec![0; 100]));
    assert!(tikv.change_data().stats().queued_bytes < 10_100);
    tikv.put("n", vec![0; 1_000]);
    assert_eq!(brief(&other.arrived()), ["congested"]);
    drop(unread);
    assert_eq!(tikv.change_data().stats().queued_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn registrations_are_ended_and_refused_with_the_chosen_error() {
    let tikv = Cluster::start();
    let service = tikv.change_data();
    for (error, field) in [
        (RegistrationError::NotLeader, "not_leader"),
        (RegistrationError::EpochNotMatch, "epoch_not_match"),
        (RegistrationError::RegionNotFound, "region_not_found"),
        (RegistrationError::ServerIsBusy, "server_is_busy"),
        (RegistrationError::Congested, "congested"),
        (RegistrationError::DuplicateRequest, "duplicate_request"),
        (RegistrationError::Compatibility, "compatibility"),
        (RegistrationError::ClusterIdMismatch, "cluster_id_mismatch"),
        (RegistrationError::Unknown, "unknown"),
    ] {
        let mut call = initialized(&tikv, "a").await;
        assert_eq!(service.on_store(2).end_registrations(error), 0);
        assert_eq!(service.end_registrations_of("a", error), 1);
        service.refuse_registrations(1, error);
        (0..2).for_each(|_| call.send(registration(&tikv, "a").1));
        assert_eq!(brief(&call.arrived()), [field, field, "Initialized"]);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_are_silenced_broken_and_refused() {
    let tikv = Cluster::start();
    let service = tikv.change_data();
    let mut call = initialized(&tikv, "a").await;
    assert_eq!(service.silence_calls(), 1);
    service.withhold_resolved_ts(true);
    tikv.put("a", "1");
    assert_eq!(brief(&call.read_for(3_500).await), NOTHING);
    service.clear_faults();
    service.send(&ChangeDataEvent {
        resolved_ts: Some(ResolvedTs::default()),
        ..Default::default()
    });
    let expected = ["Prewrite a", "Commit a", "resolved"];
    assert_eq!(brief(&call.arrived()), expected);
    assert_eq!(service.break_calls(), 1);
    assert!(matches!(&call.arrived()[..], [Item::End(it)] if it.contains("code: 14")));

    service.serve_unimplemented(true);
    let read = Call::of(&tikv, "a").await.arrived();
    assert!(matches!(&read[..], [Item::End(it)] if it.contains("code: 12")));
}

#[tokio::test(start_paused = true)]
async fn a_missing_lock_holds_back_the_resolved_ts_until_it_is_cleared() {
    let tikv = Cluster::start();
    let service = tikv.change_data();
    assert!(!service.remember_missing_lock("a"));
    let mut call = initialized(&tikv, "a").await;
    assert!(service.remember_missing_lock("a"));
    let held = resolved(&mut call).await;
    assert_eq!(resolved(&mut call).await, held);
    service.clear_missing_locks();
    assert!(resolved(&mut call).await > held);
}

#[tokio::test(start_paused = true)]
async fn bounds_that_only_touch_the_region_are_a_violation() {
    let tikv = Cluster::builder()
        .split_at(["m"])
        .config(|config| config.record_protocol_violations = true)
        .start();
    let (store, mut request) = registration(&tikv, "a");
    (request.start_key, request.end_key) = (key::encode(b"m"), key::encode(b"z"));
    let call = Call::open(&tikv, tikv.driver(), (store, request)).await;
    assert_eq!(brief(&call.unwrap().arrived()), ["end"]);
    assert_eq!(tikv.change_data().stats().store_panics, 1);
    assert_eq!(tikv.with(|it, _| it.protocol_violations().len()), 1);
}
