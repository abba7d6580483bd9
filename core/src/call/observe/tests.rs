use std::time::Duration;

use tikv_proto::{errorpb, kvrpcpb};

use super::*;
use crate::api::TransactionClient;
use crate::base::{Error, Mutex, ProtocolConfig, Timestamp};
use crate::driver::test_driver::{TestDriver, one_region};
use crate::wire::Command;

type Log = Arc<Mutex<Vec<String>>>;

/// Logs each request and response.
struct Recorder {
    name: &'static str,
    log: Log,
}

impl Recorder {
    fn new(name: &'static str, log: &Log) -> Self {
        let log = log.clone();
        Recorder { name, log }
    }
}

impl Interceptor for Recorder {
    fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
        let line = format!("{} {}", self.name, request.command);
        self.log.lock().push(line);
        Ok(())
    }

    fn on_response(&self, request: &RequestInfo, response: &Result<ResponseInfo>) {
        let ended = match response {
            Ok(_) => "ok",
            Err(_) => "failed",
        };
        let line = format!("{} {} {ended}", self.name, request.command);
        self.log.lock().push(line);
    }
}

/// Refuses the requests with this name.
struct Refuser(&'static str);

impl Interceptor for Refuser {
    fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
        if request.command == self.0 {
            Err(Error::invalid_argument("refused"))
        } else {
            Ok(())
        }
    }
}

/// A client that knows the region already.
fn connected(driver: &Arc<TestDriver>) -> TransactionClient {
    let mut config = ProtocolConfig::default();
    // Each key gets its own request.
    config.txn.commit_batch_bytes = 1;
    let connecting = TransactionClient::connect_on(driver.clone(), "pd:1", config);
    let client = driver.block_on(connecting).unwrap();
    let get = client.snapshot_at(Timestamp::MAX);
    driver.block_on(get.get("k")).unwrap();
    client
}

fn take(log: &Log) -> Vec<String> {
    std::mem::take(&mut log.lock())
}

#[test]
fn interceptor() {
    let driver = TestDriver::with_one_region();
    let client = connected(&driver);
    let log = Log::default();
    driver.block_on(async {
        let txn = client.begin().await.unwrap();
        txn.add_interceptor(Recorder::new("1", &log));
        txn.put("k", "value").await.unwrap();
        txn.commit().await.unwrap();
        let seen = take(&log);
        let expected = ["1 Prewrite", "1 Prewrite ok", "1 Commit", "1 Commit ok"];
        assert_eq!(seen, expected);

        let txn = client.begin().await.unwrap();
        txn.add_interceptor(Recorder::new("2", &log));
        assert_eq!(txn.get("k").await.unwrap().unwrap(), "value");
        assert_eq!(take(&log), ["2 Get", "2 Get ok"]);
        client.snapshot().await.unwrap().get("k").await.unwrap();
        assert!(take(&log).is_empty());
    });
}

#[test]
fn the_first_interceptor_is_the_outermost() {
    let driver = TestDriver::with_one_region();
    let log = Log::default();
    let add = |client: TransactionClient, name| client.with_interceptor(Recorder::new(name, &log));
    let two = add(add(connected(&driver), "0"), "1");
    // An interceptor that is added to a clone is not added to the original.
    let three = add(two.clone(), "2");
    for (client, names) in [(two, &["0", "1"][..]), (three, &["0", "1", "2"])] {
        let latest = client.snapshot_at(Timestamp::MAX);
        driver.block_on(latest.get("k")).unwrap();
        let requests = names.iter().map(|name| format!("{name} Get"));
        let responses = names.iter().rev().map(|it| format!("{it} Get ok"));
        let expected: Vec<String> = requests.chain(responses).collect();
        assert_eq!(take(&log), expected);
    }
}

#[test]
fn a_refused_request_ends_its_call_and_is_not_sent() {
    let sent = Log::default();
    let seen = sent.clone();
    let driver = TestDriver::new(move |command| {
        seen.lock().push(command.label().into());
        one_region(command)
    });
    let log = Log::default();
    let client = connected(&driver).with_interceptor(Recorder::new("1", &log));
    let refused = Err(Error::invalid_argument("refused"));
    let reader = client.with_interceptor(Refuser("Get"));
    let got = driver.block_on(reader.snapshot_at(Timestamp::MAX).get("k"));
    assert_eq!(got, refused);
    assert_eq!(take(&log), ["1 Get", "1 Get failed"]);
    assert!(driver.sleeps().is_empty(), "nothing is tried again");
    // A refusal does not invalidate the region or its store.
    take(&sent);
    let latest = client.snapshot_at(Timestamp::MAX);
    assert!(driver.block_on(latest.get("k")).unwrap().is_some());
    assert_eq!(take(&sent), ["Get"]);
    take(&log);
    // A refused commit was not sent, so it is not undetermined.
    let committed = driver.block_on(async {
        let txn = client.with_interceptor(Refuser("Commit")).begin().await?;
        txn.put("k", "v").await?;
        txn.commit().await.map(|_| None)
    });
    assert_eq!(committed, refused);
}

#[test]
fn the_commit_of_a_secondary_key_is_marked_as_background() {
    struct Background(Log);
    impl Interceptor for Background {
        fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
            let line = format!("{} {}", request.command, request.is_background);
            self.0.lock().push(line);
            Ok(())
        }
    }
    let driver = TestDriver::with_one_region();
    let log = Log::default();
    let client = connected(&driver).with_interceptor(Background(log.clone()));
    driver.block_on(async {
        let txn = client.begin().await.unwrap();
        txn.put("a", "v").await.unwrap();
        txn.put("b", "v").await.unwrap();
        txn.commit().await.unwrap();
        client.close(Duration::from_secs(1)).await;
    });
    let expected = [
        "Prewrite false",
        "Prewrite false",
        "Commit false",
        "Commit true",
    ];
    assert_eq!(take(&log), expected);
}

