//! The table of region errors and transport errors: the verdict for each on each route.

use super::*;
use crate::base::{BackoffKind, Error, TransportError};
use crate::health::Liveness;
use crate::routing::region_error::Hint;
use tikv_proto::errorpb;

use BackoffKind::{
    MaxTsNotSynced, RegionMiss, RegionNotInitialized, RegionScheduling, TikvDiskFull,
    TikvServerBusy,
};
use Effect::{CountFastRetry, DropBusyThreshold, Invalidate, MarkSlow, SwitchLeader, UseLeader};
use InvalidReason::Other;
use RetryDecision::{Backoff, Close, Fail, Postpone, Probe, Relocate, Retry};

/// A plain request to the leader, which has responded.
fn to_leader() -> Route {
    Route {
        region: RegionVerId {
            id: 9,
            conf_ver: 5,
            ver: 5,
        },
        on_leader: true,
        leader_tried: true,
        can_retry_leader: true,
        reads_replica: false,
        has_attempt_timeout: false,
        has_busy_threshold: false,
        is_batched: false,
        has_had_fast_retry: false,
        hint: None,
    }
}

/// A replica read to which a follower has responded; the leader was not tried.
fn to_follower() -> Route {
    Route {
        on_leader: false,
        leader_tried: false,
        can_retry_leader: false,
        reads_replica: true,
        ..to_leader()
    }
}

fn hinted(hint: Hint) -> Route {
    Route {
        hint: Some(hint),
        ..to_leader()
    }
}

fn error(set: impl FnOnce(&mut errorpb::Error)) -> RegionError {
    let mut error = errorpb::Error::default();
    set(&mut error);
    RegionError::classify(error)
}

fn text(message: &str) -> RegionError {
    error(|e| e.message = message.into())
}

fn busy(wait_ms: u32, reason: &str) -> RegionError {
    error(|e| {
        e.server_is_busy = Some(errorpb::ServerIsBusy {
            estimated_wait_ms: wait_ms,
            reason: reason.into(),
            ..Default::default()
        });
    })
}

fn epoch(regions: &[(u64, u64, u64)]) -> RegionError {
    let current_regions = regions
        .iter()
        .map(|(id, conf_ver, version)| data(*id, "", "", *conf_ver, *version).meta)
        .collect();
    error(|e| e.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions }))
}

/// A field of an error that is set, without details.
fn set<T: Default>() -> Option<T> {
    Some(T::default())
}

#[track_caller]
fn check(error: &RegionError, route: Route, then: RetryDecision, effects: &[Effect]) {
    let verdict = judge(error, &route);
    assert_eq!(verdict.then, then, "{error:?} on {route:?}");
    assert_eq!(verdict.effects.to_vec(), effects, "{error:?} on {route:?}");
}

