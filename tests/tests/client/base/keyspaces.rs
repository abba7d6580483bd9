//! Clients in keyspaces: parts of a cluster whose keys are their own.

use std::time::Duration;

use tikv_core::{
    Error, KeyMode, KeyRange, Keyspace, KvPair, ProtocolConfig, RawClient, ResourceGroup, Result,
    Scan, Timestamp, TransactionClient, TransactionOptions,
};
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::sim::{SeededRun, Simulation};
use tikv_mock::{Cluster, Failure};
use tikv_proto::keyspacepb::KeyspaceState;
use tikv_proto::{coprocessor, kvrpcpb, pdpb};
use tikv_tests::conformance;

use crate::{Requests, calm, client_with, two_phase, writing};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// A calm cluster whose clients are in the keyspace `shop`. There is another one, `bank`.
fn calm_shop() -> SeededRun {
    calm(&[]).keyspace("shop").keyspace("bank")
}

async fn put_all(client: &TransactionClient, value: &'static str) -> Result<()> {
    let rows = KEYS.map(|key| (key, value));
    client.transact(async |txn| txn.batch_put(rows).await).await
}

fn rows(value: &'static str) -> Vec<KvPair> {
    KEYS.map(|key| KvPair::new(key, value)).to_vec()
}

/// All rows of a scan with small pages, read in both directions.
async fn both_ways(scan: impl Fn() -> Scan) -> Result<Vec<KvPair>> {
    let up = scan().page_size(1).into_vec().await?;
    let mut down = scan().page_size(3).reverse().into_vec().await?;
    down.reverse();
    assert_eq!(up, down);
    Ok(up)
}

#[test]
fn transactions_see_the_keys_of_their_keyspace_only() {
    calm_shop().run(async |sim| {
        let shop = sim.client().await?;
        let bank = sim.cluster().in_keyspace("bank").client().await?;
        sim.cluster().split_at("b");
        for (client, value) in [(&shop, "1"), (&bank, "2")] {
            put_all(client, value).await?;
        }
        sim.cluster().split_at("c");
        for (client, value) in [(&shop, "1"), (&bank, "2")] {
            let now = client.snapshot().await?;
            assert_eq!(both_ways(|| now.scan(..)).await?, rows(value));
            assert_eq!(both_ways(|| now.scan("b"..)).await?, rows(value)[1..]);
            assert_eq!(both_ways(|| now.scan(.."c")).await?, rows(value)[..2]);
            assert_eq!(now.get("a").await?.as_deref(), Some(value.as_bytes()));
            assert_eq!(now.batch_get(["d", "e"]).await?, [Some(value.into()), None]);
        }
        // The whole keyspace is deleted, and nothing else.
        bank.gc().delete_range(..).await?;
        let now = bank.snapshot().await?;
        assert_eq!(both_ways(|| now.scan(..)).await?, []);
        put_all(&bank, "3").await?;
        bank.gc().unsafe_destroy_range(..).await?;
        let (shop, bank) = (shop.snapshot().await?, bank.snapshot().await?);
        assert_eq!(both_ways(|| bank.scan(..)).await?, []);
        assert_eq!(both_ways(|| shop.scan(..)).await?, rows("1"));
        Ok(())
    });
}

#[test]
fn barriers_of_two_keyspaces_may_have_the_same_name() {
    calm_shop().run(async |sim| {
        let shop = sim.client().await?;
        let bank = sim.cluster().in_keyspace("bank").client().await?;
        let hour = Duration::from_secs(3_600);
        let at = shop.current_timestamp().await?;
        let _backup = shop.gc().barrier("backup", at, hour).await?;
        let later = bank.current_timestamp().await?;
        let other = bank.gc().barrier("backup", later, hour).await?;
        let advance = || {
            sim.with_cluster(|cluster, now_ms| {
                let pd = cluster.pd_mut();
                pd.advance_safe_points(now_ms, later.as_u64())
            })
        };
        assert_eq!(advance(), Ok(at.previous().as_u64()));
        drop(other);
        sim.sleep(Duration::from_secs(1)).await;
        assert_eq!(advance(), Ok(at.previous().as_u64()));
        Ok(())
    });
}

