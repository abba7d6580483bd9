//! Rolling upgrades under load, with one client from start to end.

use std::cell::Cell;

use tikv_core::{Error, Result, Transaction};

use super::gc::safe_points;
use super::{MINUTE, SECOND, put};
use crate::calm;

async fn increment(txn: Transaction) -> Result<()> {
    for key in ["a", "z"] {
        let count = txn.get(key).await?.map_or(0, |value| value.len());
        txn.put(key, vec![b'1'; count + 1]).await?;
    }
    Ok(())
}

#[test]
fn load_barriers_and_a_worker_survive_rolling_upgrades() {
    let run = calm(&["g", "p"]).configure(|config| config.pd_members = 3);
    run.server_version("8.5.0").run(async |sim| {
        let client = sim.client().await?;
        let at = put(&client, "old").await?;
        let barrier = client.gc().barrier("backup", at, MINUTE).await?;
        put(&client, "new").await?;
        let _worker = client.gc().worker(MINUTE);

        let (commits, is_over) = (Cell::new(0), Cell::new(false));
        let tasks = sim.race(3, async |task| {
            while task > 0 && !is_over.get() {
                client.transact(increment).await?;
                commits.set(commits.get() + 1);
                sim.sleep(20 * SECOND).await;
            }
            for version in ["8.5.7", "master"].into_iter().filter(|_| task == 0) {
                for step in 0..6 {
                    sim.sleep(4 * MINUTE).await;
                    match step {
                        0..3 => sim.cluster().upgrade_pd_member(step, version),
                        _ => sim.cluster().upgrade_store(step as u64 - 2, version),
                    }
                    sim.with_cluster(|cluster, _| cluster.run_gc());
                    assert_eq!(client.snapshot_at(at).get("k").await?, Some("old".into()));
                }
            }
            is_over.set(true);
            Ok::<_, Error>(())
        });
        tasks.await.into_iter().collect::<Result<()>>()?;
        let counts = client.snapshot().await?.batch_get(["a", "z"]).await?;
        let counts: Vec<_> = counts.iter().flatten().map(|it| it.len()).collect();
        assert_eq!(counts, [commits.get(); 2]);
        assert_eq!(safe_points(&sim), (at.previous(), at.previous()));

        drop(barrier);
        sim.sleep(15 * MINUTE).await;
        assert!(safe_points(&sim).1 > at);
        Ok(())
    });
}

#[test]
fn a_round_and_a_barrier_that_was_left_survive_a_change_of_version() {
    for (from, to) in [("8.5.7", "master"), ("master", "8.5.7")] {
        // The upgrade comes between any two requests of the round's first step, or during its wait.
        for after_ms in (0..300).step_by(10).chain([50_000]) {
            calm(&[]).server_version(from).run(async |sim| {
                let client = sim.client().await?;
                let at = put(&client, "1").await?;
                client.gc().barrier("b", at, 60 * MINUTE).await?.leave();
                sim.sleep(2 * MINUTE).await;
                let upgrades = async {
                    sim.sleep(std::time::Duration::from_millis(after_ms)).await;
                    sim.cluster().upgrade(to);
                    sim.client().await?.gc().safe_point().await?;
                    sim.sleep(10 * SECOND).await;
                    client.gc().safe_point().await
                };
                let round = client.gc().run(MINUTE).into_future();
                let (report, announced) = futures_util::future::join(round, upgrades).await;
                assert_eq!([report?.safe_point, announced?], [at.previous(); 2]);
                assert_eq!(safe_points(&sim), (at.previous(), at.previous()));
                Ok(())
            });
        }
    }
}