#[test]
fn an_interceptor_can_tag_requests() {
    struct Tagger;
    impl Interceptor for Tagger {
        fn on_request(&self, request: &mut RequestInfo) -> Result<()> {
            let tag = [&request.resource_tag[..], request.command.as_bytes()];
            request.resource_tag = tag.concat().into();
            Ok(())
        }
    }
    let driver = TestDriver::with_one_region();
    let client = connected(&driver)
        .with_resource_tag("my ")
        .with_trace(crate::TraceContext::new("id"));
    let latest = client.with_interceptor(Tagger).snapshot_at(Timestamp::MAX);
    driver.block_on(latest.get("k")).unwrap();
    let sent = driver.last_context().unwrap().to_message();
    assert_eq!(sent.resource_group_tag, "my Get");
    assert_eq!((sent.region_id, &sent.trace_id[..]), (2, &b"id"[..]));
}

/// Refuses the first read, and responds to its retry with execution details.
fn busy_at_first() -> Arc<TestDriver> {
    let mut is_busy = false;
    TestDriver::new(move |command| match command {
        Command::Get(_) if std::mem::take(&mut is_busy) => {
            let error = errorpb::Error {
                server_is_busy: Some(Default::default()),
                ..Default::default()
            };
            Response::Get(kvrpcpb::GetResponse {
                region_error: Some(Box::new(error)),
                ..Default::default()
            })
        }
        Command::Get(_) => {
            is_busy = true;
            let scan = kvrpcpb::ScanDetailV2 {
                processed_versions: 1,
                ..Default::default()
            };
            Response::Get(kvrpcpb::GetResponse {
                value: "value".into(),
                exec_details_v2: Some(Box::new(kvrpcpb::ExecDetailsV2 {
                    scan_detail_v2: Some(scan),
                    ..Default::default()
                })),
                ..Default::default()
            })
        }
        other => one_region(other),
    })
}

#[test]
fn statistics_sum_up_reads_and_commits() {
    let driver = busy_at_first();
    let client = connected(&driver);
    let stats = Stats::new();
    let observed = client.with_stats(&stats).with_request_source("test");
    driver.block_on(async {
        observed.snapshot_at(Timestamp::MAX).get("k").await.unwrap();
        let sent = driver.last_context().unwrap().to_message();
        assert_eq!(sent.request_source, "retry_leader_leader_external_test");
        let report = stats.take();
        assert_eq!(report.commands["Get"].count, 2);
        assert_eq!(report.errors, [("server_is_busy", 1)].into());
        let backoffs = report.backoffs.values().map(|backoff| backoff.count);
        assert_eq!(backoffs.sum::<u64>(), 1, "{report}");
        assert_eq!(report.reads.leader, 2);
        assert_eq!(report.server.scan.processed_keys, 1);
        assert!(report.traffic.sent > 0 && report.traffic.received > 5);

        for key in ["k", "l"] {
            let txn = observed.begin().await.unwrap();
            txn.put(key, "value").await.unwrap();
            txn.commit().await.unwrap();
        }
        let report = stats.take();
        let counts = report
            .commands
            .iter()
            .map(|(name, sent)| (*name, sent.count));
        // This store declines async and one-phase commits, so each needs one more timestamp.
        let expected = [("Commit", 2), ("Prewrite", 2), ("Tso", 6)];
        assert_eq!(counts.collect::<Vec<_>>(), expected);
        assert_eq!((report.commit.keys, report.commit.bytes), (2, 12));
        assert_eq!(report.slowest.map(|slowest| slowest.store), Some(1));
        client.snapshot_at(Timestamp::MAX).get("k").await.unwrap();
        assert_eq!(
            stats.report(),
            crate::telemetry::stats::StatsReport::default()
        );
    });
}

/// A store that counts a cache miss for each request.
fn counting(command: &Command) -> Response {
    let details = Some(Box::new(kvrpcpb::ExecDetailsV2 {
        ru_v2: Some(kvrpcpb::Ruv2 {
            kv_engine_cache_miss: 1,
            ..Default::default()
        }),
        ..Default::default()
    }));
    if let Command::BatchGet(_) = command {
        return Response::BatchGet(kvrpcpb::BatchGetResponse {
            exec_details_v2: details,
            ..Default::default()
        });
    }
    let mut response = one_region(command);
    match &mut response {
        Response::Get(response) => response.exec_details_v2 = details,
        Response::Prewrite(response) => response.exec_details_v2 = details,
        Response::Commit(response) => response.exec_details_v2 = details,
        _ => {}
    }
    response
}

#[test]
fn completed_tikv_ruv2_rpc_count() {
    let driver = TestDriver::new(counting);
    let stats = Stats::new();
    let client = connected(&driver).with_stats(&stats);
    let counted = || {
        let units = stats.take().server.units;
        (
            units.read_requests,
            units.write_requests,
            units.cache_misses,
        )
    };
    driver.block_on(async {
        let latest = client.snapshot_at(Timestamp::MAX);
        latest.get("k").await.unwrap();
        assert_eq!(counted(), (1, 0, 1));
        latest.batch_get(["l", "m"]).await.unwrap();
        assert_eq!(counted(), (1, 0, 1));
        let txn = client.begin().await.unwrap();
        txn.put("k", "v").await.unwrap();
        txn.commit().await.unwrap();
        assert_eq!(counted(), (0, 2, 2), "a prewrite and a commit");
    });
}