#[test]
fn every_region_error_has_its_verdict() {
    let leader = to_leader();
    let follower = to_follower();
    let timed = Route {
        has_attempt_timeout: true,
        ..leader
    };
    let threshold = Route {
        has_busy_threshold: true,
        ..leader
    };
    let batched = Route {
        is_batched: true,
        ..threshold
    };
    let repeated = Route {
        has_had_fast_retry: true,
        ..leader
    };
    let miss = Backoff(RegionMiss);
    let scheduling = Backoff(RegionScheduling);
    let too_slow = Effect::Flag(ReplicaFlag::DeadlineExceeded);

    let flag = Effect::Flag(ReplicaFlag::NotLeader);
    check(
        &error(|e| e.not_leader = set()),
        leader,
        scheduling,
        &[flag],
    );
    let moved = error(|e| e.not_leader.get_or_insert_default().leader = Some(peer(9, 2)));
    let good = hinted(Hint::Good { index: 1 });
    check(&moved, good, Retry, &[flag, Effect::Follow(1)]);
    let no_store = Invalidate(InvalidReason::StoreNotFound);
    check(&moved, hinted(Hint::Foreign), Retry, &[flag, no_store]);
    check(&moved, hinted(Hint::Unreachable), Retry, &[flag]);
    let circular = hinted(Hint::Circular { index: 1 });
    check(&moved, circular, scheduling, &[flag, SwitchLeader(1)]);

    let not_found = error(|e| e.region_not_found = set());
    let once_more = [Invalidate(Other), UseLeader, Effect::OnceMore];
    check(&not_found, follower, Retry, &once_more);
    for error in [
        not_found,
        error(|e| e.recovery_in_progress = set()),
        error(|e| e.is_witness = set()),
        error(|e| e.key_not_in_region = set()),
        error(|e| e.mismatch_peer_id = set()),
    ] {
        check(&error, leader, Relocate, &[Invalidate(Other)]);
    }
    let undetermined = error(|e| e.undetermined_result = set());
    check(&undetermined, leader, Relocate, &[]);
    let buckets = error(|e| e.bucket_version_not_match = set());
    check(&buckets, leader, Relocate, &[Effect::ReplaceBuckets]);
    let other_store = error(|e| e.store_not_match = set());
    let reconnect = [Effect::NeedCheck, Effect::Reconnect, Invalidate(Other)];
    check(&other_store, leader, Relocate, &reconnect);

    let flashback = error(|e| e.flashback_in_progress = set());
    check(&flashback, follower, Retry, &[DropBusyThreshold, UseLeader]);
    for error in [
        flashback,
        error(|e| e.flashback_not_prepared = set()),
        error(|e| e.raft_entry_too_large = set()),
        text("invalid max_ts update: 7"),
        busy(0, "txn_protocol_incompatible"),
    ] {
        check(&error, leader, Fail, &[]);
    }

    let outdated = Invalidate(InvalidReason::EpochNotMatch);
    check(&epoch(&[]), leader, Relocate, &[outdated]);
    for newer in [epoch(&[(9, 5, 6), (10, 5, 6)]), epoch(&[(10, 1, 1)])] {
        check(&newer, leader, Relocate, &[Effect::InsertRegions]);
    }
    check(&epoch(&[(9, 5, 5)]), leader, miss, &[]);
    check(&epoch(&[(9, 4, 5)]), leader, miss, &[]);
    check(&epoch(&[(10, 6, 6), (9, 6, 4)]), leader, miss, &[]);

    let backoff = Backoff(TikvServerBusy);
    let postpone = Postpone(TikvServerBusy);
    let flag = Effect::Flag(ReplicaFlag::ServerBusy);
    let stalled = busy(0, "raftstore");
    check(&stalled, leader, backoff, &[MarkSlow]);
    check(&stalled, follower, postpone, &[MarkSlow, flag]);
    let wait = Effect::EstimatedWait(Duration::from_millis(10));
    check(&busy(10, ""), leader, backoff, &[wait]);
    check(&busy(10, ""), threshold, postpone, &[wait, flag]);
    check(&busy(10, ""), batched, Relocate, &[wait]);
    let expired = busy(0, "deadline is exceeded");
    check(&expired, timed, Retry, &[too_slow]);
    check(&expired, leader, backoff, &[MarkSlow]);

    for (error, kind) in [
        (error(|e| e.disk_full = set()), TikvDiskFull),
        (
            error(|e| e.max_timestamp_not_synced = set()),
            MaxTsNotSynced,
        ),
        (
            error(|e| e.region_not_initialized = set()),
            RegionNotInitialized,
        ),
        (error(|e| e.read_index_not_ready = set()), RegionScheduling),
        (
            error(|e| e.proposal_in_merging_mode = set()),
            RegionScheduling,
        ),
    ] {
        check(&error, leader, Backoff(kind), &[]);
    }

    for error in [error(|e| e.stale_command = set()), text("something new")] {
        check(&error, leader, Retry, &[CountFastRetry]);
        check(&error, repeated, miss, &[CountFastRetry]);
    }
    let not_ready = error(|e| e.data_is_not_ready = set());
    let flag = Effect::Flag(ReplicaFlag::DataNotReady);
    check(&not_ready, follower, Retry, &[CountFastRetry, flag]);
    let expired = text("Deadline is exceeded");
    check(&expired, timed, Retry, &[too_slow]);
    check(&expired, leader, Retry, &[CountFastRetry]);
}

#[test]
fn an_error_with_several_fields_is_classified_by_the_first_in_the_table() {
    let all = error(|e| {
        e.message = "Deadline is exceeded".into();
        e.not_leader = set();
        e.undetermined_result = set();
        e.server_is_busy = set();
    });
    assert_eq!(all.label(), "undetermined_result");
    let two = error(|e| {
        e.message = "Deadline is exceeded".into();
        e.mismatch_peer_id = set();
    });
    assert_eq!(two.label(), "deadline_exceeded");
    assert_eq!(busy(5, "deadline is exceeded").label(), "deadline_exceeded");
    // As written, and nowhere else.
    assert_eq!(text("deadline is exceeded").label(), "unknown");
    assert_eq!(busy(5, "Deadline is exceeded").label(), "server_is_busy");
}

