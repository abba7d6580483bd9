//! Access paths, as client-go's `replica_selector_test.go` pins them, and what this selector does
//! differently.
//!
//! A line is one request: `what it is | errors, one per attempt | attempts | outcome`. Three
//! voters on stores 1 to 3, the leader on store 1, equals are taken in order. An attempt is a
//! store with `L` (plain), `R` (replica read) or `S` (stale read). A line that begins with `+`
//! goes on with the cluster of the line before.
//!
//! | request | |
//! |---|---|
//! | `read` `write` `follower` `mixed` `prefer` `learner` `stale` | a leader read, a prewrite, … |
//! | `T` | the caller limited the time |
//! | `@2` | stores labelled 2 are preferred |
//! | `thr` | replicas busy for more than 10 ms are avoided |
//! | `l2` | store 2 leads |
//! | `slow1` | store 1 is slow |
//! | `lost1` | store 1 did not respond before, and its region was loaded again since |
//! | `failed1` | store 1 failed after its region was loaded |
//! | `one` | a region of one replica |
//! | `leaderonly` | never a replica read |
//! | `fwd` | a leader that can't be reached gets requests through another store, which is `2>1L` |
//!
//! | error | |
//! |---|---|
//! | `N` `N3` | not leader, without and with a hint |
//! | `B` `W` | busy, without and with an estimate of 10 ms |
//! | `D` | no response in time; the store does not respond to a probe either |
//! | `D!` | no response in time, but the store responds to a probe |
//! | `X` `K` `F` | data not ready, stale command, flashback |
//! | `M` `I` `U` | region not found, region not initialized, unknown |
//!
//! The outcome is `ok`, `fake` (no replica is left) or what the caller gets, then the backoffs,
//! then `x` if the region is invalid.

mod access_paths;
mod limits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::{errorpb, metapb};

use super::selector::*;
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
                labels: [("id", id), ("zone", id % 2)]
                    .map(|(key, value)| metapb::StoreLabel {
                        key: key.into(),
                        value: value.to_string(),
                    })
                    .into(),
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
        let leader = number_after(words, "l").unwrap_or(1) as usize;
        if let Some(slow) = number_after(words, "slow") {
            stores.get_or_add(slow).health().mark_slow(now);
        }
        let data = RegionData {
            leader: Some(peers[leader - 1]),
            meta: metapb::Region {
                id: 9,
                region_epoch: Some(Default::default()),
                peers,
                ..Default::default()
            },
            ..Default::default()
        };
        if let Some(lost) = number_after(words, "lost") {
            let store = stores.get_or_add(lost);
            store.on_probed(Liveness::Unreachable, None, now);
        }
        let region = CachedRegion::build(data, &stores, RegionTtl::new(7), now).unwrap();
        if let Some(failed) = number_after(words, "failed") {
            let store = stores.get_or_add(failed);
            store.fail(store.fail_epoch(), now);
        }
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

    fn run(&self, words: &[&str], errors: &str) -> (String, String) {
        let mut selector = self.selector(words);
        let mut errors = errors.split(',').filter(|e| !e.is_empty());
        let mut attempts = Vec::new();
        let mut deferred: BTreeMap<&str, u32> = BTreeMap::new();
        let mut back_off = |kind: BackoffKind| *deferred.entry(short(kind)).or_default() += 1;
        let outcome = loop {
            let Some(target) = selector.next(self.now) else {
                if let Some(last) = selector.longest_deferred() {
                    back_off(last.kind);
                }
                break "fake".to_owned();
            };
            assert!(!(target.stale_read && target.replica_read));
            if let Some(first) = &target.backoff {
                back_off(first.kind);
            }
            let how = match (target.replica_read, target.stale_read) {
                (true, _) => 'R',
                (_, true) => 'S',
                _ => 'L',
            };
            let via = target.via.as_ref();
            let via = via.map_or_else(String::new, |via| format!("{}>", via.store.id()));
            attempts.push(format!("{via}{}{how}", target.store.id()));
            assert!(attempts.len() < 40, "never ends: {attempts:?}");
            let Some(error) = errors.next() else {
                selector.on_success();
                break "ok".to_owned();
            };
            let verdict = fail(&mut selector, &target, error, self.now);
            match verdict.then {
                RetryDecision::Retry | RetryDecision::Postpone(_) => {}
                RetryDecision::Backoff(kind) => back_off(kind),
                RetryDecision::Relocate => break "returned".to_owned(),
                RetryDecision::Fail => break "failed".to_owned(),
                RetryDecision::Probe | RetryDecision::Close => {
                    break format!("{:?}", verdict.then);
                }
            }
        };
        let deferred = deferred
            .iter()
            .map(|(kind, count)| format!(" {kind}*{count}"));
        let mut outcome = outcome + &deferred.collect::<String>();
        if self.region.invalid_reason().is_some() {
            outcome += " x";
        }
        (attempts.join(" "), outcome)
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
        "Merging" => error.proposal_in_merging_mode = Some(Default::default()),
        "ReadIndex" => error.read_index_not_ready = Some(Default::default()),
        "DiskFull" => error.disk_full = Some(Default::default()),
        "KeyNotInRegion" => error.key_not_in_region = Some(Default::default()),
        "EpochNotMatch" => error.epoch_not_match = Some(Default::default()),
        "StoreNotMatch" => error.store_not_match = Some(Default::default()),
        "RaftEntryTooLarge" => error.raft_entry_too_large = Some(Default::default()),
        "Recovery" => error.recovery_in_progress = Some(Default::default()),
        "FlashbackNotPrepared" => error.flashback_not_prepared = Some(Default::default()),
        "IsWitness" => error.is_witness = Some(Default::default()),
        "MismatchPeerId" => error.mismatch_peer_id = Some(Default::default()),
        "Buckets" => error.bucket_version_not_match = Some(Default::default()),
        other => panic!("no error {other}"),
    }
    RegionError::classify(error)
}

fn short(kind: BackoffKind) -> &'static str {
    match kind {
        BackoffKind::RegionScheduling => "rs",
        BackoffKind::TikvServerBusy => "busy",
        BackoffKind::TikvRpc => "rpc",
        BackoffKind::RegionMiss => "miss",
        BackoffKind::RegionNotInitialized => "rni",
        BackoffKind::TikvDiskFull => "disk",
        other => other.name(),
    }
}

fn check(table: &str) {
    let mut world = None;
    let mut wrong = Vec::new();
    for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [request, errors, attempts, outcome] = columns[..] else {
            panic!("not a line: {line}");
        };
        let (goes_on, request) = match request.strip_prefix('+') {
            Some(request) => (true, request),
            None => (false, request),
        };
        let words: Vec<&str> = request.split_whitespace().collect();
        if !goes_on {
            world = Some(World::new(&words));
        }
        let world = world.as_ref().unwrap();
        let got = world.run(&words, errors);
        if got != (attempts.to_owned(), outcome.to_owned()) {
            wrong.push(format!("{line}\n    got: {} | {}", got.0, got.1));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// Applies the result of a probe. The verdict is client-go's, which always backs off; the sender
/// does not after an unreachable store.
fn probed(selector: &mut Selector<'_>, found: Liveness, now: Instant) -> RegionVerdict {
    let contacted = selector.target.unwrap().contacted();
    let store = selector.region.peers()[contacted].store.clone();
    store.on_probed(found, None, now);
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
