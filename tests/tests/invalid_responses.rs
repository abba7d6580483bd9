//! Stores and members of PD that say what no honest one says. A call that meets one ends: with an
//! error that names the breach, or, where each single answer could be true, once its budget is used
//! up.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tikv_core::wire::{Command, Response};
use tikv_core::{Error, ErrorKind, KeyRange, TransactionOptions};
use tikv_mock::cluster::region::errors::stale_command;
use tikv_mock::{Cluster, Failure, Sim, Simulation};
use tikv_proto::kvrpcpb::{self, KeyError, KvPair, LockInfo};
use tikv_proto::{metapb, pdpb};
use tikv_tests::kit::{add_rule, fail_once};

/// What a store says instead of the truth, if it lies about this.
type Lie = fn(&Command) -> Option<Response>;

/// Runs an application in a cluster that lies. Each of its calls must end.
fn run(lie: Lie, application: impl AsyncFnOnce(&Sim)) {
    let run = Simulation::seed(7).configure(|drawn| drawn.stores = 3);
    run.run(async |sim| {
        sim.stop_faults().await;
        add_rule(&sim, move |request| {
            let reply = lie(&request.message)?;
            Some(Failure::Reply(Box::new(reply)))
        });
        application(&sim).await;
        sim.check().protocol_checks()
    });
}

fn lock(key: &'static str) -> Box<KeyError> {
    let info = LockInfo {
        key: key.into(),
        primary_lock: "p".into(),
        lock_version: 1 << 30,
        lock_ttl: 1,
        ..LockInfo::default()
    };
    Box::new(KeyError {
        locked: Some(Box::new(info)),
        ..KeyError::default()
    })
}

/// Every key is locked, whatever is done about it.
fn locked(command: &Command) -> Option<Response> {
    Some(match command {
        Command::Get(_) => Response::Get(kvrpcpb::GetResponse {
            error: Some(lock("a")),
            ..Default::default()
        }),
        Command::BatchGet(_) => Response::BatchGet(kvrpcpb::BatchGetResponse {
            error: Some(lock("a")),
            ..Default::default()
        }),
        Command::Scan(_) => Response::Scan(kvrpcpb::ScanResponse {
            error: Some(lock("a")),
            ..Default::default()
        }),
        Command::Prewrite(_) => Response::Prewrite(kvrpcpb::PrewriteResponse {
            errors: vec![*lock("a")],
            ..Default::default()
        }),
        Command::ResolveLock(_) => Response::ResolveLock(Default::default()),
        _ => return None,
    })
}

/// As [`locked`], by a transaction of which this is said.
fn locked_by(command: &Command, status: kvrpcpb::CheckTxnStatusResponse) -> Option<Response> {
    match command {
        Command::CheckTxnStatus(_) => Some(Response::CheckTxnStatus(status)),
        _ => locked(command),
    }
}

const STATES: [(&str, Lie); 6] = [
    ("committed", |command| {
        let status = kvrpcpb::CheckTxnStatusResponse {
            commit_version: (1 << 30) + 1,
            ..Default::default()
        };
        locked_by(command, status)
    }),
    ("rolled back", |command| {
        locked_by(command, Default::default())
    }),
    ("not found", |command| {
        let error = KeyError {
            txn_not_found: Some(Default::default()),
            ..KeyError::default()
        };
        let status = kvrpcpb::CheckTxnStatusResponse {
            error: Some(Box::new(error)),
            ..Default::default()
        };
        locked_by(command, status)
    }),
    ("alive though it has expired", |command| {
        let status = kvrpcpb::CheckTxnStatusResponse {
            lock_ttl: 1,
            ..Default::default()
        };
        locked_by(command, status)
    }),
    ("waiting for secondaries that are not there", |command| {
        let primary = LockInfo {
            use_async_commit: true,
            secondaries: vec!["b".into()],
            ..*lock("a").locked.unwrap_or_default()
        };
        let status = kvrpcpb::CheckTxnStatusResponse {
            lock_ttl: 1,
            lock_info: Some(Box::new(primary)),
            ..Default::default()
        };
        match command {
            Command::CheckSecondaryLocks(_) => {
                Some(Response::CheckSecondaryLocks(Default::default()))
            }
            _ => locked_by(command, status),
        }
    }),
    ("what no client knows", |command| {
        let status = kvrpcpb::CheckTxnStatusResponse {
            action: 77,
            ..Default::default()
        };
        locked_by(command, status)
    }),
];