#[test]
fn every_transport_error_has_its_verdict() {
    let address: Arc<str> = "store-1:20160".into();
    let status = |code| TransportError::Status {
        address: address.clone(),
        code,
        message: "".into(),
    };
    let late = TransportError::Deadline {
        address: address.clone(),
        sent: true,
    };
    let connect = TransportError::Connect {
        address: address.clone(),
        message: "".into(),
    };
    let broken = TransportError::Broken {
        address: address.clone(),
        message: "".into(),
        sent: false,
    };
    let closed = TransportError::Closed { sent: true };
    let timed = Route {
        has_attempt_timeout: true,
        ..to_leader()
    };
    let slow = vec![Effect::Flag(ReplicaFlag::DeadlineExceeded)];
    let table: [(&TransportError, Route, RetryDecision, Vec<Effect>); 9] = [
        (&closed, timed, Close, vec![]),
        (&late, timed, Retry, slow.clone()),
        (&late, to_leader(), Probe, vec![]),
        (&status(4), timed, Retry, slow),
        (&status(4), to_leader(), Probe, vec![]),
        (&status(1), timed, Probe, vec![]),
        (&status(14), timed, Probe, vec![]),
        (&connect, timed, Probe, vec![]),
        (&broken, to_leader(), Probe, vec![]),
    ];
    for (error, route, then, effects) in table {
        let verdict = transport_verdict(error, &route);
        assert_eq!(verdict.then, then, "{error:?} on {route:?}");
        assert_eq!(verdict.effects.to_vec(), effects, "{error:?} on {route:?}");
    }
}

#[test]
fn a_store_counts_as_failed_unless_it_is_reachable_directly_or_by_forwarding() {
    for (found, can_forward, expected) in [
        (Liveness::Reachable, false, false),
        (Liveness::Reachable, true, false),
        (Liveness::Unreachable, false, true),
        (Liveness::Unreachable, true, false),
        (Liveness::Unknown, false, true),
        (Liveness::Unknown, true, true),
    ] {
        let has_failed = has_store_failed(found, can_forward);
        assert_eq!(has_failed, expected, "{found:?} {can_forward}");
    }
}

#[test]
fn may_backoff_for_region_error() {
    // Only an error that names the current regions saves the caller a backoff.
    assert_eq!(epoch(&[(9, 5, 6)]).relocation_backoff(true), None);
    assert_eq!(epoch(&[]).relocation_backoff(false), Some(RegionMiss));
    let not_leader = error(|e| e.not_leader = set());
    let max_ts = error(|e| e.max_timestamp_not_synced = set());
    for error in [not_leader, busy(0, ""), max_ts] {
        assert_eq!(
            error.relocation_backoff(false),
            Some(RegionMiss),
            "{error:?}"
        );
    }

    // That backoff takes time. After the caller's deadline it fails, and names the cause.
    let now = crate::base::Instant::ZERO;
    let cause = Error::protocol("region error");
    let back_off = |deadline| {
        let backoffer = crate::backoff::Backoffer::new(1, std::num::NonZeroU32::MIN);
        let random = crate::base::Random::new(1);
        backoffer
            .with_deadline(deadline)
            .next(RegionMiss, cause.clone(), None, now, &random)
    };
    assert!(!back_off(None).unwrap().is_zero());
    let Err(Error::DeadlineExceeded(exceeded)) = back_off(Some(now)) else {
        panic!("the deadline was ignored");
    };
    assert_eq!(exceeded.last, Some(cause));
}

#[test]
fn the_error_of_a_flashback_names_its_start_timestamp() {
    let in_progress = error(|e| {
        e.flashback_in_progress = Some(errorpb::FlashbackInProgress {
            region_id: 9,
            flashback_start_ts: 77,
        });
    });
    assert_eq!(judge(&in_progress, &to_leader()).then, Fail);
    let Error::Region(refusal) = in_progress.to_error(9, 1) else {
        panic!("no refusal")
    };
    assert_eq!(
        &*refusal.message,
        "region 9 is in flashback progress, FlashbackStartTS is 77"
    );
}

#[test]
fn a_mismatch_names_both_peers() {
    let mismatch = error(|e| {
        e.mismatch_peer_id = Some(errorpb::MismatchPeerId {
            request_peer_id: 12,
            store_peer_id: 34,
        });
    });
    let text = mismatch.to_error(9, 1).to_string();
    assert!(
        text.contains("for peer 12, but the store has peer 34"),
        "{text}"
    );
}

#[test]
fn witness_and_recovery_errors_have_their_own_backoff_kinds() {
    for (error, kind) in [
        (RegionError::IsWitness, BackoffKind::IsWitness),
        (
            RegionError::RecoveryInProgress,
            BackoffKind::RegionRecoveryInProgress,
        ),
    ] {
        assert_eq!(error.relocation_backoff(false), Some(kind));
    }
}