#[test]
fn raw_calls_see_the_keys_of_their_keyspace_only() {
    calm_shop().run(async |sim| {
        let shop: RawClient = sim.raw_client().await?;
        let bank = sim.cluster().in_keyspace("bank").raw_client().await?;
        // Transactional data of the same keyspace is not seen either.
        put_all(&sim.client().await?, "0").await?;
        for (raw, value) in [(&shop, "1"), (&bank, "2")] {
            assert_eq!(both_ways(|| raw.scan(..)).await?, []);
            raw.batch_put(KEYS.map(|key| (key, value))).await?;
        }
        for (raw, value) in [(&shop, "1"), (&bank, "2")] {
            assert_eq!(both_ways(|| raw.scan(..)).await?, rows(value));
            assert_eq!(both_ways(|| raw.scan("b".."d")).await?, rows(value)[1..3]);
            assert_eq!(raw.get("a").await?.as_deref(), Some(value.as_bytes()));
            // Four bytes of each key are the prefix.
            let sum = raw.checksum(..).await?;
            assert_eq!((sum.keys, sum.bytes), (4, 4 * (4 + 1 + 1)));
        }
        bank.delete_range("b"..).await?;
        assert_eq!(both_ways(|| bank.scan(..)).await?, rows("2")[..1]);
        bank.delete_range(..).await?;
        assert_eq!(both_ways(|| bank.scan(..)).await?, []);
        assert_eq!(both_ways(|| shop.scan(..)).await?, rows("1"));
        Ok(())
    });
}

#[test]
fn the_conformance_suite_passes_in_a_keyspace() -> Result<()> {
    let builder = Cluster::builder().stores(3).keyspace("shop");
    let builder = builder.split_at(["d", "k", "s"]);
    let cluster = builder.split_raw_at(["raw/many/3", "s"]).start();
    pollster::block_on(async {
        conformance::transactions(&cluster.client().await?).await?;
        conformance::raw(&cluster.raw_client().await?).await
    })
}

#[test]
fn errors_have_the_keys_of_the_caller() {
    calm_shop().run(async |sim| {
        let client = sim.client().await?;
        put_all(&client, "1").await?;
        let late = writing(&client, &["a"]).await?;
        put_all(&client, "2").await?;
        match late.commit().await {
            Err(Error::WriteConflict(conflict)) => {
                assert_eq!((&*conflict.key, &*conflict.primary), (&b"a"[..], &b"a"[..]));
            }
            other => panic!("{other:?}"),
        }
        let txn = client.begin_with(two_phase()).await?;
        txn.insert("b", "3").await?;
        match txn.commit().await {
            Err(Error::KeyExists { key }) => assert_eq!(&*key, b"b"),
            other => panic!("{other:?}"),
        }

        let holder = client.begin_pessimistic().await?;
        holder.lock_keys(["c", "d"]).await?;
        let waiter = client.begin_pessimistic().await?;
        match waiter.lock_keys(["d"]).no_wait().await {
            Err(Error::Locked(lock)) => {
                assert_eq!((&*lock.key, &*lock.primary), (&b"d"[..], &b"c"[..]));
            }
            other => panic!("{other:?}"),
        }
        waiter.lock_keys(["a"]).await?;
        let waiting = sim.spawn({
            let waiter = waiter.clone();
            async move { waiter.lock_keys(["c"]).await.map(drop) }
        });
        sim.sleep(Duration::from_millis(100)).await;
        match holder.lock_keys(["a"]).await {
            Err(Error::Deadlock(deadlock)) => assert_eq!(&*deadlock.key, b"a"),
            other => panic!("{other:?}"),
        }
        holder.rollback().await?;
        waiting.await?;
        waiter.rollback().await?;
        Ok(())
    });
}

