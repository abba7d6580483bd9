//! Reading the safe points and the barriers, on each version.

use std::time::Duration;

use tikv_core::{Error, Timestamp};
use tikv_proto::{meta_storagepb, pdpb};

use super::gc::SAVED;
use super::{MINUTE, VERSIONS};
use crate::{Requests, calm, client_with};

#[test]
fn the_status_lists_all_barriers_and_changes_nothing() {
    for version in VERSIONS {
        let run = calm(&[]).server_version(version);
        run.run(async |sim| {
            let (client, other) = (sim.client().await?, sim.client().await?);
            let empty = client.gc().status().await?;
            assert!(empty.safe_point.is_zero() && empty.collected.is_zero());
            assert_eq!(empty.barriers, []);

            let early = other.current_timestamp().await?;
            other
                .gc()
                .barrier("z \"1\"", early, 60 * MINUTE)
                .await?
                .leave();
            let late = other.current_timestamp().await?;
            let for_ever = pdpb::UpdateServiceGcSafePointRequest {
                service_id: "ticdc".into(),
                ttl: i64::MAX,
                safe_point: late.as_u64(),
                ..Default::default()
            };
            other.pd().send(for_ever).await?;
            other.gc().run(Duration::ZERO).await?;

            let requests = Requests::record(&sim);
            let status = client.gc().status().await?;
            let reads = [
                "GetGcState",
                "GetGcSafePoint",
                "GetMetadata",
                "GetClusterInfo",
            ];
            let sent = requests.take();
            assert!(sent.iter().all(|it| it.is_any(&reads)), "{sent:?}");
            let held = early.previous();
            assert_eq!((status.safe_point, status.collected), (held, held));
            assert!(status.now > late);
            let barriers = status.barriers.iter();
            let barriers =
                barriers.map(|it| (&*it.name, it.at, it.ttl.map(|it| it.as_secs() / 60)));
            // A barrier is set for a third more than its time to live, and the round took 100 s.
            let expected = [("z \"1\"", held, Some(78)), ("ticdc", late, None)];
            assert_eq!(barriers.collect::<Vec<_>>(), expected, "{version}");
            Ok(())
        });
    }
}

#[test]
fn the_status_has_global_barriers() {
    calm(&[]).server_version("master").run(async |sim| {
        let client = sim.client().await?;
        let request = pdpb::SetGlobalGcBarrierRequest {
            barrier_id: "br".into(),
            barrier_ts: 7,
            ttl_seconds: 60,
            ..Default::default()
        };
        client.pd().send(request).await?;
        let barriers = client.gc().status().await?.barriers;
        let found: Vec<_> = barriers
            .iter()
            .map(|it| (&*it.name, it.is_global))
            .collect();
        assert_eq!(found, [("br", true)]);
        Ok(())
    });
}

/// (client-go: TestCompatibleTxnSafePointLoaderValueParsing)
#[test]
fn compatible_txn_safe_point_loader_value_parsing() {
    calm(&[]).server_version("8.5.7").run(async |sim| {
        let client = sim.client().await?;
        assert_eq!(client.gc().safe_point().await?, Timestamp::ZERO);
        for (value, expected) in [
            ("", Some(0)),
            ("1", Some(1)),
            ("abcde", None),
            ("459579321342754819", Some(459_579_321_342_754_819)),
            ("459579321342754819abcdefg", None),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
        ] {
            let request = meta_storagepb::PutRequest {
                key: SAVED.into(),
                value: value.into(),
                ..Default::default()
            };
            client.pd().send(request).await?;
            match (client.gc().safe_point().await, expected) {
                (Ok(found), Some(expected)) => assert_eq!(found.as_u64(), expected),
                (Err(error), None) => assert!(error.to_string().contains(value), "{error}"),
                (found, _) => panic!("{value:?} gave {found:?}"),
            }
        }
        Ok(())
    });
}

/// (client-go: TestLoadTxnSafePointFallback)
///
/// client-go's test hides `GetGCState` of a PD that has it. A PD that really lacks it has no safe
/// points for keyspaces, so there the keyspace `own` sees the cluster's, too. The separation is
/// checked on a PD that has the method.
#[test]
fn load_txn_safe_point_fallback() {
    for (version, is_separate) in [("8.5.7", false), ("master", true)] {
        let run = calm(&[]).keyspace("shop").server_version(version);
        run.run(async |sim| {
            let requests = Requests::record(&sim);
            let own = [("gc_management_type".to_owned(), "keyspace_level".to_owned())];
            let id = sim.with_cluster(|it, now_ms| it.create_keyspace(now_ms, "own", own.into()));
            let mut clients = Vec::new();
            for keyspace in [None, Some("shop"), Some("own")] {
                let client = client_with(&sim, |it| {
                    (it.keyspace, it.next_gen) = (keyspace.map(Into::into), true);
                });
                clients.push(client.await?);
            }
            let seen = async || {
                let mut seen = Vec::new();
                for client in &clients {
                    seen.push(client.gc().safe_point().await?.as_u64());
                }
                Ok::<_, Error>(seen)
            };
            let advanced =
                sim.with_cluster(|it, now_ms| it.pd_mut().advance_safe_points(now_ms, 1));
            advanced.expect("it moves forward");
            let expected = [1, 1, u64::from(!is_separate)];
            assert_eq!(seen().await?, expected);
            let attempts = requests.count("GetGcState");
            assert!(attempts > 0);
            assert_eq!(seen().await?, expected);
            if is_separate {
                let keyspace = id.map(pdpb::keyspace_scope::Keyspace::KeyspaceId);
                let request = pdpb::AdvanceTxnSafePointRequest {
                    keyspace_scope: Some(pdpb::KeyspaceScope {
                        keyspace: keyspace.ok(),
                    }),
                    target: 2,
                    ..Default::default()
                };
                assert_eq!(clients[2].pd().send(request).await?.new_txn_safe_point, 2);
                assert_eq!(seen().await?, [1, 1, 2]);
            } else {
                assert_eq!(requests.count("GetGcState"), attempts, "it is tried once");
            }
            Ok(())
        });
    }
}
