//! Coprocessor requests whose results arrive as a stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tikv_core::driver::{Action, Reply, ResponseStream};
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, KeyRange, Replies, Result, TransactionClient};
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::cluster::region::errors::region_not_found;
use tikv_mock::{Cluster, Failure};
use tikv_proto::{coprocessor, kvrpcpb};
use tikv_tests::kit::Wrapper;

use crate::txn::resolver::abandoned_locks::{prewrite, send};
use crate::{Requests, calm, fail, fail_once, report, split_at, writing};

/// Responds to each plan with the same parts.
pub(crate) struct Parts(pub(crate) Vec<coprocessor::Response>);

impl CoprocessorPlugin for Parts {
    fn coprocessor_stream(
        &self,
        _: &PluginRequest<'_>,
        _: &coprocessor::Request,
    ) -> Option<Vec<coprocessor::Response>> {
        Some(self.0.clone())
    }
}

/// Responds with one part for each key, whose range begins at that key.
struct Keys;

impl CoprocessorPlugin for Keys {
    fn coprocessor_stream(
        &self,
        context: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<Vec<coprocessor::Response>> {
        let coprocessor::KeyRange { start, end } = request.ranges.first()?;
        let part = |(start, _)| coprocessor::Response {
            range: Some(coprocessor::KeyRange {
                start,
                end: end.clone(),
            }),
            ..Default::default()
        };
        let rows = context.scan(request.start_ts, start, end);
        Some(rows.into_iter().map(part).collect())
    }
}

/// A plan for the keys from `a` to `m`.
async fn plan(client: &TransactionClient) -> Result<coprocessor::Request> {
    let (start, end) = ("a".into(), "m".into());
    Ok(coprocessor::Request {
        tp: 103,
        start_ts: client.current_timestamp().await?.into(),
        ranges: vec![coprocessor::KeyRange { start, end }],
        ..Default::default()
    })
}

async fn request(client: &TransactionClient) -> Result<tikv_core::Request<Command>> {
    Ok(client.send(Command::CoprocessorStream(plan(client).await?)))
}

/// The starts of the ranges of all parts.
async fn keys(mut parts: Replies<Response>) -> Result<String> {
    let mut keys = String::new();
    while let Some(part) = parts.try_next().await? {
        part.refusal.map_or(Ok(()), Err)?;
        let Response::CoprocessorStream(part) = part.message else {
            panic!("{:?}", part.message);
        };
        keys += &String::from_utf8_lossy(&part.range.expect("a range").start);
    }
    Ok(keys)
}

async fn reads_at_each_destination(client: &TransactionClient) -> Result<()> {
    assert_eq!(keys(request(client).await?.to_key("a").stream()).await?, "");
    client
        .transact(async |txn| {
            txn.batch_put(["a", "b", "c", "x"].map(|key| (key, "1")))
                .await
        })
        .await?;
    let region = client.regions().locate("a").await?;
    let leader = region.leader.as_ref().expect("it is led");
    for request in [
        request(client).await?.to_key("a"),
        request(client).await?.to_region(&region),
        request(client).await?.to_peer(&region, leader),
    ] {
        assert_eq!(keys(request.stream()).await?, "abc");
    }
    let mut parts = request(client).await?.to_key("a").stream();
    while let Some(part) = parts.try_next().await? {
        assert_eq!((part.region, part.store), (Some(region.id), leader.store));
    }
    Ok(())
}

#[test]
fn all_parts_arrive_in_the_simulator_without_the_prefix_of_a_keyspace() {
    for run in [calm(&[]), calm(&[]).keyspace("shop")] {
        let run = run.coprocessor_plugin(Keys);
        run.run(async |sim| Ok(reads_at_each_destination(&sim.client().await?).await?));
    }
}

#[tokio::test]
async fn all_parts_arrive_in_process_and_over_grpc() -> Result<()> {
    for is_served in [false, true] {
        let builder = Cluster::builder().config(|it| it.coprocessor_plugin = Some(Keys.into()));
        let cluster = builder.start();
        let client = match is_served {
            true => tikv::connect(cluster.serve().await.expect("loopback ports are free")).await?,
            false => cluster.client().await?,
        };
        reads_at_each_destination(&client).await?;
    }
    Ok(())
}

#[test]
fn the_request_is_retried_until_its_first_response() {
    calm(&[]).coprocessor_plugin(Keys).run(async |sim| {
        let client = sim.client().await?;
        writing(&client, &["a", "b"]).await?.commit().await?;
        let mut abandoned = prewrite(client.current_timestamp().await?, "c", &["c"]);
        abandoned.lock_ttl = 1;
        send(&client, abandoned).await?;
        assert!(sim.cluster().move_leader_of("a"));
        fail_once(&sim, "CoprocessorStream", Failure::LoseReply);
        fail_once(&sim, "CoprocessorStream", Failure::ServerIsBusy);
        let seen = Requests::record(&sim);
        assert_eq!(
            keys(request(&client).await?.to_key("a").stream()).await?,
            "ab"
        );
        assert!(seen.count("CoprocessorStream") >= 4 && seen.count("CheckTxnStatus") == 1);

        // The ranges of a request to one version of a region may not fit another.
        let region = client.regions().locate("a").await?;
        report(&sim, &split_at(&sim, &["b"]));
        let stale = keys(request(&client).await?.to_region(&region).stream()).await;
        assert!(matches!(stale, Err(Error::Region(_))), "{stale:?}");

        fail(
            &sim,
            "CoprocessorStream",
            Failure::Delay(Duration::from_secs(10)),
        );
        let (request, began) = (request(&client).await?.to_key("a"), sim.now());
        let late = keys(request.timeout(Duration::from_secs(1)).stream()).await;
        assert!(matches!(late, Err(Error::DeadlineExceeded(_))), "{late:?}");
        assert_eq!(sim.now() - began, Duration::from_secs(1));
        Ok(())
    });
}

#[test]
fn the_timeout_ends_a_stream_that_stalls_and_no_attempt_timeout_does() {
    calm(&[]).run(async |sim| {
        let limit_ms = Arc::new(AtomicU64::new(0));
        let sent = limit_ms.clone();
        let driver = Wrapper::new(Arc::new(sim.driver())).on_start(move |inner, action, reply| {
            let Action::Open(rpc) = action else {
                return inner.start(action, reply);
            };
            let limit = rpc.context.map(|it| it.attempt.max_execution_duration_ms);
            sent.store(limit.unwrap_or(0), Relaxed);
            let first = stream::iter([Ok(Response::CoprocessorStream(Default::default()))]);
            let parts = ResponseStream::new(first.chain(stream::pending()));
            reply.complete(Reply::Stream(Ok(parts)));
            Wrapper::HANDLED
        });
        let (driver, pd) = (Arc::new(driver), sim.pd_endpoints());
        let client = TransactionClient::connect_on(driver, pd, Default::default()).await?;
        let region = client.regions().locate("a").await?;
        let leader = region.leader.as_ref().expect("it is led");
        let timeout = Duration::from_secs(1);
        for request in [
            request(&client).await?.to_peer(&region, leader),
            request(&client)
                .await?
                .to_key("a")
                .attempt_timeout(timeout / 10),
        ] {
            let (mut parts, began) = (request.timeout(timeout).stream(), sim.now());
            assert!(parts.try_next().await?.is_some());
            let late = parts.try_next().await;
            assert!(matches!(late, Err(Error::DeadlineExceeded(_))), "{late:?}");
            assert_eq!(sim.now() - began, timeout);
        }
        assert!(limit_ms.load(Relaxed) > 500, "{limit_ms:?}");
        Ok(())
    });
}

#[test]
fn a_later_lock_or_region_error_ends_the_stream_with_an_error() {
    let lock = kvrpcpb::LockInfo {
        key: "b".into(),
        ..Default::default()
    };
    let mut failures = <[coprocessor::Response; 2]>::default();
    failures[0].locked = Some(lock.into());
    failures[1].region_error = Some(region_not_found(1).into());
    for failure in failures {
        let parts = Parts(vec![Default::default(), failure.clone()]);
        calm(&[]).coprocessor_plugin(parts).run(async |sim| {
            let (client, seen) = (sim.client().await?, Requests::record(&sim));
            let mut parts = request(&client).await?.to_key("a").stream();
            assert!(parts.try_next().await?.is_some());
            match parts.try_next().await {
                Err(Error::Locked(lock)) => {
                    assert!(failure.locked.is_some() && lock.key == "b".into())
                }
                Err(Error::Region(_)) => assert!(failure.region_error.is_some()),
                other => panic!("{other:?}"),
            }
            assert_eq!(parts.try_next().await?, None);
            assert_eq!(seen.count("CoprocessorStream"), 1);
            Ok(())
        });
    }
}

#[test]
fn a_request_that_tikv_cannot_serve_is_not_sent() {
    calm(&[]).run(async |sim| {
        let (client, seen) = (sim.client().await?, Requests::record(&sim));
        let (mut checksum, mut future) = (plan(&client).await?, plan(&client).await?);
        (checksum.tp, future.start_ts) = (105, future.start_ts * 2);
        for request in [
            client
                .send(Command::CoprocessorStream(checksum))
                .to_key("a"),
            client.send(Command::CoprocessorStream(future)).to_key("a"),
            request(&client).await?.over([KeyRange::all()]),
        ] {
            let refused = keys(request.stream()).await;
            assert!(
                matches!(refused, Err(Error::InvalidArgument { .. })),
                "{refused:?}"
            );
        }
        assert_eq!(seen.count("CoprocessorStream"), 0);

        // The store has no plugin.
        let refused = keys(request(&client).await?.to_key("a").stream()).await;
        assert!(matches!(refused, Err(Error::Aborted { .. })), "{refused:?}");
        Ok(())
    });
}
