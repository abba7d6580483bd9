//! Commands on a link that stays slow.
//!
//! If one row can be transferred in half of the timeout, a command ends within eight times the time of its
//! bytes on the link, plus twelve timeouts. Otherwise its error names the option to change.

use std::sync::{Arc, OnceLock};

use tikv::Connector;
use tikv_mock::network::{self, Network};
use tikv_mock::server::GrpcCluster;
use tokio::time::{Instant, sleep, timeout};

use super::shared_link::SharedLink;
use super::*;
use crate::failure::{is_undetermined, message};
use crate::scans::next_rows;
use crate::steps::StepRunner;

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Work {
    Scan,
    Export,
    Import,
    ImportRaw,
    /// An import into a cluster that has the rows, which it reads by range.
    ImportAgain,
    /// As `ImportAgain`, but it reads by key.
    ImportWithoutHeader,
    /// The reads of a raw export.
    ReadTtls,
    FirstCopy,
    Follow,
    Verify,
    /// The call of `locks`, which does not continue.
    Locks,
}

#[derive(Clone, Copy, Debug)]
struct Condition {
    rows: usize,
    key_bytes: usize,
    value_bytes: usize,
    bytes_per_second: u64,
    /// Whether the link takes megabytes at once, which a timeout does not remove from it.
    has_large_buffers: bool,
    /// Whether a proxy resets all streams every three seconds.
    has_resets: bool,
    /// Whether all connections share the bandwidth. Only the way to the store is slow then.
    is_shared: bool,
}

const LARGE_VALUES: Condition = Condition {
    rows: 100,
    key_bytes: 8,
    value_bytes: 8_000,
    bytes_per_second: 10_000,
    has_large_buffers: false,
    has_resets: false,
    is_shared: false,
};
const LONG_KEYS: Condition = Condition {
    rows: 200,
    key_bytes: 2_000,
    value_bytes: 1,
    ..LARGE_VALUES
};
const RESETS: Condition = Condition {
    has_resets: true,
    ..LARGE_VALUES
};
/// Each row fills a batch of an import, which has several batches in flight.
const HUGE_VALUES: Condition = Condition {
    rows: 9,
    value_bytes: 1 << 20,
    bytes_per_second: 600_000,
    ..LARGE_VALUES
};
const BUFFERED_PAGES: Condition = Condition {
    rows: 20,
    bytes_per_second: 500_000,
    has_large_buffers: true,
    ..HUGE_VALUES
};
const BUFFERED_WRITES: Condition = Condition {
    rows: 400,
    value_bytes: 12_000,
    bytes_per_second: 50_000,
    ..BUFFERED_PAGES
};
const FAST: Condition = Condition {
    bytes_per_second: 1 << 30,
    ..LARGE_VALUES
};

impl Condition {
    fn rows(self) -> impl Iterator<Item = (String, String)> {
        (0..self.rows).map(move |index| {
            let key = format!("k/{index:04}") + &"k".repeat(self.key_bytes - 6);
            (key, "v".repeat(self.value_bytes))
        })
    }

    fn time_limit(self, timeout: Duration) -> Duration {
        let bytes = self.rows * (self.key_bytes + self.value_bytes);
        8 * secs(bytes as u64 / self.bytes_per_second) + 12 * timeout
    }
}

/// A cluster with one store behind a slow link.
struct SlowSite {
    network: Network,
    served: GrpcCluster,
    work: Work,
    condition: Condition,
    timeout: Duration,
    shared_link: Option<SharedLink>,
}

impl SlowSite {
    async fn start(work: Work, condition: Condition, timeout: Duration) -> Self {
        let network = Network::new();
        let mut config = tikv_mock::cluster::Config::default();
        if matches!(work, Work::ReadTtls) {
            config.api_version = tikv::request::proto::kvrpcpb::ApiVersion::V1ttl;
        }
        let builder = GrpcCluster::builder()
            .config(config)
            .stores(1)
            .network(&network);
        let served = builder.start().await.unwrap();
        let rate = condition.bytes_per_second;
        let buffer_bytes = if condition.has_large_buffers {
            2 << 20
        } else {
            rate as usize / 4
        };
        let mut shared_link = None;
        if condition.is_shared {
            shared_link = Some(SharedLink::new(rate, buffer_bytes));
        } else {
            let link = network::Link::default().bytes_per_second(rate);
            for (_, address) in served.stores() {
                network.set_link(address, link.buffer_bytes(buffer_bytes));
            }
        }
        SlowSite {
            network,
            served,
            work,
            condition,
            timeout,
            shared_link,
        }
    }

