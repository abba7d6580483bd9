//! `update`: its decisions, round trips, contention and failures.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use tikv_core::{CommitMode, Error, ErrorKind, Transaction, Update};
use tikv_mock::Failure;
use tikv_mock::check::Violation;

use crate::{WAY, calm, client_with, fail_once, uneven};

const ROUND_TRIP: Duration = WAY.saturating_mul(2);
const SECOND: Duration = Duration::from_secs(1);

/// Makes the value one byte longer.
fn grow(old: Option<Bytes>) -> Update {
    Update::put([&old.unwrap_or_default()[..], b"+"].concat())
}

#[test]
fn an_update_takes_three_round_trips_if_it_writes_and_two_otherwise() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        client.put("other", "1").await?;
        for (decision, previous, value, trips) in [
            (Update::Keep, None, None, 2),
            (Update::put("1"), None, Some("1"), 3),
            (Update::Keep, Some("1"), Some("1"), 2),
            (Update::put(""), Some("1"), Some(""), 3),
            (Update::Delete, Some(""), None, 3),
            (Update::Delete, None, None, 3),
        ] {
            let began = sim.now();
            let updated = client.update("k", |_| decision.clone()).await?;
            assert_eq!(sim.now() - began, trips * ROUND_TRIP, "{decision:?}");
            assert_eq!(updated.previous, previous.map(Bytes::from));
            assert_eq!(updated.value, value.map(Bytes::from));
            assert_eq!(updated.committed.commit_ts.is_some(), trips == 3);
            assert_eq!(client.get("k").await?, updated.value);
        }
        Ok(())
    });
}

#[test]
fn an_update_uses_only_the_configured_commit_protocols() {
    for (async_commit, mode, trips) in [
        (true, CommitMode::Async, 3),
        (false, CommitMode::TwoPhase, 5),
    ] {
        calm(&[]).run(async |sim| {
            let client = client_with(&sim, |it| {
                (it.txn.async_commit, it.txn.one_pc) = (async_commit, false)
            });
            let client = client.await?;
            client.put("other", "1").await?;
            let began = sim.now();
            assert_eq!(client.update("k", grow).await?.committed.mode, mode);
            assert_eq!(sim.now() - began, trips * ROUND_TRIP);
            Ok(())
        });
    }
}

#[test]
fn the_closure_runs_again_after_a_write_in_between() {
    calm(&[]).run(async |sim| {
        let (client, mut seen) = (sim.client().await?, Vec::new());
        let change = |old: Option<Bytes>| {
            if seen.is_empty() {
                sim.cluster().put("k", "theirs");
            }
            seen.push(old.clone());
            grow(old)
        };
        let updated = client.update("k", change).await?;
        assert_eq!(seen, [None, Some("theirs".into())]);
        assert_eq!(updated.value, Some("theirs+".into()));
        Ok(())
    });
}

#[test]
fn updates_of_one_client_take_turns_after_a_conflict() {
    calm(&[]).run(async |sim| {
        let (client, runs) = (sim.client().await?, Cell::new(0));
        client.put("k", "").await?;
        let counted = |old| {
            runs.set(runs.get() + 1);
            grow(old)
        };
        let began = sim.now();
        try_join_all((0..20).map(|_| client.update("k", counted))).await?;
        assert_eq!(client.get("k").await?.map(|it| it.len()), Some(20));
        let took = sim.now() - began;
        assert!(
            runs.get() < 2 * 20 && took <= (3 * 20 + 3) * ROUND_TRIP,
            "{took:?}"
        );

        // Those that write nothing, or other keys, wait for none.
        let began = sim.now();
        try_join_all((0..50).map(|_| client.update("k", |_| Update::Keep))).await?;
        try_join_all((0..20).map(|key| client.update([key], grow))).await?;
        assert!(sim.now() - began <= 6 * ROUND_TRIP);
        Ok(())
    });
}

