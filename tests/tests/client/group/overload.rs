//! Slow stores, and more calls than groups can take.

use super::*;
use crate::fail;

#[test]
fn a_slow_store_fails_no_call_that_has_time_for_one_commit() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?.with_timeout(50 * WAY);
        fail(&sim, "Prewrite", Failure::Delay(35 * WAY));
        let put = async |index: u32| {
            sim.sleep(WAY / 2 * index).await;
            client.put(format!("b{index}"), "1").await
        };
        try_join_all((0..200).map(put)).await?;
        Ok(())
    });
}

#[test]
fn full_groups_do_not_wait_for_each_other() {
    calm(&[]).run(async |sim| {
        let (client, value) = (grouping(&sim).await?, Bytes::from(vec![0; 70_000]));
        let puts = (0..30).map(|index| client.put(format!("b{index}"), value.clone()));
        within(&sim, 2 * TRIP, try_join_all(puts)).await?;
        Ok(())
    });
}

#[test]
fn an_overloaded_key_keeps_its_commit_rate_and_excess_calls_fail_definitely() {
    // A group of 256 takes 80 ms: less than a tenth of the first timeout, and more of the second.
    for timeout in [SECOND, SECOND / 4] {
        calm(&[]).run(async |sim| {
            let client = grouping(&sim).await?.with_timeout(timeout);
            let _idle = idle_calls(&client);
            fail(&sim, "Prewrite", Failure::Delay(2 * TRIP));
            let burst = async |index: u32| {
                sim.sleep(WAY * index).await;
                join_all((0..64).map(|_| client.put("k", "1"))).await
            };
            let results = join_all((0..200).map(burst)).await.concat();
            let errors = Vec::from_iter(results.iter().filter_map(|it| it.as_ref().err()));
            assert!(
                (1..=results.len() / 2).contains(&errors.len()),
                "{}",
                errors.len()
            );
            // Only the group after the last burst has no new calls to take.
            let (open, definite): (Vec<&Error>, Vec<_>) =
                errors.into_iter().partition(|it| it.is_undetermined());
            assert!(open.len() <= 256, "{}", open.len());
            assert!(
                definite
                    .iter()
                    .all(|it| matches!(it, Error::DeadlineExceeded(_)))
            );
            assert!(
                definite[0].to_string().contains("on the same key"),
                "{}",
                definite[0]
            );
            Ok(())
        });
    }
}

#[test]
fn a_slow_read_is_not_repeated() {
    calm(&[]).run(async |sim| {
        let client = grouping(&sim).await?.with_timeout(SECOND);
        let _idle = idle_calls(&client);
        let requests = Requests::record(&sim);
        fail(&sim, "BatchGet", Failure::Delay(SECOND * 4 / 5));
        try_join_all((0..50).map(|index| client.update(format!("b{index}"), increment))).await?;
        assert_eq!(requests.count_any(&["Get", "BatchGet"]), 1);
        Ok(())
    });
}

#[test]
fn a_counter_on_a_slow_store_keeps_its_rate_also_after_a_conflict() {
    for is_disturbed in [false, true] {
        calm(&[]).run(async |sim| {
            // A group takes over a quarter of the timeout, and each call has time for three.
            let client = grouping(&sim).await?.with_timeout(SECOND);
            let other = grouping(&sim).await?;
            let _idle = idle_calls(&client);
            let requests = Requests::record(&sim);
            fail(&sim, "Prewrite", Failure::Delay(11 * TRIP));
            let update = async |index: u32| {
                sim.sleep(TRIP * index).await;
                if is_disturbed && index == 50 {
                    other.put("k", "0").await?;
                }
                client.update("k", increment).await
            };
            let results = join_all((0..400).map(update)).await;
            // A lost attempt may cost the calls of that moment their time.
            let unaffected = if is_disturbed { 150 } else { 0 };
            assert!(results[unaffected..].iter().all(Result::is_ok));
            assert!(requests.count("Get") <= 100, "{}", requests.count("Get"));
            Ok(())
        });
    }
}
