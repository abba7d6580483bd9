//! Transactions whose client stops after any number of requests are committed or rolled back by
//! others.

use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tikv::interceptor::{Interceptor, RequestInfo};
use tikv::{Error, Mode, Outcome, Result, TransactionClient, TransactionOptions};

use crate::{MINUTE, Prefix, Target, all_modes};

/// Lets this many requests pass, and none after them.
pub(crate) struct StopAfter(pub(crate) AtomicIsize);

impl Interceptor for StopAfter {
    fn on_request(&self, _: &mut RequestInfo) -> Result<()> {
        match self.0.fetch_sub(1, Ordering::Relaxed) {
            1.. => Ok(()),
            _ => Err(Error::invalid_argument("the client has stopped")),
        }
    }
}

async fn commit(
    client: TransactionClient,
    options: TransactionOptions,
    keys: &[String],
) -> Result<()> {
    let txn = client.begin_with(options).await?;
    txn.batch_put(keys.iter().map(|key| (key, "1"))).await?;
    txn.commit().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_transaction_is_atomic() -> Result<()> {
    let mut target = Target::new().await;
    target.config.txn.lock_ttl = Duration::from_secs(1);
    let client = target.client().await?;
    let prefix = Prefix::new(&client).await?;
    let other = target.client().await?;
    let modes = all_modes(&client).await?;
    let check = async |mode: usize, requests: isize| {
        let keys = ["a", "b", "c"].map(|region| prefix.key(&format!("{region}/{mode}/{requests}")));
        let stopping = client.with_interceptor(StopAfter(requests.into()));
        let outcome = commit(stopping, modes[mode].clone(), &keys).await;

        let read = other.snapshot().await?.batch_get(&keys).await?;
        assert!(
            read.iter().all(|value| *value == read[0]),
            "{keys:?}: {read:?}"
        );
        // Unlike a reader, a writer has to remove every lock.
        let txn = other
            .begin_with(TransactionOptions::pessimistic().lock_timeout(MINUTE))
            .await?;
        assert_eq!(txn.batch_get_for_update(&keys).await?, read, "{keys:?}");
        if !outcome.as_ref().is_err_and(Error::is_undetermined) {
            assert_eq!(read[0].is_some(), outcome.is_ok(), "{keys:?}: {outcome:?}");
        }
        txn.rollback().await
    };
    let cases = (0..modes.len()).flat_map(|mode| (1..10).map(move |requests| (mode, requests)));
    try_join_all(cases.map(|(mode, requests)| check(mode, requests))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_commit_is_settled_by_another_client() -> Result<()> {
    let target = Target::new().await;
    let (client, other) = (target.client().await?, target.client().await?);
    let (prefix, mut modes) = (Prefix::new(&client).await?, all_modes(&client).await?);
    modes.push(TransactionOptions::serializable());
    let check = async |mode: usize, requests: isize| {
        let keys = ["a", "b", "c"].map(|region| prefix.key(&format!("{region}/{mode}/{requests}")));
        let stop = Arc::new(StopAfter(isize::MAX.into()));
        let txn = client
            .with_interceptor(stop.clone())
            .begin_with(modes[mode].clone())
            .await?;
        if txn.mode() == Mode::Pipelined {
            return Ok(None);
        }
        txn.get(prefix.key("read")).await?;
        txn.batch_put(keys.iter().map(|key| (key, "1"))).await?;
        let token = txn.commit_token()?.unwrap().to_string().parse()?;
        stop.0.store(requests, Ordering::Relaxed);
        let committed = txn.commit().await;

        let outcome = other.settle(&token).await?;
        match committed {
            Ok(it) => assert_eq!(outcome, Outcome::Committed(it.commit_ts.unwrap())),
            Err(error) => assert!(error.is_undetermined() || outcome == Outcome::NotCommitted),
        }
        let is_committed = outcome != Outcome::NotCommitted;
        let read = other.snapshot().await?.batch_get(&keys).await?;
        assert!(
            read.iter().all(|it| it.is_some() == is_committed),
            "{keys:?}: {read:?}"
        );
        assert_eq!(other.settle(&token).await?, outcome, "{keys:?}");
        Ok::<_, Error>(Some(is_committed))
    };
    let cases = (0..modes.len()).flat_map(|mode| (0..7).map(move |requests| (mode, requests)));
    let outcomes = try_join_all(cases.map(|(mode, requests)| check(mode, requests))).await?;
    assert!(outcomes.contains(&Some(true)) && outcomes.contains(&Some(false)));
    Ok(())
}