#[test]
fn an_overloaded_key_keeps_its_throughput() {
    // It can take a write in 60 ms, or in 80 ms with `transact`.
    for (interval_ms, is_update) in [(50, true), (10, true), (50, false), (10, false)] {
        calm(&[]).run(async |sim| {
            let client = sim.client().await?;
            client.put("k", "").await?;
            let (client, calls) = (client.with_timeout(SECOND / 2), 10_000 / interval_ms);
            let change = async |txn: Transaction| {
                let old = txn.get("k").await?.unwrap_or_default();
                txn.put("k", [&old[..], b"+"].concat()).await
            };
            let call = async |number: u64| {
                sim.sleep(Duration::from_millis(number * interval_ms)).await;
                match is_update {
                    true => client.update("k", grow).await.map(drop),
                    false => client.transact(change).await,
                }
            };
            let results = join_all((0..calls).map(call)).await;
            let second_half = &results[results.len() / 2..];
            let committed = second_half.iter().filter(|it| it.is_ok()).count();
            assert!(
                committed >= 50,
                "{committed} in 5 s; {interval_ms} ms, {is_update}"
            );
            for error in results.iter().filter_map(|it| it.as_ref().err()) {
                assert!(error.is_temporary() || error.is_undetermined(), "{error}");
            }
            Ok(())
        });
    }
}

#[test]
fn no_update_is_lost_among_many_clients_and_long_queues() {
    for (seed, clients, calls) in [(1, 4, 10), (2, 1, 200), (3, 3, 60)] {
        uneven(seed).run(async |sim| {
            let all = try_join_all((0..clients).map(|_| client_with(&sim, |_| ()))).await?;
            let runs = Cell::new(0);
            let counted = |old| {
                runs.set(runs.get() + 1);
                grow(old)
            };
            let updates = (0..calls * clients).map(|n| all[n % clients].update("k", counted));
            try_join_all(updates).await?;
            assert_eq!(
                all[0].get("k").await?.map(|it| it.len()),
                Some(calls * clients)
            );
            assert!(runs.get() < 4 * calls * clients, "{}", runs.get());
            Ok(())
        });
    }
}

#[test]
fn an_update_whose_response_is_lost_is_applied_once() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        assert_eq!(client.update("k", grow).await?.value, Some("+".into()));
        fail_once(&sim, "Prewrite", Failure::LoseReply);
        let lost = client.with_retries(false).update("k", grow).await;
        assert!(lost.unwrap_err().is_undetermined());
        assert_eq!(client.get("k").await?, Some("++".into()));
        Ok(())
    });
}

#[test]
fn an_update_waits_for_a_pessimistic_lock_and_then_sees_its_write() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let holder = client.begin_pessimistic().await?;
        holder.put("k", "held").await?;
        let commit = async {
            sim.sleep(2 * SECOND).await;
            holder.commit().await
        };
        let (updated, committed) = join(client.update("k", grow), commit).await;
        assert!(committed.is_ok());
        assert_eq!(updated?.value, Some("held+".into()));
        Ok(())
    });
}

#[test]
fn a_failed_update_writes_nothing_and_an_update_can_be_spawned() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.txn.max_entry_bytes = 100).await?;
        let own = Violation::new("own", "");
        assert_eq!(client.try_update("k", |_| Err(own.clone())).await, Err(own));
        // The closure's own error is no conflict of this call, even if it looks like one.
        let (first, second) = (client.begin().await?, client.begin().await?);
        first.put("c", "1").await?;
        second.put("c", "2").await?;
        first.commit().await?;
        let conflict = second.commit().await.unwrap_err();
        assert_eq!(
            client.try_update("k", |_| Err(conflict.clone())).await,
            Err(conflict)
        );
        let large = client.update("k", |_| Update::put(vec![0; 200])).await;
        assert_eq!(large.unwrap_err().kind(), ErrorKind::TooLarge);

        let clone = client.clone();
        let task = sim.spawn(async move {
            let (suffix, mut runs) = (String::from("!"), 0);
            let change = |_| {
                runs += 1;
                Update::put(suffix.clone())
            };
            clone
                .update("k", change)
                .await
                .map(|it| (it.previous, runs))
        });
        assert_eq!(task.await?, (None, 1));
        client.clone().close(Duration::ZERO).await;
        assert_eq!(client.update("k", grow).await, Err(Error::Closed));
        Ok(())
    });
}
