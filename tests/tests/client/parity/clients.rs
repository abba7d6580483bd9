//! Options of clients, their closing, and the cache of snapshots.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use tikv_core::ProtocolConfig;
use tikv_core::wire::Command;

use crate::{Requests, WAY, calm, client_with};

#[test]
fn clones_learn_that_a_client_is_closed() {
    calm(&[]).run(async |sim| {
        let (client, raw) = (sim.client().await?, sim.cluster().raw_client().await?);
        let clone = client.clone();
        assert!(!clone.is_closed() && clone.closed().now_or_never().is_none());
        let waiting = sim.spawn(async move {
            clone.closed().await;
            clone.is_closed()
        });
        sim.sleep(WAY).await;
        client.close(WAY).await;
        assert!(waiting.await && !raw.is_closed());
        raw.clone().close(WAY).await;
        assert!(raw.is_closed() && raw.closed().now_or_never().is_some());
        Ok(())
    });
}

#[test]
fn the_first_backoff_for_a_lock_is_an_option() {
    calm(&[]).run(async |sim| {
        let second = Duration::from_secs(1);
        for (first, is_long) in [(Duration::from_millis(10), false), (2 * second, true)] {
            let client = client_with(&sim, |config| config.txn.lock_backoff = first).await?;
            let holder = client.begin_pessimistic().await?;
            holder.put("k", "1").await?;
            let writer = crate::writing(&client, &["k"]).await?;
            let began = client.runtime().now();
            let commit = sim.spawn(writer.commit());
            sim.sleep(10 * WAY).await;
            holder.rollback().await?;
            commit.await?;
            assert_eq!(client.runtime().now() - began >= second, is_long);
        }
        Ok(())
    });
}

#[test]
fn pd_sees_the_caller_component() {
    calm(&[]).run(async |sim| {
        let requests = Requests::record(&sim);
        let client = client_with(&sim, |it| it.pd.caller_component = Some("br".into())).await?;
        client.regions().stores().await?;
        let names = requests.select(|request| match &request.message {
            Command::GetAllStores(it) => Some(
                it.header
                    .as_ref()
                    .expect("a header")
                    .caller_component
                    .to_string(),
            ),
            _ => None,
        });
        assert_eq!(BTreeSet::from_iter(names), ["br".to_owned()].into());
        Ok(())
    });
}

#[test]
fn invalid_backoffs_and_caller_components_are_refused() {
    for millis in [0, 1, 3_001] {
        let mut config = ProtocolConfig::default();
        config.txn.lock_backoff = Duration::from_millis(millis);
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("txn.lock_backoff")
        );
    }
    for name in ["", "two\nlines"] {
        let mut config = ProtocolConfig::default();
        config.pd.caller_component = Some(name.into());
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("pd.caller_component")
        );
    }
}

#[test]
fn evicted_keys_are_read_again() {
    calm(&[]).run(async |sim| {
        let seen = Requests::record(&sim);
        sim.cluster().put("short", "1");
        sim.cluster().put("long", vec![7_u8; 5_000]);
        let snapshot = sim.client().await?.snapshot().await?;
        let keys = ["absent", "short", "long"];
        let values = snapshot.batch_get(keys).await?;
        assert_eq!(snapshot.cache_len(), 3);
        snapshot.clone().evict(["long", "never read"]);
        assert_eq!(snapshot.cache_len(), 2);
        let before = seen.count_any(&["Get", "BatchGet"]);
        assert_eq!(snapshot.get("short").await?, values[1]);
        assert_eq!(seen.count_any(&["Get", "BatchGet"]), before);
        assert_eq!(snapshot.get("long").await?, values[2]);
        assert!(seen.count_any(&["Get", "BatchGet"]) > before);
        snapshot.evict(keys);
        assert_eq!(snapshot.cache_len(), 0);
        Ok(())
    });
}