#[test]
fn locks_of_lost_clients_are_found_and_resolved() {
    calm_shop().run(async |sim| {
        let client = sim.client().await?;
        let bank = sim.cluster().in_keyspace("bank");
        for cluster in [sim.cluster(), &bank] {
            cluster.leave_lock("a", Duration::from_secs(3));
            cluster.leave_lock("c", Duration::from_secs(3));
        }
        let locks = client.locks();
        let mut found = Vec::new();
        let mut scan = locks.scan(..);
        while let Some(lock) = scan.try_next().await? {
            found.push([lock.key(), lock.primary()].map(ToString::to_string));
        }
        assert_eq!(found, [["a", "a"], ["c", "c"]]);
        let now = client.snapshot().await?;
        assert_eq!(both_ways(|| now.scan(..)).await?, []);
        sim.sleep(Duration::from_secs(5)).await;
        assert_eq!(locks.resolve(..).await?, 0, "the reads have removed them");
        let left = sim.ground_truth().locks.len();
        assert_eq!(left, 2, "those in the other keyspace");
        Ok(())
    });
}

/// Stores name the regions that are there now by their stored keys.
#[test]
fn region_errors_in_a_keyspace_update_the_region_cache() {
    calm_shop().run(async |sim| {
        let requests = Requests::record(&sim);
        let client = sim.client().await?;
        put_all(&client, "1").await?;
        let asked = || requests.count_any(&["GetRegion", "BatchScanRegions"]);
        let before = asked();
        sim.cluster().split_at("c");
        let now = client.snapshot().await?;
        assert_eq!(
            now.batch_get(["a", "c"]).await?,
            [Some("1".into()), Some("1".into())]
        );
        assert_eq!(asked(), before, "the store has named both regions");
        assert!(sim.cluster().merge_at("c"));
        assert_eq!(both_ways(|| now.scan(..)).await?, rows("1"));
        sim.cluster().fail_next("a", Failure::NotLeader);
        assert_eq!(now.get("a").await?.as_deref(), Some(&b"1"[..]));
        Ok(())
    });
}

#[test]
fn the_empty_key_can_be_the_primary_of_a_pipelined_transaction() {
    calm_shop().run(async |sim| {
        let client = sim.client().await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put([("", "1"), ("a", "1")]).await?;
        txn.flush().await?;
        assert_eq!(client.snapshot().await?.get("a").await?, None);
        txn.commit().await?;
        assert_eq!(client.snapshot().await?.get("a").await?, Some("1".into()));
        Ok(())
    });
}

/// Answers with the values that it finds.
struct Values;

impl CoprocessorPlugin for Values {
    fn coprocessor(
        &self,
        asked: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        let ranges = request.ranges.iter();
        let rows = ranges.flat_map(|range| asked.scan(request.start_ts, &range.start, &range.end));
        Some(coprocessor::Response {
            data: rows.flat_map(|(_, value)| value).collect(),
            range: request.ranges.first().cloned(),
            ..Default::default()
        })
    }
}

#[test]
fn requests_passed_to_send_are_confined_to_the_keyspace() {
    calm_shop().coprocessor_plugin(Values).run(async |sim| {
        let client = sim.client().await?;
        put_all(&client, "1").await?;
        let bank = sim.cluster().in_keyspace("bank").client().await?;
        put_all(&bank, "2").await?;
        let version = client.current_timestamp().await?.into();
        let plan = coprocessor::Request {
            start_ts: version,
            ..Default::default()
        };
        for (range, values) in [(KeyRange::all(), "1111"), (("b"..).into(), "111")] {
            let mut replies = client.send(plan.clone()).over([range.clone()]).stream();
            let reply = replies.try_next().await?.expect("there is a region");
            assert_eq!(reply.message.data, values);
            let read = reply.message.range.expect("it was returned");
            assert_eq!(read.start, range.start().as_bytes());
            assert_eq!(read.end, "");
        }
        // The client says in which keyspace it is, whatever the message does.
        let get = kvrpcpb::GetRequest {
            key: "a".into(),
            version,
            context: Some(kvrpcpb::Context::default().into()),
            ..Default::default()
        };
        let reply = client.send(get).to_key("a").await?;
        assert_eq!(reply.message.value, "1");
        Ok(())
    });
}