#[test]
fn unresolvable_lock_exhausts_the_budget() {
    for (name, lie) in STATES {
        let ended = |error: Error| match error.kind() {
            ErrorKind::LockTimeout => assert!(error.to_string().contains("locked"), "{error}"),
            _ => assert!(matches!(error, Error::Protocol { .. }), "{name}: {error}"),
        };
        run(lie, async |sim| {
            let client = sim.client().await.expect("nothing lies about that");
            let snapshot = client.snapshot().await.expect("nothing lies about that");
            ended(snapshot.get("a").await.unwrap_err());
            ended(snapshot.batch_get(["a", "b"]).await.unwrap_err());
            ended(snapshot.scan(KeyRange::all()).into_vec().await.unwrap_err());
            let txn = client.begin().await.expect("nothing lies about that");
            txn.put("a", "1").await.expect("it is only buffered");
            ended(txn.commit().await.unwrap_err());
        });
    }
}

fn pairs(keys: &[&'static str]) -> Vec<KvPair> {
    let pair = |&key: &&'static str| KvPair {
        key: key.into(),
        value: "1".into(),
        ..KvPair::default()
    };
    keys.iter().map(pair).collect()
}

fn the_same_rows_on_every_page(command: &Command) -> Option<Response> {
    let rows = pairs(&["a", "b"]);
    Some(match command {
        Command::Scan(_) => Response::Scan(kvrpcpb::ScanResponse {
            pairs: rows,
            ..Default::default()
        }),
        Command::RawScan(_) => Response::RawScan(kvrpcpb::RawScanResponse {
            kvs: rows,
            ..Default::default()
        }),
        _ => return None,
    })
}

#[test]
fn a_scan_takes_no_row_that_was_not_asked_for() {
    let breach = |error: Error| assert!(matches!(error, Error::Protocol { .. }), "{error}");
    run(the_same_rows_on_every_page, async |sim| {
        let client = sim.client().await.expect("nothing lies about that");
        let snapshot = client.snapshot().await.expect("nothing lies about that");
        let again = snapshot.scan(KeyRange::all()).page_size(2).into_vec();
        breach(again.await.unwrap_err());
        let outside = snapshot.scan(KeyRange::from("b"..)).into_vec();
        breach(outside.await.unwrap_err());
        let wrong_way = snapshot.scan(KeyRange::all()).reverse().into_vec();
        breach(wrong_way.await.unwrap_err());
    });

    run(the_same_rows_on_every_page, async |sim| {
        let client = sim.raw_client().await.expect("nothing lies about that");
        breach(
            client
                .scan(KeyRange::all())
                .limit(1)
                .into_vec()
                .await
                .unwrap_err(),
        );
        breach(
            client
                .scan(KeyRange::all())
                .reverse()
                .limit(9)
                .into_vec()
                .await
                .unwrap_err(),
        );
        let keys = client
            .scan(KeyRange::all())
            .keys_only()
            .limit(9)
            .into_vec()
            .await;
        assert_eq!(
            keys,
            Ok(["a", "b"]
                .map(|key| tikv_core::KvPair::new(key, ""))
                .to_vec())
        );
    });
}

#[test]
fn a_raw_batch_get_takes_no_key_that_was_not_asked_for() {
    let lie = |command: &Command| {
        let response = kvrpcpb::RawBatchGetResponse {
            pairs: pairs(&["a", "b"]),
            ..Default::default()
        };
        matches!(command, Command::RawBatchGet(_)).then_some(Response::RawBatchGet(response))
    };
    run(lie, async |sim| {
        let client = sim.raw_client().await.expect("nothing lies about that");
        let error = client.batch_get(["a", "c"]).await.unwrap_err();
        assert!(matches!(error, Error::Protocol { .. }), "{error}");
    });
}