    fn flags(&self) -> String {
        format!("--timeout {}s", self.timeout.as_secs())
    }

    fn args(&self) -> Args {
        let command = match self.work {
            Work::Scan => "scan",
            _ => "export",
        };
        parse(&format!("{command} {}", self.flags()))
    }

    fn connector(&self) -> Connector {
        let network = self.network.clone();
        let Some(slow_link) = self.shared_link.clone() else {
            return Connector::new(move |to| {
                network.connect(to.address(), Some(to.user_timeout()))
            });
        };
        let store = self.store();
        Connector::new(move |to| {
            let link = if to.address() == store {
                slow_link.clone()
            } else {
                SharedLink::new(10 << 20, 1 << 20)
            };
            let connecting = network.connect(to.address(), None);
            async move { Ok(link.to(connecting.await?)) }
        })
    }

    fn config(&self) -> tikv::Config {
        self.args().config().with_connector(self.connector())
    }

    /// Imports through the link, with the two clients of that command.
    async fn import(&self, kind: Kind, lines: String, flags: &str) -> Result<(), Failure> {
        let connect = async |config: tikv::Config| {
            let config = config.with_connector(self.connector());
            let pd = self.served.pd_endpoints();
            let client = match kind {
                Kind::Transactional => Client::Transactional(config.connect(pd).await?),
                Kind::Raw => raw(config.connect_raw(pd).await?),
            };
            Ok::<_, Failure>(client.with_timeout(self.timeout))
        };
        let first = connect(self.args().config()).await?;
        let second = connect(self.args().slow_link_config()).await?;
        let flags = format!("{} {flags}", self.flags());
        import_with(first, second, piped(lines)?, &flags).await
    }

    async fn client(&self) -> tikv::Result<TransactionClient> {
        let client = self.config().connect(self.served.pd_endpoints()).await?;
        Ok(client.with_timeout(self.timeout))
    }

    fn store(&self) -> String {
        self.served.stores().next().unwrap().1.to_string()
    }

    async fn reset_streams(&self) {
        loop {
            sleep(secs(3)).await;
            for (_, address) in self.served.stores().filter(|_| self.condition.has_resets) {
                for connection in self.network.connections(address) {
                    connection.reset_streams(0);
                }
            }
        }
    }

    /// Does the work within the time limit, and checks its result.
    async fn run(&self, work: Work) -> Result<(), Failure> {
        let limit = self.condition.time_limit(self.timeout);
        tokio::select! {
            ended = timeout(limit, Box::pin(self.work(work))) => {
                ended.map_err(|_| format!("not finished after {limit:?}"))?
            }
            () = self.reset_streams() => unreachable!(),
        }
    }