#[test]
fn a_next_gen_keyspace_has_its_own_garbage_collection_or_shares_that_of_the_cluster() {
    calm_shop().next_gen().run(async |sim| {
        let minute = Duration::from_secs(60);
        sim.with_cluster(|cluster, now_ms| {
            let own = [("gc_management_type".to_owned(), "keyspace_level".to_owned())];
            cluster.create_keyspace(now_ms, "own", own.into())
        })
        .expect("the name is valid");
        let own = next_gen_client(&sim, Some("own")).await?;
        let shared = next_gen_client(&sim, Some("shop")).await?;
        put_all(&own, "1").await?;
        let old = [own.snapshot().await?, shared.snapshot().await?];
        sim.sleep(10 * minute).await;

        let refused = shared.gc().run(minute).await;
        assert!(matches!(refused, Err(Error::Pd { .. })), "{refused:?}");
        let report = own.gc().run(minute).await?;
        assert_eq!(own.gc().safe_point().await?, report.safe_point);
        let error = old[0].get("a").await.unwrap_err();
        assert!(matches!(error, Error::SnapshotTooOld { .. }), "{error}");
        assert_eq!(old[1].get("a").await?, None);

        // A backup of the other keyspace is safe from the garbage collection of the cluster.
        let barrier = shared
            .gc()
            .barrier("backup", old[1].timestamp(), minute)
            .await?;
        let reached = sim.with_cluster(|cluster, now_ms| {
            let target = report.safe_point.into();
            cluster.pd_mut().advance_safe_points(now_ms, target)
        });
        assert_eq!(reached, Ok(old[1].timestamp().previous().into()));
        drop(barrier);
        Ok(())
    });
}

#[test]
fn each_keyspace_has_its_own_resource_groups() {
    calm_shop().run(async |sim| {
        let shop = sim.client().await?;
        let bank = sim.cluster().in_keyspace("bank").client().await?;
        // Nothing was ever added to this keyspace.
        shop.pd().delete_resource_group("batch").await?;
        assert!(shop.pd().delete_resource_group("default").await.is_err());
        for (client, fill_rate) in [(&shop, 100), (&bank, 200)] {
            let group = ResourceGroup::new("batch", fill_rate);
            client.pd().put_resource_group(group).await?;
        }
        let rates = async |client: &TransactionClient| {
            let groups = client.pd().resource_groups().await?.into_iter();
            let batch = groups.filter(|group| group.name == "batch");
            Ok::<_, Error>(batch.map(|group| group.fill_rate).collect::<Vec<_>>())
        };
        assert_eq!(
            (rates(&shop).await?, rates(&bank).await?),
            (vec![100], vec![200])
        );
        shop.pd().delete_resource_group("batch").await?;
        assert_eq!(
            (rates(&shop).await?, rates(&bank).await?),
            (vec![], vec![200])
        );

        // Only who uses a group needs one of the own keyspace.
        for (client, has_group) in [(&shop, false), (&bank, true)] {
            let latest = client
                .with_resource_group("batch")
                .snapshot_at(Timestamp::MAX);
            assert_eq!(latest.get("a").await.is_ok(), has_group);
        }
        Ok(())
    });
}

#[test]
fn the_garbage_collection_of_a_next_gen_cluster_leaves_out_keyspaces_with_their_own() {
    calm_shop().next_gen().run(async |sim| {
        let minute = Duration::from_secs(60);
        let config = [("gc_management_type".to_owned(), "keyspace_level".to_owned())];
        sim.with_cluster(|cluster, now_ms| cluster.create_keyspace(now_ms, "own", config.into()))
            .expect("the name is valid");
        let own = next_gen_client(&sim, Some("own")).await?;
        let shared = next_gen_client(&sim, Some("shop")).await?;
        let open = [
            own.begin_pessimistic().await?,
            shared.begin_pessimistic().await?,
        ];
        for txn in &open {
            txn.put("a", "1").await?;
        }
        sim.sleep(2 * minute).await;

        let everything = next_gen_client(&sim, None);
        let report = everything.await?.gc().run(minute).await?;
        assert_eq!(report.resolved_locks, 1);
        let [own, shared] = open;
        own.commit().await?;
        assert!(shared.commit().await.is_err(), "it was rolled back");
        Ok(())
    });
}

