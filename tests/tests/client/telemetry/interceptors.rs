//! The messages that interceptors see, and the options that they and the client put into requests.

use std::sync::{Arc, Mutex};

use tikv_core::interceptor::{InterceptedRequest, Interceptor, ResponseInfo};
use tikv_core::wire::{Command, Response};
use tikv_core::{Error, Key, Priority, ResourceGroup, Result, Timestamp, TraceContext, TraceFlags};
use tikv_proto::kvrpcpb::{self, CommandPri, RequestOrigin};
use tikv_proto::resource_manager::Consumption;

use super::{ROUND, Tap};
use crate::{calm, client_with, keep_busy, writing};

/// Changes each request by a function.
struct Before<F>(F);

impl<F: Fn(&mut InterceptedRequest<'_>) -> Result<()> + Send + Sync + 'static> Interceptor
    for Before<F>
{
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        self.0(request)
    }
}

fn before(
    change: impl Fn(&mut InterceptedRequest<'_>) -> Result<()> + Send + Sync + 'static,
) -> impl Interceptor {
    Before(change)
}

/// Keeps the keys and messages of each request that has ended.
#[derive(Default)]
struct Audit(Mutex<Vec<Audited>>);

type Audited = (Vec<Key>, Command, Option<Response>);

impl Interceptor for Audit {
    fn after_request(
        &self,
        request: &InterceptedRequest<'_>,
        _: &Result<ResponseInfo>,
        message: Option<&Response>,
    ) {
        let entry = (
            request.keys().collect(),
            request.message().clone(),
            message.cloned(),
        );
        self.0.lock().unwrap().push(entry);
    }
}

#[tokio::test]
async fn an_audit_sees_keys_without_the_prefix_and_messages_with_it() {
    for keyspace in [None, Some("shop")] {
        let cluster = keyspace
            .into_iter()
            .fold(tikv_mock::Cluster::builder(), |it, name| it.keyspace(name));
        let cluster = cluster.start();
        let run = async {
            let mut config = tikv_core::ProtocolConfig::default();
            config.keyspace = keyspace.map(Into::into);
            let client = tikv_core::TransactionClient::connect_on(
                cluster.driver(),
                cluster.pd_endpoints(),
                config,
            );
            let audit = Arc::new(Audit::default());
            let client = client.await?.with_interceptor(audit.clone());
            writing(&client, &["a", "b"]).await?.commit().await?;
            let snapshot = client.snapshot().await?;
            snapshot.get("b").await?;
            snapshot.scan("a".."c").into_vec().await?;
            Ok::<_, Error>(std::mem::take(&mut *audit.0.lock().unwrap()))
        };
        let seen = run.await.unwrap();
        let keys = seen
            .iter()
            .map(|(keys, command, _)| (command.label(), keys.clone()));
        let (a, b) = (Key::from("a"), Key::from("b"));
        let both = vec![a.clone(), b.clone()];
        let expected = [
            ("Prewrite", both.clone()),
            ("Commit", both),
            ("Get", vec![b]),
            ("Scan", vec![a]),
        ];
        assert_eq!(keys.collect::<Vec<_>>(), expected);
        let [
            ..,
            (_, Command::Get(get), Some(Response::Get(got))),
            (_, _, Some(Response::Scan(rows))),
        ] = &seen[..]
        else {
            panic!("{seen:?}");
        };
        assert_eq!(get.key.len(), if keyspace.is_some() { 5 } else { 1 });
        assert_eq!((&rows.pairs[1].key, &got.value[..]), (&get.key, &b"1"[..]));
    }
}

#[test]
fn a_request_is_tagged_or_refused_by_its_first_key() {
    calm(&["m"]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let client = client.with_interceptor(Arc::new(before(|request| {
            let key = request.keys().next().expect("it has a key");
            request.info.resource_tag = key.as_bytes().clone();
            match &*key == b"secret" {
                true => Err(Error::invalid_argument("no access")),
                false => Ok(()),
            }
        })));
        let snapshot = client.snapshot().await?;
        snapshot.batch_get(["b", "a", "x", "y"]).await?;
        let tags = tap
            .sent()
            .into_iter()
            .map(|it| it.context.resource_group_tag);
        assert_eq!(tags.collect::<Vec<_>>(), ["a", "x"]);
        assert_eq!(
            snapshot.get("secret").await,
            Err(Error::invalid_argument("no access"))
        );
        assert!(tap.sent().is_empty());
        Ok(())
    });
}