fn region(start: &'static [u8], end: &'static [u8], peers: bool) -> Option<Box<metapb::Region>> {
    let peer = metapb::Peer {
        id: 1,
        store_id: 1,
        ..metapb::Peer::default()
    };
    Some(Box::new(metapb::Region {
        id: 2,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(Default::default()),
        peers: peers.then_some(peer).into_iter().collect(),
        ..metapb::Region::default()
    }))
}

/// What PD says of regions, whatever it is asked.
fn always(command: &Command, found: Option<Box<metapb::Region>>) -> Option<Response> {
    Some(match command {
        Command::BatchScanRegions(_) => {
            Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
                regions: vec![pdpb::Region {
                    region: found,
                    ..Default::default()
                }],
                ..Default::default()
            })
        }
        _ => return None,
    })
}

const LIES_OF_PD: [(&str, Lie); 10] = [
    ("no region", |command| always(command, None)),
    ("nothing about some look-ups", |command| match command {
        Command::BatchScanRegions(_) => Some(Response::BatchScanRegions(Default::default())),
        _ => always(command, None),
    }),
    ("another region", |command| {
        always(command, region(b"zzzzzzzz\xf7", b"", true))
    }),
    ("a region before all keys", |command| {
        always(command, region(b"", b"\x01", true))
    }),
    ("a region that ends before it begins", |command| {
        always(command, region(b"z", b"a", true))
    }),
    ("a region without a peer", |command| {
        always(command, region(b"", b"", false))
    }),
    ("bounds that are no keys", |command| {
        always(
            command,
            region(b"\xff\xff\xff\xff\xff\xff\xff\xff", b"", true),
        )
    }),
    ("a store without an address", |command| match command {
        Command::GetStore(_) => Some(Response::GetStore(pdpb::GetStoreResponse {
            store: Some(Box::default()),
            ..Default::default()
        })),
        Command::GetAllStores(_) => Some(Response::GetAllStores(pdpb::GetAllStoresResponse {
            stores: vec![metapb::Store {
                id: 1,
                ..Default::default()
            }],
            ..Default::default()
        })),
        _ => None,
    }),
    ("no store", |command| match command {
        Command::GetStore(_) => Some(Response::GetStore(Default::default())),
        Command::GetAllStores(_) => Some(Response::GetAllStores(Default::default())),
        _ => None,
    }),
    ("the answer to another question", |command| match command {
        Command::GetStore(_) | Command::BatchScanRegions(_) => {
            Some(Response::GetMinTs(Default::default()))
        }
        _ => None,
    }),
];

#[test]
fn invalid_regions_and_stores_from_pd_fail_calls_without_hanging() {
    for (name, lie) in LIES_OF_PD {
        run(lie, async |sim| {
            let client = sim.client().await.expect("nothing lies about that");
            let snapshot = client.snapshot().await.expect("nothing lies about that");
            let scan = || snapshot.scan(KeyRange::all());
            snapshot.get("a").await.expect_err(name);
            snapshot.batch_get(["a", "b"]).await.expect_err(name);
            scan().into_vec().await.expect_err(name);
            scan().reverse().into_vec().await.expect_err(name);
            // What can't be used is not loaded.
            let _ = client.regions().warm_up(KeyRange::all()).await;
        });

        run(lie, async |sim| {
            let client = sim.raw_client().await.expect("nothing lies about that");
            client.put("a", "1").await.expect_err(name);
            client.batch_get(["a", "b"]).await.expect_err(name);
            client
                .scan(KeyRange::all())
                .limit(9)
                .into_vec()
                .await
                .expect_err(name);
            let reverse = client.scan(KeyRange::all()).reverse().limit(9).into_vec();
            reverse.await.expect_err(name);
            let gone = client.delete_range(KeyRange::all());
            gone.await.expect_err(name);
            let sum = client.checksum(KeyRange::all());
            sum.await.expect_err(name);
        });
    }
}