    async fn work(&self, work: Work) -> Result<(), Failure> {
        let (near_cluster, near) = site(7).await;
        let far = self.client().await?;
        let far_cluster = self.served.cluster();
        let direct = far_cluster.client().await?;
        let wanted = || self.condition.rows();
        let lines = async || {
            near.batch_put(wanted()).await?;
            backup(&near).await
        };
        match work {
            Work::Scan => {
                direct.batch_put(wanted()).await?;
                let snapshot = far.snapshot().await?;
                let open = |range| snapshot.scan(range);
                let (mut scan, steps) = (open(range()), StepRunner::default());
                while let Some(page) = next_rows(&mut scan, &open, &steps).await? {
                    let pairs = page.iter().map(|it| (it.key(), it.value().clone()));
                    near.batch_put(pairs).await?;
                }
            }
            Work::Export => {
                direct.batch_put(wanted()).await?;
                let folder = tempfile::tempdir()?;
                let file = folder.path().join("f");
                export_within(&far, &file, "", self.timeout).await?;
                import(&near, std::fs::read(file)?, "").await?;
            }
            Work::Import => self.import(Kind::Transactional, lines().await?, "").await?,
            Work::ImportRaw => {
                let source = near_cluster.raw_client().await?;
                source.batch_put(wanted()).await?;
                let folder = tempfile::tempdir()?;
                let file = folder.path().join("f");
                export_from(&raw(source.clone()), &file, "", self.timeout).await?;
                self.import(Kind::Raw, std::fs::read_to_string(file)?, "")
                    .await?;
                let found = far_cluster.raw_client().await?.scan(range());
                assert!(found.into_vec().await? == source.scan(range()).into_vec().await?);
                return Ok(());
            }
            Work::ImportAgain => {
                direct.batch_put(wanted()).await?;
                let flags = self.flags() + " --overwrite";
                import(&far, lines().await?, &flags).await?;
            }
            Work::ImportWithoutHeader => {
                direct.batch_put(wanted()).await?;
                near.batch_put(wanted()).await?;
                let lines: String = wanted().map(line).collect();
                import(&far, lines, &(self.flags() + " --no-header --overwrite")).await?;
            }
            Work::ReadTtls => {
                far_cluster.raw_client().await?.batch_put(wanted()).await?;
                let client = self.config().connect_raw(self.served.pd_endpoints());
                let client = Client::Raw {
                    client: client.await?.with_timeout(self.timeout),
                    has_ttl: true,
                };
                let found = client.scan(range(), &StepRunner::default()).await?;
                let found: Vec<Row> = futures_util::TryStreamExt::try_collect(found).await?;
                assert_eq!(found.len(), self.condition.rows);
                return Ok(());
            }
            Work::FirstCopy => {
                near.batch_put(wanted()).await?;
                mirror(&near, &far, "--once").await?;
            }
            Work::Follow => {
                mirror(&near, &far, "--once").await?;
                let all: Vec<_> = wanted().collect();
                for pair in all.chunks(2) {
                    near.batch_put(pair.to_vec()).await?;
                }
                let watch_atomicity = async {
                    loop {
                        sleep(secs(5)).await;
                        let keys = direct.snapshot().await?.scan(range()).count().await?;
                        assert_eq!(keys % 2, 0, "a part of a transaction is visible");
                    }
                };
                let ended: Result<(), Failure> = tokio::select! {
                    ended = mirror(&near, &far, "--once") => ended,
                    failed = watch_atomicity => failed,
                };
                ended?;
            }
            Work::Verify => {
                near.batch_put(wanted()).await?;
                mirror(&near, &direct, "--once").await?;
                let link = Link {
                    source: &near,
                    target: &far,
                    range: range(),
                    meter: &Meter::new("", None, false),
                };
                let state = checkpoint(&direct).await?.unwrap();
                let (tally, rows) = link.compare(&state, |_| false).await?;
                assert!(tally.is_empty() && rows == self.condition.rows as u64);
            }
            Work::Locks => {
                let txn = direct.begin_with(tikv::TransactionOptions::pessimistic());
                let txn = txn.await?;
                txn.lock_keys(wanted().map(|(key, _)| key)).await?;
                let before = far.current_timestamp().await?;
                let mut locks = far.locks().scan(range()).started_before(before);
                let mut count = 0;
                while locks.try_next().await?.is_some() {
                    count += 1;
                }
                assert_eq!(count, self.condition.rows);
            }
        }
        assert!(rows(&near).await? == rows(&direct).await?);
        Ok(())
    }
}

fn raw(client: tikv::RawClient) -> Client {
    Client::Raw {
        client,
        has_ttl: false,
    }
}

/// A row of an input without a header.
fn line((key, value): (String, String)) -> String {
    format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")
}

