//! Lock calls of a statement that end after the next statement has begun.

use std::time::Duration;

use crate::{calm, client_with};

#[test]
fn the_next_statement_learns_of_a_conflict_that_a_dropped_one_has_met() {
    for call in ["get_for_update", "delete", "two keys"] {
        calm(&[]).run(async move |sim| {
            let (client, other) = (client_with(&sim, |_| {}).await?, sim.client().await?);
            sim.cluster().put("k", "10");
            let holder = other.begin_pessimistic().await?;
            holder.put("k", "11").await?;

            let txn = client.begin_pessimistic().await?;
            let first = txn.fair_locking()?;
            let waiting = async {
                match call {
                    "get_for_update" => txn.get_for_update("k").await.map(drop),
                    "delete" => txn.delete("k").await,
                    _ => txn.lock_keys(["j", "k"]).await.map(drop),
                }
            };
            let ended = sim.within(Duration::from_millis(100), waiting).await;
            assert!(ended.is_none(), "{call}");
            drop(first);

            let second = txn.fair_locking()?;
            let committed = holder.commit().await?;
            let conflict_ts = txn.lock_keys(["k"]).await?.max_conflict_ts();
            assert_eq!(conflict_ts, committed.commit_ts, "{call}");
            second.retry().await?;
            assert_eq!(txn.lock_keys(["k"]).await?.max_conflict_ts(), None);
            second.finish().await?;
            txn.commit().await?;
            Ok(())
        });
    }
}