#[test]
fn a_timestamp_below_the_last_one_is_refused() {
    let tikv = Cluster::start();
    pollster::block_on(async {
        let client = tikv.client().await.expect("nothing lies about that");
        let before = tikv.with(|cluster, _| cluster.clone());
        tikv.with(|cluster, now_ms| cluster.pd_mut().jump_tso(now_ms + 3_600_000));
        client.current_timestamp().await.expect("a timestamp");
        tikv.with(|cluster, _| *cluster = before);
        let error = client.current_timestamp().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Server, "{error}");
    });
}

/// Each read is to be done again, and nobody knows what became of a commit.
fn unsure(command: &Command) -> Option<Response> {
    match command {
        Command::Get(_) => Some(Response::Get(kvrpcpb::GetResponse {
            error: Some(Box::new(KeyError {
                retryable: "once more".to_owned(),
                ..Default::default()
            })),
            ..Default::default()
        })),
        Command::Prewrite(_) => Some(Response::Prewrite(kvrpcpb::PrewriteResponse {
            region_error: Some(Box::new(stale_command())),
            ..Default::default()
        })),
        _ => None,
    }
}

#[test]
fn a_commit_of_unknown_outcome_is_not_repeated_whatever_was_read_before() {
    run(unsure, async |sim| {
        let client = sim.client().await.expect("nothing lies about that");
        let runs = AtomicU32::new(0);
        let result = client.transact(async |txn| {
            runs.fetch_add(1, Ordering::Relaxed);
            assert!(txn.get("a").await.is_err_and(|error| error.is_retryable()));
            txn.put("b", "1").await
        });
        assert!(result.await.is_err_and(|error| error.is_undetermined()));
        assert_eq!(runs.into_inner(), 1);
    });
}

#[test]
fn an_inconclusive_error_after_a_lost_commit_response_causes_no_rollback() {
    run(
        |_| None,
        async |sim| {
            let client = sim.client().await.unwrap();
            sim.cluster().split_at("b");
            fail_once(sim, "Commit", Failure::LoseReply);
            let error = KeyError {
                abort: "Error(Txn(Error(Engine(Error(Other(io error))))))".to_owned(),
                ..Default::default()
            };
            let reply = Response::Commit(kvrpcpb::CommitResponse {
                error: Some(Box::new(error)),
                ..Default::default()
            });
            fail_once(sim, "Commit", Failure::Reply(Box::new(reply)));
            let two_phase = TransactionOptions::optimistic()
                .async_commit(false)
                .one_pc(false);
            let txn = client.begin_with(two_phase).await.unwrap();
            txn.put("a", "1").await.unwrap();
            txn.put("b", "1").await.unwrap();
            let error = txn.commit().await.unwrap_err();
            assert!(error.is_undetermined(), "{error}");
            let snapshot = client.snapshot().await.unwrap();
            let found = snapshot.batch_get(["a", "b"]).await.unwrap();
            assert!(found.iter().all(Option::is_some), "{found:?}");
        },
    );
}

/// Each call ends before anything else could show that the store does not answer.
#[test]
fn calls_with_short_timeouts_give_up_a_leader_that_hangs() {
    run(
        |_| None,
        async |sim| {
            let (tikv, client) = (sim.cluster(), sim.client().await.unwrap());
            client.snapshot().await.unwrap().get("a").await.unwrap();
            let led = tikv.with(|cluster, _| cluster.regions().find(b"a").and_then(|it| it.leader));
            assert!(tikv.move_leader_of("a"));
            let probes = AtomicU32::new(0);
            add_rule(tikv, move |request| {
                if request.store != led || probes.load(Ordering::Relaxed) == 3 {
                    return None;
                }
                let probed = u32::from(request.is("HealthCheck"));
                probes.fetch_add(probed, Ordering::Relaxed);
                Some(Failure::Delay(Duration::from_secs(3_600)))
            });
            let client = client.with_timeout(Duration::from_millis(500));
            let mut failed = 0;
            for _ in 0..50 {
                let snapshot = client.snapshot().await.unwrap();
                failed += u32::from(snapshot.get("a").await.is_err());
            }
            assert!(failed < 5, "{failed} of 50 reads failed");
        },
    );
}