#[test]
fn priorities_and_the_penalty_are_changed_for_one_attempt() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let mut group = ResourceGroup::new("g", 1000);
        group.priority = 5;
        client.pd().put_resource_group(group).await?;
        let penalty = Consumption {
            r_r_u: 7.0,
            ..Default::default()
        };
        let client = client
            .with_resource_group("g")
            .with_priority(Priority::High);
        let client = client.with_interceptor(before(move |request| {
            assert_eq!(
                (request.priority, request.group_priority),
                (Priority::High, 5)
            );
            assert_eq!(request.penalty, Some(Consumption::default()));
            if request.info.attempt == 1 {
                (request.priority, request.group_priority) = (Priority::Normal, 2);
                request.penalty = Some(penalty);
            }
            Ok(())
        }));
        keep_busy(&sim, "k", "Get", 1);
        client.snapshot_at(Timestamp::MAX).get("k").await?;
        let options = tap.sent().into_iter().map(|sent| {
            let priority = sent.context.priority();
            let of = sent.context.resource_control_context.unwrap();
            assert_eq!(of.resource_group_name, "g");
            (priority, sent.priority, of.override_priority, of.penalty)
        });
        let expected = [
            (CommandPri::Normal, 8, 2, Some(penalty)),
            (CommandPri::High, 16, 5, Some(Consumption::default())),
        ];
        assert_eq!(options.collect::<Vec<_>>(), expected);
        Ok(())
    });
}

#[test]
fn a_change_keeps_the_rest_of_the_context_and_the_precedence_of_commits() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let lowered = client.with_interceptor(before(|request| {
            request.priority = Priority::Low;
            Ok(())
        }));
        writing(&lowered, &["a"]).await?.commit().await?;
        let queued = tap
            .sent()
            .into_iter()
            .map(|it| (it.command.label(), it.priority));
        assert_eq!(
            queued.collect::<Vec<_>>(),
            [("Prewrite", 1), ("Commit", 10)]
        );

        // The second attempt of each read names the transaction whose lock it bypasses.
        sim.cluster().leave_lock("k", ROUND);
        sim.sleep(ROUND * 200).await;
        lowered.snapshot().await?.get("k").await?;
        let gets = tap
            .sent()
            .into_iter()
            .filter(|it| matches!(it.command, Command::Get(_)));
        let context = gets.last().unwrap().context;
        assert_eq!(
            (context.priority(), context.resolved_locks.len()),
            (CommandPri::Low, 1)
        );
        assert!(
            context.region_id != 0
                && context.peer.is_some()
                && context.max_execution_duration_ms != 0
        );
        Ok(())
    });
}

/// The options of a handle take the place of Go's context, and an interceptor that of its
/// extractor. Requests without a trace ask for no events.
///
/// (client-go: `TestTraceControlExtractor`)
#[test]
fn trace_control_extractor() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        let flags = async |client: &tikv_core::TransactionClient| {
            client.snapshot_at(Timestamp::MAX).get("k").await.unwrap();
            TraceFlags::from_bits(tap.last().context.trace_control_flags)
        };
        let traced = client.with_trace(TraceContext::new("id"));
        assert_eq!(flags(&traced).await, TraceFlags::REQUESTS);
        let immediate = TraceFlags::IMMEDIATE_LOG | TraceFlags::REQUESTS;
        let extracting = traced.with_interceptor(before(move |request| {
            request.trace = request.trace.take().map(|trace| trace.control(immediate));
            Ok(())
        }));
        assert_eq!(flags(&extracting).await, immediate);
        let details = TraceFlags::WRITE_DETAILS | TraceFlags::READ_DETAILS;
        for own in [TraceFlags::NONE, details, TraceFlags::IMMEDIATE_LOG] {
            let trace = TraceContext::new("id").control(own);
            assert_eq!(trace.control_flags(), own);
            assert_eq!(flags(&client.with_trace(trace)).await, own);
        }
        assert_eq!(flags(&traced).await, TraceFlags::REQUESTS);
        assert_eq!(flags(&client).await, TraceFlags::NONE);
        Ok(())
    });
}

