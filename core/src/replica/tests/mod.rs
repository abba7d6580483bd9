//! The selector alone, for what the attempts of a request do not show. Those are pinned with the
//! real sender in `routing/tests/with_pd/requests`, which explains the words for requests and
//! errors. Here `thr` is a threshold of 10 ms, and `leaderonly` forbids replica reads.

mod limits;
mod state;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::{errorpb, metapb};

use super::selector::*;
use super::target::*;
use super::*;
use crate::base::{BackoffKind, Error, Instant, Random, TransportError};
use crate::routing::{Label, Liveness, ResolveState, StoreTable, *};

struct World {
    stores: StoreTable,
    region: Arc<CachedRegion>,
    /// Time stands still.
    now: Instant,
}

impl World {
    fn new(words: &[&str]) -> Self {
        let now = Instant::from_millis(1_000);
        let voters = if words.contains(&"one") { 1 } else { 3 };
        let learners = u64::from(words.contains(&"learner"));
        let stores = StoreTable::new();
        let listed: Vec<metapb::Store> = (1..=4)
            .map(|id| metapb::Store {
                id,
                address: format!("store-{id}:20160"),
                labels: vec![metapb::StoreLabel {
                    key: "id".into(),
                    value: id.to_string(),
                }],
                ..Default::default()
            })
            .collect();
        stores.update(&listed);
        let peers: Vec<metapb::Peer> = (1..=voters + learners)
            .map(|id| metapb::Peer {
                id: id + 100,
                store_id: id,
                role: i32::from(id > voters),
                ..Default::default()
            })
            .collect();
        let data = RegionData {
            leader: Some(peers[0]),
            meta: metapb::Region {
                id: 9,
                region_epoch: Some(Default::default()),
                peers,
                ..Default::default()
            },
            ..Default::default()
        };
        let region = CachedRegion::build(data, &stores, RegionTtl::new(7), now).unwrap();
        World {
            stores,
            region,
            now,
        }
    }

    /// A selector that takes the first of equal replicas.
    fn selector(&self, words: &[&str]) -> Selector<'_> {
        let mut selector = Selector::new(&self.region, options(words), &RANDOM);
        selector.ties = Ties::First;
        selector
    }
}

static RANDOM: Random = Random::new(7);

fn options(words: &[&str]) -> SelectorOptions<'static> {
    let read_type = match words[0] {
        "read" | "write" => ReplicaRead::Leader,
        "follower" => ReplicaRead::Follower,
        "mixed" | "stale" => ReplicaRead::Mixed,
        "prefer" => ReplicaRead::PreferLeader,
        "learner" => ReplicaRead::Learner,
        other => panic!("no request {other}"),
    };
    let labels = number_after(words, "@").map(|id| Label {
        key: "id".into(),
        value: id.to_string().into(),
    });
    SelectorOptions {
        read_type,
        is_read: words[0] != "write",
        stale_read: words[0] == "stale",
        has_attempt_timeout: words.contains(&"T"),
        leader_only: words.contains(&"leaderonly"),
        forwarding: words.contains(&"fwd"),
        labels: labels.into_iter().collect::<Vec<_>>().leak(),
        stores: &[],
        busy_threshold_ms: if words.contains(&"thr") { 10 } else { 0 },
        ..SelectorOptions::default()
    }
}

fn number_after(words: &[&str], prefix: &str) -> Option<u64> {
    let number = |word: &&str| word.strip_prefix(prefix)?.parse().ok();
    words.iter().find_map(number)
}

/// Fails the attempt at `target` with the error of this name.
fn fail(
    selector: &mut Selector<'_>,
    target: &SelectedReplica<'_>,
    name: &str,
    now: Instant,
) -> RegionVerdict {
    let found = match name {
        "D" => Liveness::Unreachable,
        "D!" => Liveness::Reachable,
        _ => return selector.on_region_error(&error(name), now),
    };
    let timeout = TransportError::Deadline {
        address: target.endpoint.address().clone(),
        sent: true,
    };
    match selector.on_transport_error(&timeout, now) {
        verdict if verdict.then == RetryDecision::Probe => probed(selector, found, now),
        verdict => verdict,
    }
}

fn error(name: &str) -> RegionError {
    if let Some(store_id) = number_after(&[name], "N") {
        let leader = Some(metapb::Peer {
            id: store_id + 100,
            store_id,
            ..Default::default()
        });
        return RegionError::NotLeader { leader };
    }
    let mut error = errorpb::Error::default();
    let busy = |estimated_wait_ms| errorpb::ServerIsBusy {
        estimated_wait_ms,
        ..Default::default()
    };
    match name {
        "N" => error.not_leader = Some(Default::default()),
        "B" => error.server_is_busy = Some(busy(0)),
        "W" => error.server_is_busy = Some(busy(10)),
        "X" => error.data_is_not_ready = Some(Default::default()),
        "K" => error.stale_command = Some(Default::default()),
        "F" => error.flashback_in_progress = Some(Default::default()),
        "M" => error.region_not_found = Some(Default::default()),
        "I" => error.region_not_initialized = Some(Default::default()),
        "U" => {}
        "MaxTs" => error.max_timestamp_not_synced = Some(Default::default()),
        other => panic!("no error {other}"),
    }
    RegionError::classify(error)
}

/// Applies the result of a probe. The verdict is client-go's, which always backs off; the sender
/// does not after an unreachable store.
fn probed(selector: &mut Selector<'_>, found: Liveness, now: Instant) -> RegionVerdict {
    let contacted = selector.target.unwrap().contacted();
    let store = selector.region.peers()[contacted].store.clone();
    store.on_probed(found, now);
    selector.on_probed(found, now);
    RegionVerdict {
        then: RetryDecision::Backoff(BackoffKind::TikvRpc),
        effects: Default::default(),
    }
}

/// The store to which a request goes first.
fn first_store(world: &World, options: SelectorOptions<'_>, seed: u64) -> u64 {
    let random = Random::new(seed);
    let mut selector = Selector::new(&world.region, options, &random);
    selector.next(world.now).unwrap().store.id()
}

fn first_stores(world: &World, options: SelectorOptions<'_>) -> BTreeSet<u64> {
    (0..20)
        .map(|seed| first_store(world, options, seed))
        .collect()
}