#[tokio::test(start_paused = true)]
async fn an_import_finishes_in_time_if_its_connections_share_the_link() {
    let mut failures = Vec::new();
    for (rows, value_bytes, bytes_per_second, has_large_buffers, timeout) in [
        (100, 12_000, 48_000, false, TIMEOUT),
        (40, 12_000, 8_000, true, TIMEOUT),
        (40, 60_000, 30_000, true, TIMEOUT),
        (30, 100_000, 66_000, false, TIMEOUT),
        (12, 1 << 20, 470_000, true, TIMEOUT),
        // A keepalive ping waits behind a row for longer than its default timeout.
        (3, 1 << 20, 80_000, true, secs(30)),
    ] {
        let condition = Condition {
            rows,
            value_bytes,
            bytes_per_second,
            has_large_buffers,
            is_shared: true,
            ..LARGE_VALUES
        };
        for work in [Work::Import, Work::ImportRaw] {
            let site = SlowSite::start(work, condition, timeout).await;
            if let Err(failure) = site.run(work).await {
                failures.push(format!("{work:?}, {condition:?}: {failure}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn an_import_continues_if_only_its_old_connections_have_stalled() {
    let site = SlowSite::start(Work::Import, FAST, TIMEOUT).await;
    let direct = site.served.cluster().client().await.unwrap();
    // The priority marks the requests of the first client.
    let first = site
        .client()
        .await
        .unwrap()
        .with_priority(tikv::Priority::Low);
    let stall = OnceLock::new();
    site.served.cluster().on_request(move |it| {
        let context = match it.message {
            tikv::request::Command::Prewrite(prewrite) => {
                stall.get_or_init(|| tikv_mock::Failure::Delay(secs(3600)));
                prewrite.context.as_ref()?
            }
            tikv::request::Command::Scan(scan) => scan.context.as_ref()?,
            _ => return None,
        };
        stall.get().filter(|_| context.priority != 0).cloned()
    });
    let second = site.client().await.unwrap();
    let [first, second] = [first, second].map(Client::Transactional);
    let input = piped(FAST.rows().map(line).collect::<String>()).unwrap();
    let flags = site.flags() + " --no-header --overwrite";
    import_with(first, second, input, &flags).await.unwrap();
    assert_eq!(rows(&direct).await.unwrap().len(), FAST.rows);
}

#[tokio::test(start_paused = true)]
async fn a_command_finishes_in_time_if_one_row_fits_into_the_timeout() {
    use Work::*;

    let mut failures = Vec::new();
    for (work, conditions) in [
        (Scan, &[BUFFERED_PAGES][..]),
        (Export, &[LONG_KEYS, RESETS, BUFFERED_PAGES]),
        (
            Import,
            &[
                LARGE_VALUES,
                LONG_KEYS,
                RESETS,
                HUGE_VALUES,
                BUFFERED_WRITES,
            ],
        ),
        (ImportAgain, &[RESETS, HUGE_VALUES]),
        (ImportWithoutHeader, &[LONG_KEYS, RESETS]),
        (ReadTtls, &[LARGE_VALUES, LONG_KEYS]),
        (FirstCopy, &[LONG_KEYS, RESETS]),
        (Follow, &[LARGE_VALUES, RESETS]),
        (Verify, &[RESETS]),
    ] {
        for &condition in conditions {
            let started = Instant::now();
            let ended = SlowSite::start(work, condition, TIMEOUT)
                .await
                .run(work)
                .await;
            let case = format!("{work:?}, {condition:?}, {:.0?}", started.elapsed());
            failures.extend(ended.err().map(|failure| format!("{case}: {failure}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn a_command_that_cannot_continue_names_the_timeout_and_a_longer_one_helps() {
    // The row takes longer than the library's default timeouts of a request.
    let one_row = Condition {
        rows: 1,
        value_bytes: 700_000,
        ..LARGE_VALUES
    };
    for (work, condition) in [
        (Work::Export, one_row),
        (Work::Import, one_row),
        (Work::Locks, LONG_KEYS),
    ] {
        let site = SlowSite::start(work, condition, TIMEOUT).await;
        let failure = site.run(work).await.unwrap_err();
        let message = message(&failure);
        assert!(message.contains("raise `--timeout`"), "{work:?}: {message}");
        assert_eq!(message.matches("raise").count(), 1, "{work:?}: {message}");
        assert!(!message.contains("call again"), "{work:?}: {message}");
        let site = SlowSite::start(work, condition, secs(300)).await;
        site.run(work).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_a_command_within_two_timeouts_or_ten_if_the_store_passes_its_test() {
    for (work, command, serves_others, timeouts) in [
        (Work::ReadTtls, "RawScan", false, 2),
        (Work::Import, "Prewrite", false, 2),
        (Work::Import, "Prewrite", true, 10),
        (Work::ImportRaw, "RawBatchPut", false, 2),
        (Work::ImportRaw, "RawBatchPut", true, 10),
        (Work::ImportWithoutHeader, "BatchGet", false, 2),
        (Work::ImportWithoutHeader, "BatchGet", true, 10),
    ] {
        let condition = Condition {
            value_bytes: 40_000,
            ..FAST
        };
        let site = SlowSite::start(work, condition, TIMEOUT).await;
        let first = Arc::new(OnceLock::new());
        let noted = first.clone();
        site.served.cluster().on_request(move |it| {
            let is_down = !serves_others && it.store.is_some() && noted.get().is_some();
            (it.command == command || is_down).then(|| {
                noted.get_or_init(Instant::now);
                tikv_mock::Failure::Delay(secs(3600))
            })
        });
        site.run(work).await.unwrap_err();
        let waited = first.get().unwrap().elapsed();
        assert!(waited < timeouts * TIMEOUT, "{work:?}: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_continues_if_small_reads_wait_behind_abandoned_pages() {
    let site = SlowSite::start(Work::Export, FAST, TIMEOUT).await;
    let first = OnceLock::new();
    site.served.cluster().on_request(move |it| {
        let tikv::request::Command::Scan(scan) = it.message else {
            return None;
        };
        if !scan.start_key.starts_with(b"k/") {
            return None;
        }
        // From the second abandoned page on, every connection is busy.
        let elapsed = first.get_or_init(Instant::now).elapsed();
        let is_late = (!scan.key_only || elapsed >= 2 * TIMEOUT) && elapsed < 6 * TIMEOUT;
        is_late.then_some(tikv_mock::Failure::Delay(2 * TIMEOUT))
    });
    site.run(Work::Export).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_import_continues_if_a_large_row_shares_the_link_with_abandoned_writes() {
    let condition = Condition {
        bytes_per_second: FAST.bytes_per_second,
        ..HUGE_VALUES
    };
    let site = SlowSite::start(Work::Import, condition, TIMEOUT).await;
    let first = OnceLock::new();
    site.served.cluster().on_request(move |it| {
        (it.command == "Prewrite").then(|| {
            let busy_until = *first.get_or_init(Instant::now) + 3 * TIMEOUT;
            tikv_mock::Failure::Delay(busy_until - Instant::now())
        })
    });
    site.run(Work::Import).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_store_that_gets_no_request_causes_no_advice_about_the_timeout() {
    let site = SlowSite::start(Work::Scan, FAST, TIMEOUT).await;
    let silent = network::Link::default().set_up(secs(3600));
    site.network.set_link(site.store(), silent);
    let message = message(&site.run(Work::Scan).await.unwrap_err());
    assert!(!message.contains("raise"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_cut_connection_causes_no_advice_about_the_timeout() {
    let site = SlowSite::start(Work::Scan, FAST, TIMEOUT).await;
    let cluster = site.served.cluster();
    cluster.on_request(|it| (it.command == "Scan").then_some(tikv_mock::Failure::LoseReply));
    let message = message(&site.run(Work::Scan).await.unwrap_err());
    assert!(!message.contains("raise"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_write_stays_undetermined_if_only_its_first_row_is_written_again() {
    let condition = Condition {
        value_bytes: 1,
        ..FAST
    };
    let site = SlowSite::start(Work::Import, condition, TIMEOUT).await;
    site.served.cluster().on_request(|it| {
        let tikv::request::Command::Prewrite(prewrite) = it.message else {
            return None;
        };
        let keys = &prewrite.mutations;
        match (keys[0].key.starts_with(b"k/0000"), keys.len()) {
            (true, 1) => None,
            (true, _) => Some(tikv_mock::Failure::Delay(secs(3600))),
            (false, _) => Some(tikv_mock::Failure::DiskFull),
        }
    });
    let failure = site.run(Work::Import).await.unwrap_err();
    let direct = site.served.cluster().client().await.unwrap();
    assert_eq!(rows(&direct).await.unwrap().len(), 1, "{failure}");
    assert!(is_undetermined(&failure), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn a_mirror_catches_up_at_once_after_each_outage() -> Result<(), Failure> {
    let slow = SlowSite::start(Work::Follow, FAST, secs(30)).await;
    let link = network::Link::default().latency(Duration::from_millis(20));
    slow.network.set_link(slow.store(), link);
    let (_near_cluster, near) = site(7).await;
    let (far, direct) = (slow.client().await?, slow.served.cluster().client().await?);
    let write = async {
        for index in 0.. {
            near.put(format!("k/{index:05}"), "v").await?;
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    let cut = async {
        for outage in 0..3 {
            sleep(secs(10)).await;
            slow.network.refuse_connects(slow.store());
            slow.network.reset(slow.store());
            sleep(secs(35)).await;
            slow.network.heal(slow.store());
            sleep(secs(15)).await;
            let behind = rows(&near).await?.len() - rows(&direct).await?.len();
            assert!(behind < 100, "{behind} rows after outage {outage}");
        }
        Ok(())
    };
    tokio::select! {
        ended = mirror(&near, &far, "") => ended,
        ended = write => ended,
        ended = cut => ended,
    }
}
