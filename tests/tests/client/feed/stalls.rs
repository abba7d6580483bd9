//! Locks that hold a feed back.

use tikv_core::driver::Event;
use tikv_core::{KeyRange, TransactionOptions};

use super::{MINUTE, Observer, SECOND, until, write};
use crate::{calm, lock_on};

#[test]
fn abandoned_locks_are_removed_in_one_round() {
    calm(&["c"]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."e").await?;
        for index in 0..50 {
            sim.cluster().leave_lock(format!("b{index}"), SECOND);
        }
        let (last, began) = (write(&client, &[("d", "1")]).await?, sim.now());
        assert_eq!(until(&mut feed, last).await?, "d=1");
        assert!(sim.now().since(began) < 12 * SECOND);
        sim.cluster().assert_no_locks();
        Ok(())
    });
}

/// The store ignores the bounds of a range without an end.
#[test]
fn a_feed_without_an_end_also_removes_locks_before_its_start() {
    calm(&["s"]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("u"..).await?;
        sim.cluster().leave_lock("t", SECOND);
        let last = write(&client, &[("s", "1"), ("v", "1")]).await?;
        assert_eq!(until(&mut feed, last).await?, "v=1");
        assert_eq!(lock_on(&sim, "t"), None);
        Ok(())
    });
}

#[test]
fn an_open_transaction_is_awaited_and_reported() {
    calm(&[]).run(async |sim| {
        let range = KeyRange::prefix("k/");
        (1..20).for_each(|index| sim.cluster().split_at(format!("k/{index:02}")));
        let (observer, client) = Observer::connect(&sim, None).await?;
        let mut feed = client.watch(range).await?;
        let open = client.begin_with(TransactionOptions::pipelined()).await?;
        open.put("k/open", "1").await?;
        open.flush().await?;
        write(&client, &[("k/later", "1")]).await?;
        sim.sleep(100 * SECOND).await;

        let events = observer.events();
        assert_eq!(events.len(), 3);
        let expected = Some(("k/open".into(), open.start_timestamp()));
        let is_right =
            |it: &Event| matches!(it, Event::FeedBlocked { lock, .. } if *lock == expected);
        assert!(events.iter().all(is_right), "{events:?}");
        // Nor were the regions that share its resolved timestamp scanned again.
        assert_eq!(observer.causes(), ["start"; 20]);
        let last = open.commit().await?.commit_ts.unwrap();
        assert_eq!(until(&mut feed, last).await?, "k/later=1 k/open=1");
        Ok(())
    });
}

#[test]
fn a_new_registration_ends_the_wait_for_a_lock_that_is_gone() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let mut feed = client.watch("a".."e").await?;
        feed.try_next().await?;
        assert!(sim.cluster().change_data().remember_missing_lock("b"));
        let last = write(&client, &[("d", "1")]).await?;
        assert_eq!(until(&mut feed, last).await?, "d=1");
        assert_eq!(observer.causes(), ["start", "stall"]);
        Ok(())
    });
}

#[test]
fn a_lock_that_another_subscriber_keeps_in_the_store_is_reported() {
    calm(&[]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let (mut feed, _other) = (client.watch("a".."e").await?, client.watch("e".."g").await?);
        feed.try_next().await?;
        assert!(sim.cluster().change_data().remember_missing_lock("b"));
        let last = write(&client, &[("d", "1")]).await?;
        sim.sleep(MINUTE).await;
        let events = observer.events();
        assert!(
            matches!(events[..], [Event::FeedBlocked { lock: None, .. }]),
            "{events:?}"
        );
        // As the log advises.
        assert!(sim.cluster().move_leader_of("b"));
        assert_eq!(until(&mut feed, last).await?, "d=1");
        Ok(())
    });
}

#[test]
fn abandoned_locks_are_removed_although_no_registration_lasts() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let mut feed = client.watch("a".."e").await?;
        sim.cluster().leave_lock("b", SECOND);
        let last = write(&client, &[("d", "1")]).await?;
        for _ in 0..5 {
            sim.sleep(3 * SECOND).await;
            assert!(sim.cluster().move_leader_of("b"));
        }
        assert_eq!(lock_on(&sim, "b"), None);
        assert_eq!(until(&mut feed, last).await?, "d=1");
        Ok(())
    });
}

#[test]
fn an_open_transaction_in_many_regions_is_not_checked_in_each() {
    calm(&[]).run(async |sim| {
        let keys = Vec::from_iter((0..100).map(|index| format!("k/{index:02}")));
        keys.iter().for_each(|key| sim.cluster().split_at(key));
        let client = sim.client().await?;
        let _feed = client.watch(KeyRange::prefix("k/")).await?;
        let open = client.begin_with(TransactionOptions::pipelined()).await?;
        open.batch_put(keys.iter().map(|key| (key, "1"))).await?;
        open.flush().await?;
        let before = sim.cluster().requests();
        sim.sleep(MINUTE / 2).await;
        // Five rounds, each with a scan and a check in 16 regions.
        assert!(sim.cluster().requests() - before < 200);
        Ok(open.rollback().await?)
    });
}

#[test]
fn an_older_transaction_that_writes_later_does_not_hide_abandoned_locks() {
    calm(&[]).run(async |sim| {
        let keys = Vec::from_iter((0..40).map(|index| format!("k/{index:02}")));
        keys.iter().for_each(|key| sim.cluster().split_at(key));
        let client = sim.client().await?;
        let mut feed = client.watch(KeyRange::prefix("k/")).await?;
        let open = client.begin_with(TransactionOptions::pipelined()).await?;
        sim.sleep(3 * SECOND).await;
        sim.cluster().leave_lock("k/39", 20 * SECOND);
        let last = write(&client, &[("k/00/early", "1")]).await?;
        sim.sleep(3 * SECOND).await;
        open.batch_put(keys[..20].iter().map(|key| (key, "1")))
            .await?;
        open.flush().await?;
        sim.sleep(MINUTE / 2).await;
        assert_eq!(lock_on(&sim, "k/39"), None);
        assert_eq!(until(&mut feed, last).await?, "k/00/early=1");
        Ok(open.rollback().await?)
    });
}

#[test]
fn an_older_open_lock_is_not_taken_for_a_missing_one_after_a_leader_change() {
    calm(&["m"]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let _feed = client.watch("a".."q").await?;
        let older = client.begin_with(TransactionOptions::pipelined()).await?;
        sim.sleep(3 * SECOND).await;
        let newer = client.begin_with(TransactionOptions::pipelined()).await?;
        newer.put("n", "1").await?;
        newer.flush().await?;
        sim.sleep(10 * SECOND).await;
        older.put("b", "1").await?;
        older.flush().await?;

        // The new leader resolves only up to the start of `older`.
        assert!(sim.cluster().move_leader_of("b"));
        sim.sleep(4 * MINUTE).await;
        let causes = observer.causes();
        assert!(!causes.contains(&"stall"), "{causes:?}");
        let is_split = |it: &Event| matches!(it, Event::FeedSplitForLock { .. });
        assert_eq!(observer.record.events.count_if(is_split), 0);
        older.rollback().await?;
        newer.rollback().await?;
        Ok(())
    });
}
