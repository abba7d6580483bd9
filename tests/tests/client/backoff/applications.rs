//! The backoff for the retry loops of applications.

use std::time::Duration;

use futures_util::future::join;
use tikv_core::error::BackoffKind::{self, RegionMiss, TikvRpc, TxnLockFast};
use tikv_core::{Backoff, Jitter};
use tikv_mock::sim::Sim;

use crate::{calm, client_with, uneven};

const MS: Duration = Duration::from_millis(1);

/// The delays in milliseconds until the backoff gives up.
async fn delays(
    sim: &Sim,
    backoff: &mut Backoff,
    wait: impl AsyncFn(&mut Backoff) -> Result<(), &'static str>,
) -> Vec<u128> {
    let mut all = Vec::new();
    loop {
        let began = sim.now();
        if let Err(cause) = wait(backoff).await {
            assert_eq!((cause, sim.now()), ("cause", began));
            return all;
        }
        all.push((sim.now() - began).as_millis());
    }
}

#[test]
fn delays_double_until_the_budget_is_used_up() {
    calm(&[]).run(async |sim| {
        let mut backoff = sim.raw_client().await?.with_timeout(MS).backoff(100 * MS);
        let wait = async |it: &mut Backoff| it.wait(RegionMiss, "cause").await;
        assert_eq!(
            delays(&sim, &mut backoff, wait).await,
            [2, 4, 8, 16, 32, 38]
        );
        assert_eq!(backoff.waited(), 100 * MS);
        backoff.reset();
        assert_eq!(wait(&mut backoff).await, Ok(()));
        assert_eq!(
            delays(&sim, &mut backoff.clone(), wait).await,
            [4, 8, 16, 32, 38]
        );
        assert_eq!(backoff.waited(), 2 * MS);
        Ok(())
    });
}

#[test]
fn custom_delays_have_the_same_jitter_for_the_same_seed() {
    let of = |seed| {
        let mut found = Vec::new();
        uneven(seed).run(async |sim| {
            let mut backoff = sim.client().await?.backoff(5_000 * MS);
            let wait = async |it: &mut Backoff| it.wait_between(100 * MS, 800 * MS, "cause").await;
            found = delays(&sim, &mut backoff, wait).await;
            Ok(())
        });
        found
    };
    let found = of(1);
    for (delay, longest) in found.iter().zip([100, 200, 400, 800, 800, 800]) {
        assert!((longest / 2..longest).contains(delay), "{found:?}");
    }
    assert!(found == of(1) && found != of(2));
}

#[test]
fn each_jitter_has_its_own_range_of_delays() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let of = async |jitter| {
            let mut backoff = client.backoff(200_000 * MS).with_jitter(jitter);
            backoff.reset();
            let wait = async |it: &mut Backoff| it.wait_between(100 * MS, 800 * MS, "cause").await;
            let mut found = delays(&sim, &mut backoff, wait).await;
            // The budget has cut the last one.
            found.pop();
            found
        };
        assert_eq!(of(Jitter::None).await[..5], [100, 200, 400, 800, 800]);

        for (jitter, lowest) in [(Jitter::Full, 1..50), (Jitter::Equal, 400..450)] {
            let found = of(jitter).await;
            assert!(found[0] < 100 && found[1] < 200, "{jitter:?}: {found:?}");
            let (min, max) = (found[3..].iter().min(), found[3..].iter().max());
            assert!(lowest.contains(min.unwrap()), "{jitter:?}: {found:?}");
            assert!((750..800).contains(max.unwrap()), "{jitter:?}: {found:?}");
        }

        let found = of(Jitter::Decorrelated).await;
        assert!((100..300).contains(&found[0]) && found.contains(&800));
        for two in found.windows(2) {
            let longest = (3 * (two[0] + 1)).min(800);
            assert!((100..=longest).contains(&two[1]), "{found:?}");
        }
        assert!(found.windows(2).any(|two| two[1] < two[0] / 2), "{found:?}");

        // The delays of a kind keep their own jitter, here none.
        let mut backoff = client.backoff(14 * MS).with_jitter(Jitter::Full);
        let wait = async |it: &mut Backoff| it.wait(RegionMiss, "cause").await;
        assert_eq!(delays(&sim, &mut backoff, wait).await, [2, 4, 8]);
        Ok(())
    });
}

#[test]
fn each_pair_of_delays_grows_separately() {
    calm(&[]).run(async |sim| {
        let mut backoff = sim.client().await?.backoff(Duration::MAX);
        for longest in [100, 200, 400] {
            for _ in 0..10 {
                assert_eq!(backoff.wait_between(MS, 2 * MS, ()).await, Ok(()));
            }
            let began = sim.now();
            assert_eq!(
                backoff.wait_between(100 * MS, 60_000 * MS, ()).await,
                Ok(())
            );
            assert!((longest / 2..longest).contains(&(sim.now() - began).as_millis()));
        }
        Ok(())
    });
}

#[test]
fn a_backoff_uses_up_its_budget_even_with_zero_or_maximal_delays() {
    calm(&[]).run(async |sim| {
        let client = client_with(&sim, |it| it.txn.lock_backoff = 2 * MS).await?;
        let (zero, max) = (Duration::ZERO, Duration::MAX);
        for (first, longest, waits) in [(zero, zero, 300), (max, zero, 1), (max, max, 1)] {
            let wait = async |it: &mut Backoff| it.wait_between(first, longest, "cause").await;
            let found = delays(&sim, &mut client.backoff(300 * MS), wait).await;
            assert_eq!(found.len(), waits, "{first:?}, {longest:?}");
        }
        for jitter in [Jitter::None, Jitter::Full, Jitter::Decorrelated] {
            for bound in [zero, max] {
                let wait = async |it: &mut Backoff| it.wait_between(bound, bound, "cause").await;
                let mut backoff = client.backoff(300 * MS).with_jitter(jitter);
                let found = delays(&sim, &mut backoff, wait).await;
                assert_eq!(found.iter().sum::<u128>(), 300, "{jitter:?}, {bound:?}");
            }
        }
        for kind in BackoffKind::ALL {
            let wait = async |it: &mut Backoff| it.wait(kind, "cause").await;
            let found = delays(&sim, &mut client.backoff(20_000 * MS), wait).await;
            assert_eq!(found.iter().sum::<u128>(), 20_000, "{kind}");
            assert!(kind != TxnLockFast || found[0] == 1);
            assert_eq!(delays(&sim, &mut client.backoff(zero), wait).await, []);
        }
        Ok(())
    });
}

#[test]
fn closing_the_client_ends_the_wait() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?;
        let (mut backoff, began) = (client.backoff(Duration::MAX), sim.now());
        let close = async {
            sim.sleep(MS).await;
            client.close(Duration::ZERO).await
        };
        let wait = backoff.wait_between(Duration::MAX, Duration::MAX, 1);
        assert_eq!(join(wait, close).await.0, Err(1));
        assert_eq!(backoff.wait(TikvRpc, 2).await, Err(2));
        assert_eq!(sim.now() - began, MS);
        Ok(())
    });
}
