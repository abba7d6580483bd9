//! The calls that share a commit, and the limits of a group.

use std::collections::BTreeSet;

use tikv_core::stats::Stats;
use tikv_core::{CommitMode, DiskFullPolicy, Priority};

use super::*;
use crate::ClientRecord;

#[test]
fn a_call_that_is_alone_sends_the_same_requests_at_the_same_times() {
    let traces = std::cell::RefCell::new(Vec::new());
    for has_option in [false, true] {
        calm(&["m"]).run(async |sim| {
            let (record, mut client) = ClientRecord::connect(&sim).await?;
            if has_option {
                client = client.with_group_commit();
            }
            client.with_timeout(SECOND).put("k", "1").await?;
            client.update("z", increment).await?;
            client.update("k", |_| Update::Keep).await?;
            client.delete("k").await?;
            // Two calls on different keys of a region are alone too.
            try_join_all(["k", "l", "z"].map(|key| client.put(key, "2"))).await?;
            let trace = (
                format!("{:?}", record.requests.all()),
                record.timestamp_count(),
            );
            traces.borrow_mut().push(trace);
            Ok(())
        });
    }
    assert_eq!(traces.borrow()[0], traces.borrow()[1]);
}

#[test]
fn concurrent_calls_share_a_commit_without_a_delay() {
    for run in [calm(&[]), calm(&[]).keyspace("shop")] {
        run.run(async |sim| {
            let (client, requests) = (grouping(&sim).await?, Requests::record(&sim));
            let (put, updated) = within(
                &sim,
                3 * TRIP,
                join(puts(&client, 20), increments(&client, 20)),
            )
            .await;
            assert_eq!(sizes(&requests), [1, 1, 19]);
            let (put, updated) = (put?, updated?);
            assert!(updated.iter().all(|it| it.committed == put[19]));
            let seen = BTreeSet::from_iter(updated.into_iter().map(|it| number(it.previous)));
            assert_eq!(seen, BTreeSet::from_iter(0..20));
            assert_eq!(number(client.get("k").await?), 20);
            Ok(())
        });
    }
}

#[test]
fn a_new_client_forms_groups_within_regions() {
    calm(&["b2"]).run(async |sim| {
        let client = client_with(&sim, |_| {}).await?.with_group_commit();
        let requests = Requests::record(&sim);
        assert!(
            puts(&client, 200)
                .await?
                .iter()
                .all(|it| it.mode == CommitMode::OnePhase)
        );
        assert!(requests.count("Prewrite") <= 20, "{:?}", sizes(&requests));
        Ok(())
    });
}

#[test]
fn grouped_calls_succeed_after_their_region_splits() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        sim.cluster().split_at("b2");
        puts(&client, 30).await?;
        assert_eq!(
            client.snapshot().await?.scan("b"..).into_vec().await?.len(),
            30
        );
        sim.sleep(SECOND).await;
        assert!(
            puts(&client, 30)
                .await?
                .iter()
                .all(|it| it.mode == CommitMode::OnePhase)
        );
        Ok(())
    });
}

#[test]
fn a_group_is_bounded_in_calls_and_bytes() {
    calm(&[]).run(async |sim| {
        let (client, requests) = (grouping(&sim).await?, Requests::record(&sim));
        let _idle = idle_calls(&client);
        puts(&client, 600).await?;
        assert_eq!(sizes(&requests), [150; 4]);
        puts(&client, 1_200).await?;
        assert_eq!(sizes(&requests).into_iter().max(), Some(256));
        increments(&client, 600).await?;
        assert_eq!(sizes(&requests), [1, 1, 1]);

        let (value, keys) = (Bytes::from(vec![0; 30_000]), || {
            (0..12).map(|it| format!("c{it}"))
        });
        try_join_all(keys().map(|key| client.put(key, value.clone()))).await?;
        assert_eq!(sizes(&requests), [4, 4, 4]);
        try_join_all(keys().map(|key| client.update(key, |_| Update::put(value.clone())))).await?;
        assert_eq!(sizes(&requests), [4, 4, 4]);
        Ok(())
    });
}

#[test]
fn a_group_keeps_the_configured_size_of_transactions() {
    calm(&[]).run(async |sim| {
        let limit = |config: &mut tikv_core::ProtocolConfig| {
            (config.txn.max_bytes, config.txn.max_entry_bytes) = (9, 9);
        };
        let client = client_with(&sim, limit).await?.with_group_commit();
        client.get("a").await?;
        let requests = Requests::record(&sim);
        puts(&client, 8).await?;
        assert_eq!(sizes(&requests), [1, 1, 3, 3]);
        Ok(())
    });
}

#[test]
fn calls_share_a_group_only_if_all_options_but_the_timeout_are_equal() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?;
        let _idle = idle_calls(&client);
        for (other, shares) in [
            (client.with_timeout(SECOND), true),
            (client.with_group_commit(), true),
            (client.with_priority(Priority::Low), false),
            (client.with_txn_source(1), false),
            (client.with_request_source("import"), false),
            (client.with_stats(&Stats::default()), false),
            (client.with_backoff_weight(1.try_into()?), false),
            (client.with_retries(false), false),
            (client.with_retry_timeout(SECOND), false),
        ] {
            let requests = Requests::record(&sim);
            try_join_all([client.put("k", "1"), other.put("l", "1")]).await?;
            assert_eq!(sizes(&requests) == [2], shares);
        }
        let one_policy = client.with_disk_full(DiskFullPolicy::AllowedOnAlmostFull);
        let _idle = idle_calls(&one_policy);
        for (client, expected) in [(&client, &[1, 1][..]), (&one_policy, &[2])] {
            let requests = Requests::record(&sim);
            futures_util::try_join!(client.put("k", "1"), client.delete("l"))?;
            assert_eq!(sizes(&requests), expected);
        }
        Ok(())
    });
}

#[test]
fn callers_that_call_again_stay_in_one_group() {
    calm(&[]).run(async |sim| {
        let (client, requests) = (grouping(&sim).await?, Requests::record(&sim));
        let _idle = idle_calls(&client);
        let caller = async |index: u32| {
            for _ in 0..20 {
                sim.sleep(WAY / 16 * index).await;
                client.update("k", increment).await.unwrap();
            }
        };
        join_all((0..16).map(caller)).await;
        assert_eq!(number(client.get("k").await?), 320);
        assert!(
            requests.count("Prewrite") <= 24,
            "{}",
            requests.count("Prewrite")
        );
        Ok(())
    });
}