async fn next_gen_client(
    sim: &tikv_mock::Sim,
    keyspace: Option<&str>,
) -> Result<TransactionClient> {
    client_with(sim, |config| {
        config.next_gen = true;
        config.keyspace = keyspace.map(Into::into);
    })
    .await
}

fn id_of(cluster: &Cluster, name: &str) -> u32 {
    let id = cluster.with(|cluster, _| {
        let mut all = cluster.pd().keyspaces();
        all.find_map(|(id, meta)| (meta.name == name).then_some(id))
    });
    id.expect("it exists")
}

async fn connect(cluster: &Cluster, keyspace: impl Into<Keyspace>) -> Result<TransactionClient> {
    let mut config = ProtocolConfig::default();
    config.keyspace = Some(keyspace.into());
    TransactionClient::connect_on(cluster.driver(), cluster.pd_endpoints(), config).await
}

#[test]
fn a_keyspace_is_found_by_name_by_id_or_by_the_address() -> Result<()> {
    let cluster = Cluster::builder().keyspace("shop").keyspace("bank").start();
    pollster::block_on(async {
        cluster.in_keyspace("bank").put("a", "1");
        let id = id_of(&cluster, "bank");
        let address = format!("tikv://{}?keyspace=bank", cluster.pd_endpoints().join(","));
        let config = ProtocolConfig::default();
        for client in [
            connect(&cluster, "bank").await?,
            connect(&cluster, id).await?,
            TransactionClient::connect_on(cluster.driver(), address, config).await?,
        ] {
            let value = client.snapshot().await?.get("a").await?;
            assert_eq!(value.as_deref(), Some(&b"1"[..]));
        }
        for unknown in [Keyspace::from("none"), Keyspace::Id(77)] {
            let name = unknown.to_string().into();
            let error = connect(&cluster, unknown).await.unwrap_err();
            assert_eq!(error, Error::KeyspaceNotFound { name });
        }
        Ok(())
    })
}

#[test]
fn a_client_waits_for_a_keyspace_that_is_being_created() {
    calm_shop().run(async |sim| {
        let id = sim.with_cluster(|cluster, now_ms| cluster.begin_keyspace(now_ms, "new"));
        let id = id.expect("the name is valid");
        let unknown = connect(sim.cluster(), "new").await.unwrap_err();
        assert!(matches!(unknown, Error::KeyspaceNotFound { .. }));
        let began = sim.now();
        let connected = sim.spawn({
            let cluster = sim.cluster().clone();
            async move { connect(&cluster, id).await }
        });
        sim.sleep(Duration::from_secs(1)).await;
        sim.with_cluster(|cluster, now_ms| cluster.split_keyspace(now_ms, id));
        put_all(&connected.await?, "1").await?;
        assert!(sim.now() - began < Duration::from_secs(5));
        Ok(())
    });
}

#[test]
fn a_keyspace_that_was_disabled_is_refused() {
    calm_shop().run(async |sim| {
        sim.sleep(Duration::from_secs(9)).await;
        let id = id_of(sim.cluster(), "bank");
        sim.with_cluster(|cluster, now_ms| {
            let pd = cluster.pd_mut();
            let disabled = pd.set_keyspace_state(now_ms, id, KeyspaceState::Disabled);
            disabled.expect("it can be disabled");
        });
        let error = connect(sim.cluster(), "bank").await.unwrap_err();
        assert!(error.to_string().contains("DISABLED"), "{error}");
        Ok(())
    });
}

