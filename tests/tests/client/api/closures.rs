//! The closures that `transact` accepts, each in a task that must be `Send`.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Error, Result, Transaction, TransactionClient, TransactionOptions, transact_fn};
use tikv_mock::Cluster;

async fn connected() -> Result<(Cluster, TransactionClient)> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    Ok((cluster, client))
}

/// Writes a key in three attempts, of which two conflict. Returns the values that they have read.
async fn contended(cluster: &Cluster, client: &TransactionClient, key: &str) -> Result<Vec<Bytes>> {
    let (mut attempts, mut seen) = (0, Vec::new());
    let body = transact_fn!(async |txn| {
        attempts += 1;
        seen.extend(txn.get(key).await?);
        if attempts < 3 {
            cluster.put(key, attempts.to_string());
        }
        txn.put(key, "mine").await
    });
    client.transact(body).await?;
    assert_eq!(attempts, 3);
    Ok(seen)
}

/// An application's wrapper, which returns the number of attempts too.
async fn counted<T, Fut>(
    client: &TransactionClient,
    mut body: impl FnMut(Transaction) -> Fut,
) -> Result<(T, u32)>
where
    Fut: Future<Output = Result<T>>,
{
    let mut attempts = 0;
    let output = client.transact(|txn| {
        attempts += 1;
        body(txn)
    });
    Ok((output.await?, attempts))
}

#[tokio::test]
async fn a_closure_changes_borrowed_variables_in_each_attempt() -> Result<()> {
    let (cluster, client) = connected().await?;
    let task = tokio::spawn(async move {
        let key = String::from("k");
        assert_eq!(contended(&cluster, &client, &key).await?, ["1", "2"]);
        assert_eq!(cluster.get("k"), Some("mine".into()));
        Ok(())
    });
    task.await.unwrap()
}

#[tokio::test]
async fn a_closure_that_owns_its_key_runs_in_a_spawned_task() -> Result<()> {
    let (cluster, client) = connected().await?;
    cluster.put("k", "v");
    let key = String::from("k");
    let task = tokio::spawn(async move {
        let body = transact_fn!(async move |txn| txn.get_for_update(&key).await);
        let options = TransactionOptions::pessimistic();
        client.transact_with(options, body).await
    });
    assert_eq!(task.await.unwrap()?, Some("v".into()));
    Ok(())
}

#[tokio::test]
async fn a_wrapper_of_transact_accepts_closures_with_and_without_transact_fn() -> Result<()> {
    let (cluster, client) = connected().await?;
    let task = tokio::spawn(async move {
        let key = String::from("k");
        let plain = counted(&client, async |txn| txn.get(&key).await).await?;
        assert_eq!(plain, (None, 1));

        // An owned variable that cannot be cloned keeps its changes between attempts.
        let (cluster, mut rival) = (&cluster, Some(Box::new(|| "rival") as Box<Rival>));
        let body = transact_fn!(async move |txn| {
            if let Some(value) = rival.take() {
                cluster.put(&key, value());
            }
            txn.put(&key, "mine").await?;
            Ok(7)
        });
        assert_eq!(counted(&client, body).await?, (7, 2));
        Ok(())
    });
    task.await.unwrap()
}

type Rival = dyn Fn() -> &'static str + Send;

#[tokio::test(start_paused = true)]
async fn a_timeout_drops_the_closure_and_keeps_its_changes() -> Result<()> {
    let client = connected().await?.1.with_timeout(Duration::from_secs(5));
    let mut attempts = 0;
    let body = transact_fn!(async |_txn| {
        attempts += 1;
        std::future::pending::<Result<()>>().await
    });
    let error = client.transact(body).await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
    assert_eq!(attempts, 1);
    Ok(())
}
