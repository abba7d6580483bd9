//! Regions that a feed can't reach for a while: at its start, and at the limit of a store.

use std::num::NonZeroU32;

use futures_util::future::{join, join_all};
use tikv_mock::Failure;
use tikv_tests::kit::{clear_rules, fail_for_key};

use super::*;
use crate::{calm, client_with};

#[test]
fn a_feed_starts_after_half_of_the_timeout_without_the_regions_that_are_not_reached() {
    for failure in [
        Failure::NotLeader,
        Failure::ServerIsBusy,
        Failure::Delay(MINUTE),
    ] {
        for range in ["a".."f", "d".."f"] {
            calm(&["c", "d"]).run(async |sim| {
                let client = client_with(&sim, |_| {}).await?;
                fail_for_key(&sim, "Get", "d", failure.clone());
                let starting = client.with_timeout(4 * SECOND).watch(range.clone());
                let started = sim.within(3 * SECOND, starting.into_future()).await;
                let mut feed = started.expect("it starts after half of the timeout")?;

                clear_rules(&sim);
                let last = write(&client, &[("e", "1")]).await?;
                assert_eq!(until(&mut feed, last).await?, "e=1", "{failure:?}");
                Ok(())
            });
        }
    }
}

/// The reason for which a feed sends a request while its store is at the limit.
#[derive(Clone, Copy, Debug)]
enum Need {
    Start,
    Split,
    Lock,
}

#[test]
fn a_feed_returns_no_error_while_other_calls_fill_the_limit_of_a_store_for_seconds() {
    for need in [Need::Start, Need::Split, Need::Lock] {
        let run = calm(&[]).configure(|config| config.stores = 1);
        run.run(async |sim| {
            let limit = NonZeroU32::new(4);
            let client = client_with(&sim, |config| config.stores.max_in_flight = limit).await?;
            let other = client_with(&sim, |_| {}).await?;
            let mut feed = client.watch("a".."f").await?;
            time_to_present(&sim, &client, &mut feed).await?;
            fail_for_key(&sim, "Get", "x", Failure::Delay(20 * SECOND));
            let snapshot = client.snapshot().await?;
            let reads = join_all((0..4).map(|_| snapshot.get("x")));

            let following = async {
                sim.sleep(SECOND).await;
                match need {
                    Need::Start => feed = client.watch("a".."f").await?,
                    Need::Split => sim.cluster().split_at("c"),
                    Need::Lock => {
                        let txn = other.begin_with(tikv_core::TransactionOptions::pipelined());
                        let txn = txn.await?;
                        txn.put("b", "1").await?;
                        txn.flush().await?;
                        let holding = time_to_present(&sim, &client, &mut feed);
                        assert_eq!(sim.within(15 * SECOND, holding).await, None);
                        txn.rollback().await?;
                    }
                }
                let last = write(&other, &[("d", "1")]).await?;
                until(&mut feed, last).await
            };
            let (_, changes) = join(reads, following).await;
            assert_eq!(changes, Ok("d=1".to_owned()), "{need:?}");
            Ok(())
        });
    }
}