/// What clients in two keyspaces do at the same time is consistent, whatever goes wrong.
#[test]
fn keyspaces_are_consistent_under_faults() {
    for seed in 0..20 {
        let run = Simulation::seed(seed).keyspace("shop").keyspace("bank");
        run.run(async |sim| {
            let bank = sim.cluster().in_keyspace("bank");
            for round in 0..5 {
                for cluster in [sim.cluster(), &bank] {
                    let Ok(client) = cluster.client().await else {
                        continue;
                    };
                    let value = round.to_string();
                    let rows = KEYS.map(|key| (key, value.clone()));
                    // It may fail. What has happened is checked below.
                    let _ = client
                        .transact(async |txn| {
                            txn.get("a").await?;
                            txn.batch_put(rows.clone()).await
                        })
                        .await;
                    if let Ok(now) = client.snapshot().await {
                        let _ = now.scan(..).into_vec().await;
                    }
                }
            }
            sim.stop_faults().await;
            for cluster in [sim.cluster(), &bank] {
                let client = cluster.client().await?;
                put_all(&client, "end").await?;
                let now = client.snapshot().await?;
                assert_eq!(both_ways(|| now.scan(..)).await?, rows("end"));
            }
            sim.check().clients()
        });
    }
}

#[test]
fn raw_regions_split_at_exactly_the_given_keys() {
    calm_shop().run(async |sim| {
        let regions = sim.raw_client().await?.regions();
        for key in [vec![0], vec![0xff; 9], vec![b'k'; 8_188]] {
            assert_eq!(regions.split_at([key.clone()]).await?.len(), 1);
            let cold = sim.raw_client().await?.regions();
            sim.sleep(Duration::from_secs(120)).await;
            assert_eq!(**cold.locate(key.clone()).await?.range.start(), *key);
        }
        for regions in [regions, sim.client().await?.regions()] {
            let error = regions.split_at([vec![b'k'; 8_189]]).await.unwrap_err();
            assert!(
                matches!(error, Error::KeyTooLarge { size: 8_189, .. }),
                "{error}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_raw_write_with_the_wrong_api_version_names_the_option() {
    calm_shop().run(async |sim| {
        let driver = std::sync::Arc::new(sim.driver());
        let client =
            RawClient::connect_on(driver, sim.pd_endpoints(), ProtocolConfig::default()).await?;
        let error = client.put("k", "1").await.unwrap_err();
        assert!(error.to_string().contains("Config::keyspace"), "{error}");
        Ok(())
    });
}

/// TiKV does not check the API version of these requests.
#[test]
fn a_client_without_a_keyspace_destroys_no_keyspace() {
    calm_shop().run(async |sim| {
        let (shop, cache) = (sim.client().await?, sim.raw_client().await?);
        put_all(&shop, "1").await?;
        cache.put("session", "ann").await?;
        let client = client_with(&sim, |_| ()).await?;
        let names_the_option = |result: Result<()>| {
            let error = result.unwrap_err();
            assert!(matches!(error, Error::Aborted { .. }), "{error}");
            assert!(error.to_string().contains("Config::keyspace"), "{error}");
        };
        for range in [
            KeyRange::all(),
            ("log/"..).into(),
            ("t".."y").into(),
            KeyRange::prefix("r"),
            KeyRange::prefix("x"),
            // No keyspace is stored here, but the caller's data is not there either.
            KeyRange::prefix("a"),
        ] {
            names_the_option(client.gc().unsafe_destroy_range(range).await);
        }

        let destroy = kvrpcpb::UnsafeDestroyRangeRequest {
            start_key: "a".into(),
            end_key: "z".into(),
            ..Default::default()
        };
        names_the_option(client.send(destroy.clone()).to_store(1).await.map(drop));
        names_the_option(client.send(destroy).to_key("a").await.map(drop));
        let prepare = client.send(kvrpcpb::PrepareFlashbackToVersionRequest::default());
        names_the_option(prepare.over([..]).stream().try_next().await.map(drop));
        let region = client.regions().locate("x").await?;
        let flashback = client.send(kvrpcpb::FlashbackToVersionRequest::default());
        names_the_option(flashback.to_region(&region).await.map(drop));

        // TiDB's data has no keyspace.
        let txn = writing(&client, &["t7/a"]).await?;
        txn.commit().await?;
        let tables = KeyRange::prefix("t");
        client.gc().unsafe_destroy_range(tables).await?;
        assert_eq!(client.snapshot().await?.get("t7/a").await?, None);

        assert_eq!(shop.snapshot().await?.scan(..).into_vec().await?, rows("1"));
        assert_eq!(cache.get("session").await?, Some("ann".into()));
        Ok(())
    });
}

#[test]
fn a_range_is_destroyed_in_a_cluster_with_times_to_live() -> Result<()> {
    let cluster = Cluster::builder().raw_ttl().start();
    pollster::block_on(async {
        let raw = cluster.raw_client().await?;
        raw.batch_put([("a", "1"), ("z", "2")]).await?;
        cluster
            .client()
            .await?
            .gc()
            .unsafe_destroy_range(.."m")
            .await?;
        assert_eq!(raw.batch_get(["a", "z"]).await?, [None, Some("2".into())]);
        Ok(())
    })
}

/// With API v1, a key may begin with the prefix of a keyspace.
#[test]
fn a_client_with_a_keyspace_destroys_nothing_in_a_cluster_with_api_v1() {
    calm(&[]).run(async |sim| {
        let plain = sim.client().await?;
        let id = sim.with_cluster(|cluster, now_ms| cluster.ensure_keyspace(now_ms, "shop"));
        let key = [b"x", &id.unwrap().to_be_bytes()[1..], b"t7"].concat();
        plain.transact(async |txn| txn.put(&key, "1").await).await?;
        let shop = client_with(&sim, |config| config.keyspace = Some("shop".into())).await?;
        let flashback = shop.send(kvrpcpb::PrepareFlashbackToVersionRequest::default());
        for result in [
            shop.gc().unsafe_destroy_range(..).await,
            // In a keyspace, these are not TiDB's keys.
            shop.gc().unsafe_destroy_range(KeyRange::prefix("t")).await,
            flashback.over([..]).stream().try_next().await.map(drop),
        ] {
            let error = result.unwrap_err();
            assert!(
                error.to_string().contains("the cluster has API v1"),
                "{error}"
            );
        }
        assert_eq!(plain.snapshot().await?.get(key).await?, Some("1".into()));
        Ok(())
    });
}

/// Where a request needs an end, the client writes "no end" with the same bytes.
#[test]
fn a_range_that_ends_at_many_0xff_bytes_is_not_unbounded() {
    calm_shop().run(async |sim| {
        let raw = sim.raw_client().await?;
        let end = vec![0xFF; 7279];
        raw.batch_put([(&b"a"[..], "1"), (&end, "1")]).await?;
        assert_eq!(raw.scan(..&end).count().await?, 1);
        assert_eq!(raw.scan(..&end).reverse().count().await?, 1);
        raw.delete_range(..&end).await?;
        assert_eq!(raw.scan(..).into_vec().await?, [KvPair::new(end, "1")]);
        Ok(())
    });
}

#[test]
fn both_clients_return_their_cluster_id_and_their_codec() {
    calm(&[]).run(async |sim| {
        let (client, raw) = (sim.client().await?, sim.raw_client().await?);
        let members = client.pd().send(pdpb::GetMembersRequest::default()).await?;
        let id = members.header.expect("it has a header").cluster_id;
        assert_ne!(id, 0);
        assert_eq!((client.cluster_id(), raw.cluster_id()), (id, id));
        assert_eq!(client.codec().mode(), KeyMode::Txn);
        assert_eq!(raw.codec().mode(), KeyMode::Raw);
        assert_eq!(client.codec().keyspace_id(), None);
        Ok(())
    });
}

#[test]
fn the_codec_of_a_client_encodes_keys_as_the_cluster_stores_them() {
    let cluster = tikv_mock::Cluster::builder().keyspace("shop").start();
    pollster::block_on(async {
        let client = cluster.client().await.unwrap();
        client.regions().split_at(["m"]).await.unwrap();
        let codec = client.codec();
        let id = codec.keyspace_id().expect("it has a keyspace");
        let owner = Keyspace::of_key(&codec.encode_key(b"m"));
        assert_eq!(owner, Some((Keyspace::Id(id), KeyMode::Txn)));
        let bound = codec.encode_region_key(b"m");
        let region = cluster.with(|it, _| it.regions().find(&bound).unwrap().meta.clone());
        assert_eq!(region.start_key, bound.into_bytes());
        let range = codec.decode_region_range(&region.start_key, &region.end_key);
        assert_eq!(range, Ok(("m"..).into()));
    });
}
