//! Checks that a driver works again after the faults, also those that nothing has repaired.
//!
//! A driver uses its connections to a store in turn, and a call without a timeout is repeated on
//! another one. So one call that succeeds proves little: many in a row must, each within a short
//! time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{RawClient, Result, TransactionClient};

use crate::check::{CheckResult, Violation};
use crate::sim::real_driver::RealDriver;
use crate::sim::{ClientId, Sim, SimDriver};

/// Twice the number of connections to a store.
const CALLS_IN_A_ROW: u32 = 8;
/// Far shorter than the timeout of a request, and longer than any round trip.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a call has failed.
const BACKOFF: Duration = Duration::from_secs(1);

/// Makes calls to PD and to each store that leads a region, on the connections of a client that has
/// ended.
pub(super) async fn check(sim: &Sim, client: ClientId, driver: Arc<RealDriver>) -> CheckResult {
    let driver = SimDriver::on_real(sim.shared.clone(), driver);
    sim.log(|| format!("{} uses the driver of {client}", driver.client_id()));
    let mut clients: Option<(TransactionClient, RawClient)> = None;
    let connect = async || {
        let both = (
            sim.client_on(&driver).await?,
            sim.raw_client_on(&driver).await?,
        );
        clients = Some(both);
        Ok(())
    };
    succeeds(sim, client, "connect", 1, connect).await?;
    let Some((txn, raw)) = clients else {
        return Ok(());
    };
    let (txn, raw) = (
        txn.with_timeout(CALL_TIMEOUT),
        raw.with_timeout(CALL_TIMEOUT),
    );
    let timestamp = async || txn.current_timestamp().await.map(drop);
    succeeds(sim, client, "get timestamps", CALLS_IN_A_ROW, timestamp).await?;
    let keys: BTreeMap<_, _> = sim.with_cluster(|cluster, _| {
        let regions = cluster.regions().iter();
        regions
            .filter_map(|it| Some((it.leader?, [&it.meta.start_key[..], &[0]].concat())))
            .collect()
    });
    for (store, key) in keys {
        let get = async || raw.get(key.clone()).await.map(drop);
        let what = format!("read from s{store}");
        succeeds(sim, client, &what, CALLS_IN_A_ROW, get).await?;
    }
    Ok(())
}

/// Repeats a call until it has succeeded so many times in a row, for as long as any call may take
/// after the faults.
async fn succeeds(
    sim: &Sim,
    client: ClientId,
    what: &str,
    in_a_row: u32,
    mut call: impl AsyncFnMut() -> Result<()>,
) -> CheckResult {
    let limit = sim.config().call_deadline_after_faults;
    let (deadline, mut left) = (sim.now() + limit, in_a_row);
    while left > 0 {
        let error = match sim.within(limit, call()).await {
            Some(Ok(())) => {
                left -= 1;
                continue;
            }
            Some(Err(error)) => error.to_string(),
            None => "the call does not end".to_owned(),
        };
        if sim.now() >= deadline {
            let detail = format!("the driver of {client} still can't {what} reliably: {error}");
            return Err(Violation::new("driver does not recover", detail));
        }
        left = in_a_row;
        sim.sleep(BACKOFF).await;
    }
    Ok(())
}
