//! `settle` and commit tokens. The workloads compare their results with the history, under faults.

use std::time::Duration;

use tikv_core::error::Undetermined;
use tikv_core::{
    CommitToken, Error, Outcome, Result, Transaction, TransactionClient, TransactionOptions, Update,
};
use tikv_mock::{Cluster, Failure};

use crate::txn::gc::safe_point::collect_garbage;
use crate::{calm, clear_rules, fail, forbid, two_phase, writing};

const SECOND: Duration = Duration::from_secs(1);

/// Makes the request that decides a write of `key` lose its response, or arrive after `settle`.
fn check_undetermined<T>(
    command: &'static str,
    write: impl AsyncFn(TransactionClient) -> Result<T>,
) {
    for is_late in [false, true] {
        calm(&["m"]).run(async |sim| {
            let (client, other) = (sim.client().await?, sim.client().await?);
            let failure = if is_late {
                Failure::Delay(SECOND * 2)
            } else {
                Failure::LoseReply
            };
            fail(&sim, command, failure);
            let Err(Error::Undetermined(commit)) = write(client.with_timeout(SECOND)).await else {
                panic!("the result is determined");
            };
            let token = commit.token().unwrap();
            assert!(!format!("{commit} {commit:?}").contains("6b6579"));
            // A program may compare the error with one that it has built.
            assert_eq!(
                *commit,
                Undetermined::new(commit.start_ts, commit.commit_ts, commit.cause.clone())
            );
            let outcome = other.settle(token).await?;
            clear_rules(&sim);
            sim.sleep(SECOND * 30).await;
            let stored = other.snapshot().await?.get_with_commit_ts("key").await?;
            assert_eq!(stored.is_none(), is_late);
            assert_eq!(
                outcome,
                stored.map_or(Outcome::NotCommitted, |it| Outcome::Committed(it.1))
            );
            assert_eq!(client.settle(token).await?, outcome);
            Ok(())
        });
    }
}

#[test]
fn the_undetermined_commit_of_each_mode_is_settled() {
    let body = async |txn: Transaction| {
        txn.get("read").await?;
        txn.batch_put([("key", "v"), ("z", "v")]).await?;
        txn.flush().await
    };
    for (command, options) in [
        ("Prewrite", TransactionOptions::optimistic()),
        ("Prewrite", TransactionOptions::pessimistic()),
        ("Commit", two_phase()),
        ("Commit", TransactionOptions::serializable()),
        ("Commit", TransactionOptions::pipelined()),
    ] {
        check_undetermined(command, async |it| {
            it.transact_with(options.clone(), body).await
        });
    }
}

#[test]
fn an_undetermined_write_in_one_call_is_settled() {
    check_undetermined("Prewrite", async |it| it.put("key", "v").await);
    check_undetermined("Prewrite", async |it| it.insert("key", "v").await);
    check_undetermined("Prewrite", async |it| {
        it.batch_put([("key", "v"), ("z", "v")]).await
    });
    check_undetermined("Prewrite", async |it| {
        it.update("key", |_| Update::put("v")).await
    });
}

async fn committed_token(client: &TransactionClient) -> Result<CommitToken> {
    let txn = writing(client, &["k"]).await?;
    let token = txn.commit_token()?.unwrap();
    txn.commit().await.map(|_| token)
}

#[test]
fn a_commit_that_gc_has_removed_is_never_reported_as_not_committed() {
    calm(&[]).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND);
        let (overwritten, newest) = (
            committed_token(&client).await?,
            committed_token(&client).await?,
        );
        collect_garbage(&sim, client.current_timestamp().await?);
        // The second call finds the rollback record of the first.
        for _ in 0..2 {
            assert_eq!(client.settle(&overwritten).await?, Outcome::TooOld);
        }
        let _outage = sim.cluster().stop_pd();
        assert!(
            client
                .settle(&overwritten)
                .await
                .unwrap_err()
                .is_temporary()
        );
        assert!(matches!(
            client.settle(&newest).await?,
            Outcome::Committed(_)
        ));
        Ok(())
    });
}

#[tokio::test(start_paused = true)]
async fn a_foreign_token_is_refused_before_any_request_to_a_store() -> Result<()> {
    let shop = || Cluster::builder().keyspace("shop");
    let origin = shop().start();
    origin.advance_time(SECOND * 3600);
    let token = committed_token(&origin.client().await?).await?;
    for (cluster, cause) in [
        (
            shop().config(|it| it.cluster_id = 9).start(),
            "client of cluster 9",
        ),
        (
            shop().start().in_keyspace("DEFAULT"),
            "client of keyspace 0",
        ),
        (Cluster::start(), "client of no keyspace"),
        (shop().start(), "future"),
    ] {
        let client = cluster.client().await?;
        forbid(&cluster, &["CheckTxnStatus"]);
        let error = client.settle(&token).await.unwrap_err();
        assert!(
            matches!(error, Error::InvalidArgument { .. }) && error.to_string().contains(cause),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn a_commit_with_another_primary_than_its_token_is_refused() {
    calm(&[]).run(async |sim| {
        let txn = writing(&sim.client().await?, &["a", "b"]).await?;
        txn.commit_token()?;
        txn.set_write_filter(|key, _, _| &key[..] != b"a")?;
        let error = txn.commit().await.unwrap_err();
        assert!(
            error.to_string().contains("since `commit_token`"),
            "{error}"
        );
        assert_eq!(sim.cluster().get("b"), None);
        Ok(())
    });
}