/// (client-go: `TestTraceIDContext`)
#[test]
fn trace_id_context() {
    calm(&[]).run(async |sim| {
        let (tap, plain) = Tap::connect(&sim, |_| {}).await?;
        let first = plain.with_trace(TraceContext::new(vec![1, 2, 3, 4, 5]));
        let second = first.with_trace(TraceContext::new(vec![6, 7, 8, 9, 10]));
        for (client, id) in [
            (plain, &[][..]),
            (first, &[1, 2, 3, 4, 5]),
            (second, &[6, 7, 8, 9, 10]),
        ] {
            client.snapshot_at(Timestamp::MAX).get("k").await?;
            assert_eq!(tap.last().context.trace_id, id);
        }
        Ok(())
    });
}

/// (client-go: `TestDefaultRequestOrigin`)
#[test]
fn default_request_origin() {
    calm(&[]).run(async |sim| {
        let (tap, client) = Tap::connect(&sim, |it| it.requests.tidb_origin = true).await?;
        let (key, ts) = (|| "k".into(), client.current_timestamp().await?.as_u64());
        client.snapshot().await?.get("k").await?;
        assert_eq!(tap.last().context.request_origin(), RequestOrigin::TiDb);
        let get = kvrpcpb::GetRequest {
            key: key(),
            version: ts,
            ..Default::default()
        };
        let commands: [Command; 5] = [
            get.clone().into(),
            kvrpcpb::ScanLockRequest {
                max_version: ts,
                start_key: key(),
                ..Default::default()
            }
            .into(),
            kvrpcpb::CleanupRequest {
                key: key(),
                start_version: ts,
                ..Default::default()
            }
            .into(),
            kvrpcpb::CheckTxnStatusRequest {
                primary_key: key(),
                lock_ts: ts,
                ..Default::default()
            }
            .into(),
            kvrpcpb::CheckSecondaryLocksRequest {
                keys: vec![key()],
                start_version: ts,
                ..Default::default()
            }
            .into(),
        ];
        for command in commands {
            client.send(command.clone()).to_key("k").await?;
            let sent = tap.last();
            assert_eq!(
                (sent.context.request_origin(), sent.command),
                (RequestOrigin::TiDb, command)
            );
        }

        let (tap, client) = Tap::connect(&sim, |_| {}).await?;
        for origin in [RequestOrigin::Unknown, RequestOrigin::TiDb] {
            let context = kvrpcpb::Context {
                request_origin: origin.into(),
                ..Default::default()
            };
            let get = kvrpcpb::GetRequest {
                context: Some(context.into()),
                ..get.clone()
            };
            client.send(get).to_key("k").await?;
            assert_eq!(tap.last().context.request_origin(), origin);
        }
        Ok(())
    });
}

/// Interceptors have no names here, so one that is added again runs twice instead of moving to the
/// end.
///
/// (client-go: `TestAppendChainedInterceptor`)
#[test]
fn append_chained_interceptor() {
    calm(&[]).run(async |sim| {
        let executed = Arc::new(Mutex::new(Vec::new()));
        let (mut client, mut expected) = (client_with(&sim, |_| {}).await?, Vec::new());
        for number in [0, 1, 2, 3, 4, 1] {
            let log = executed.clone();
            client = client.with_interceptor(before(move |_| {
                log.lock().unwrap().push(number);
                Ok(())
            }));
            expected.push(number);
            client.snapshot_at(Timestamp::MAX).get("k").await?;
            assert_eq!(std::mem::take(&mut *executed.lock().unwrap()), expected);
        }
        Ok(())
    });
}
