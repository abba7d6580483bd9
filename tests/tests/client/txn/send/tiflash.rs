//! The choice of a TiFlash replica for a request.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use tikv_core::{Error, Region, Result, Store, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::{coprocessor, kvrpcpb};

use crate::{add_rule, calm, fail, leader_of};

/// Turns the followers of the only region into TiFlash. Returns their stores too.
async fn with_tiflash(sim: &Sim) -> Result<(TransactionClient, Region, BTreeSet<u64>)> {
    let stores = sim.with_cluster(|cluster, _| {
        let (leader, _) = leader_of(cluster, "a");
        let stores = BTreeSet::from_iter((1..=3).filter(|store| *store != leader));
        for store in &stores {
            assert!(cluster.label_store(*store, "engine", "tiflash"));
            assert!(cluster.label_store(*store, "name", &store.to_string()));
        }
        stores
    });
    let client = sim.client().await?;
    let region = client.regions().locate("a").await?;
    Ok((client, region, stores))
}

/// The mock has no TiFlash, so its followers serve this as a replica read.
async fn plan(client: &TransactionClient) -> Result<coprocessor::Request> {
    let context = kvrpcpb::Context {
        replica_read: true,
        ..Default::default()
    };
    Ok(coprocessor::Request {
        context: Some(context.into()),
        start_ts: client.current_timestamp().await?.into(),
        ..Default::default()
    })
}

#[test]
fn requests_to_tiflash_are_balanced_and_filtered() {
    calm(&[]).run(async |sim| {
        let (client, region, stores) = with_tiflash(&sim).await?;
        let (plan, mut used) = (plan(&client).await?, BTreeSet::new());
        for _ in 0..16 {
            let reply = client
                .send(plan.clone())
                .to_tiflash(&region, |_| true)
                .await?;
            assert_eq!((reply.region, reply.attempts), (Some(region.id), 1));
            assert_eq!(reply.message.region_error, None);
            used.insert(reply.store);
        }
        assert_eq!(used, stores);
        for id in stores {
            let is_named = |store: &Store| store.labels["name"] == id.to_string();
            assert_eq!(client.regions().tiflash_peers(&region, is_named).len(), 1);
            assert_eq!(
                client
                    .send(plan.clone())
                    .to_tiflash(&region, is_named)
                    .await?
                    .store,
                id
            );
        }
        assert!(client.regions().cached("a").is_some());
        let none = client.send(plan).to_tiflash(&region, |_| false).await;
        assert!(matches!(none, Err(Error::NoReplica { .. })), "{none:?}");
        assert_eq!(client.regions().cached("a"), None);
        Ok(())
    });
}

#[test]
fn a_request_to_tiflash_fails_over() {
    for (failure, least_ms) in [(Failure::LoseReply, 50), (Failure::ServerIsBusy, 1_000)] {
        calm(&[]).run(async move |sim| {
            let (client, region, _) = with_tiflash(&sim).await?;
            // The store that gets the first request keeps failing.
            let (failing, failure) = (Mutex::new(None), failure.clone());
            add_rule(&sim, move |request| {
                let store = request.store.filter(|_| request.is("Coprocessor"))?;
                (*failing.lock().unwrap().get_or_insert(store) == store).then(|| failure.clone())
            });
            let (plan, began) = (plan(&client).await?, client.runtime().now());
            let reply = client.send(plan).to_tiflash(&region, |_| true).await?;
            assert_eq!((reply.attempts, reply.message.region_error), (2, None));
            assert!(client.runtime().now() - began >= Duration::from_millis(least_ms));
            Ok(())
        });
    }
}

#[test]
fn a_region_that_tiflash_does_not_serve_is_looked_up_again() {
    for failure in [Failure::RegionNotFound, Failure::ServerIsBusy] {
        calm(&[]).run(async move |sim| {
            let (client, region, _) = with_tiflash(&sim).await?;
            let (is_busy, failure) = (matches!(failure, Failure::ServerIsBusy), failure.clone());
            fail(&sim, "Coprocessor", failure.clone());
            match client
                .send(plan(&client).await?)
                .to_tiflash(&region, |_| true)
                .await
            {
                Ok(reply) => assert!(!is_busy && reply.message.region_error.is_some()),
                Err(error) => assert!(is_busy && matches!(error, Error::Unavailable(_)), "{error}"),
            }
            assert_eq!(client.regions().cached("a"), None);
            Ok(())
        });
    }
}
