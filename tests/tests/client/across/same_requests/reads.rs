//! Reads, and region errors.

use std::time::Duration;

use tikv_core::{
    Isolation, KeyRange, ReplicaRead, RequestSource, Result, Scan, Snapshot, Timestamp,
    TransactionClient,
};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::sim::Sim;
use tikv_proto::errorpb;

use super::lead;
use crate::{region_of, report};

/// Why the region of the first key refuses one request of each kind, if it does.
fn refusal(name: &str) -> Option<errorpb::Error> {
    let mut error = errorpb::Error::default();
    match name.strip_prefix("region_error_").unwrap_or(name) {
        "server_is_busy_get" | "server_is_busy_commit" => {
            error.server_is_busy = Some(Default::default());
        }
        "stale_command_get" => error.stale_command = Some(Default::default()),
        "max_timestamp_not_synced_get" => {
            error.max_timestamp_not_synced = Some(Default::default());
        }
        "proposal_in_merging_mode_get" => {
            error.proposal_in_merging_mode = Some(Default::default());
        }
        "region_not_found_commit" => error.region_not_found = Some(Default::default()),
        "epoch_not_match_commit" => error.epoch_not_match = Some(Default::default()),
        "stale_read_not_ready" => error.data_is_not_ready = Some(Default::default()),
        _ => return None,
    }
    Some(error)
}

/// What the client does not know.
pub(super) fn disturb(sim: &Sim, name: &str) {
    if let Some(refusal) = refusal(name) {
        let region = sim.with_cluster(|cluster, _| region_of(cluster, "a1"));
        for command in ["Get", "Prewrite", "Commit"] {
            let injected = InjectedError {
                region: Some(region),
                command: Some(command),
                ..InjectedError::once(refusal.clone())
            };
            sim.with_cluster(|cluster, _| cluster.inject_region_error(injected));
        }
    }
    match name {
        "moved_leader_get" | "moved_leader_commit" => lead(sim, "a1", 2),
        "moved_split_scan" | "moved_split_commit" => {
            for key in ["g", "n", "t"] {
                sim.cluster().split_at(key);
            }
        }
        "moved_split_and_leader_get" => {
            sim.cluster().split_at("g");
            lead(sim, "a1", 2);
        }
        "moved_merge_get" => {
            assert!(sim.cluster().merge_at("g"));
            report(
                sim,
                &[sim.with_cluster(|cluster, _| region_of(cluster, "g"))],
            );
        }
        _ => {}
    }
}

/// Does what client-go did.
pub(super) async fn play(name: &str, client: &TransactionClient) -> Result<()> {
    let version = client.current_timestamp().await?;
    let snapshot = client.snapshot_at(version);
    let scan = |from: &str, to: &str| snapshot.scan(KeyRange::from(from..to));
    let change: fn(Snapshot) -> Snapshot = match name {
        "get_twice" => {
            snapshot.get("a1").await?;
            return snapshot.get("a1").await.map(drop);
        }
        "get_newest" => {
            let newest = client.snapshot_at(Timestamp::MAX);
            return newest.get("a1").await.map(drop);
        }
        "batch_get_async_api" => {
            let keys = ["a1", "a2", "h1", "o1", "o2", "u1"];
            return snapshot.batch_get(keys).await.map(drop);
        }
        "batch_get_6000_keys" => {
            return snapshot
                .batch_get((0..6000).map(|n| format!("a{n:05}")))
                .await
                .map(drop);
        }
        "region_miss_batch_get" => {
            return snapshot.batch_get(["a1", "h1", "o1", "u1"]).await.map(drop);
        }
        "region_miss_scan_reverse" => return read(scan("a", "z").reverse()).await,
        "v2_get" => {
            snapshot.get("a1").await?;
            client.snapshot_at(version).batch_get(["a1", "a2"]).await?;
            read(scan("a", "b")).await?;
            return read(scan("a", "b").reverse()).await;
        }
        "scan_bounded" => return read(scan("a1", "a3")).await,
        "scan_4_regions" => return read(scan("a", "v")).await,
        "scan_reverse" => return read(scan("a", "a3").reverse()).await,
        "scan_reverse_bounded_4_regions" => return read(scan("a", "v").reverse()).await,
        "scan_key_only" => return read(scan("a", "b").keys_only()).await,
        "scan_batch_size" => return read(scan("a", "b").page_size(2)).await,
        "scan_reverse_batch_size" => return read(scan("a", "b").reverse().page_size(2)).await,
        "moved_split_scan" | "region_miss_scan" => return read(scan("a", "z")).await,
        "moved_merge_get" => return snapshot.get("h1").await.map(drop),
        "stale_read_not_ready" => {
            let near = snapshot.with_stale_read(true).with_labels([("zone", "z2")]);
            return near.get("a1").await.map(drop);
        }
        "option_return_commit_ts" => {
            snapshot.get_with_commit_ts("a1").await?;
            let later = client.snapshot().await?;
            return later.batch_get_with_commit_ts(["a1", "a2"]).await.map(drop);
        }
        "option_isolation_rc" => |reads| reads.with_isolation(Isolation::ReadCommitted),
        "option_resource_tag" => |reads| reads.with_resource_tag("tag1"),
        "option_request_source" => |reads| {
            let source = RequestSource::external("Select").task("background");
            reads.with_request_source(source)
        },
        "option_read_timeout" => |reads| reads.with_attempt_timeout(Duration::from_millis(700)),
        "option_sample_step" | "replica_leader" => |reads| reads,
        "option_resource_group" => |reads| reads.with_resource_group("group1"),
        "replica_mixed_leader_zone" => |reads| {
            let mixed = reads.with_replica_read(ReplicaRead::Mixed);
            mixed.with_labels([("zone", "z1")])
        },
        "replica_prefer_leader" => |reads| reads.with_replica_read(ReplicaRead::PreferLeader),
        _ => return snapshot.get("a1").await.map(drop),
    };
    // Each read has a snapshot of its own, in which nothing is known already.
    let snapshot = || change(client.snapshot_at(version));
    snapshot().get("a1").await?;
    snapshot().batch_get(["a1", "a2"]).await?;
    let rows = snapshot().scan("a".."b");
    read(match name {
        "option_sample_step" => rows.sample(2),
        _ => rows,
    })
    .await
}

async fn read(rows: Scan) -> Result<()> {
    rows.into_vec().await.map(drop)
}
