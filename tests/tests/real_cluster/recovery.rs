//! Transactions whose client stops after any number of requests are committed or rolled back by others.

use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use tikv::interceptor::{Interceptor, RequestInfo};
use tikv::{Error, Result, TransactionClient, TransactionOptions};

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
