//! A served cluster on the simulated network, with a Prometheus recorder and its parsed output.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use tikv::request::Response;
use tikv::{Config, Connector, RawClient, Transaction, TransactionClient, TransactionOptions};
use tikv_mock::cluster::inject::InjectedError;
use tikv_mock::network::Network;
use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder};
use tikv_mock::{Cluster, Failure};
use tikv_proto::{errorpb, kvrpcpb};
use tikv_tests::kit;

/// Defines a test for each scenario, and `SCRAPES` with their last scrapes. Each runs only once.
macro_rules! scenarios {
    ($($name:ident),* $(,)?) => {
        pub(crate) const SCRAPES: &[fn() -> &'static super::scene::Scrape] = &[$(scrapes::$name),*];

        mod scrapes {
            use crate::metrics::scene::{Scrape, run};
            $(pub(crate) fn $name() -> &'static Scrape {
                static SCRAPE: std::sync::OnceLock<Scrape> = std::sync::OnceLock::new();
                SCRAPE.get_or_init(|| run(super::$name))
            })*
        }

        mod scenario {
            $(#[test]
            fn $name() {
                super::scrapes::$name();
            })*
        }
    };
}

pub(crate) fn recorder() -> PrometheusRecorder {
    let builder = PrometheusBuilder::new().set_buckets(&[1.0]).unwrap();
    builder.build_recorder()
}

/// Runs a scenario with a paused clock and a recorder of its own.
pub(crate) fn run(scenario: impl AsyncFnOnce(Exporter)) -> Scrape {
    let recorder = recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(scenario(Exporter(recorder.handle())));
    Exporter(recorder.handle()).scrape()
}

pub(crate) async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Begins a transaction that writes these keys.
pub(crate) async fn writing(
    client: &TransactionClient,
    options: TransactionOptions,
    keys: &[&'static str],
) -> Transaction {
    let txn = client.begin_with(options).await.unwrap();
    txn.batch_put(keys.iter().map(|key| (*key, "1")))
        .await
        .unwrap();
    txn
}

pub(crate) fn reply(response: Response) -> Failure {
    Failure::Reply(Box::new(response))
}

/// An error of a key that no client retries.
pub(crate) fn abort() -> Option<Box<kvrpcpb::KeyError>> {
    let abort = "injected".into();
    Some(Box::new(kvrpcpb::KeyError {
        abort,
        ..Default::default()
    }))
}

/// The servers, and the configuration of clients that reach them.
pub(crate) struct Scene {
    pub served: GrpcCluster,
    pub cluster: Cluster,
    pub network: Network,
    pub config: Config,
}

impl Scene {
    pub(crate) async fn start(builder: GrpcClusterBuilder) -> Self {
        let network = Network::new();
        let served = builder.network(&network).start().await.unwrap();
        let through = network.clone();
        let connector =
            Connector::new(move |to| through.connect(to.address(), Some(to.user_timeout())));
        Scene {
            cluster: served.cluster(),
            config: Config::default().with_connector(connector),
            served,
            network,
        }
    }

    /// One store, and regions that begin at `b` and `c`.
    pub(crate) async fn small() -> Self {
        Scene::start(GrpcCluster::builder().stores(1).regions(["b", "c"])).await
    }

    /// Fails the next request with this name, to a store or to PD, in place of earlier failures.
    pub(crate) fn fail_once(&self, command: &'static str, failure: Failure) {
        kit::clear_rules(&self.cluster);
        kit::fail_once(&self.cluster, command, failure);
    }

    /// Fails all requests with this name, until another failure is set.
    pub(crate) fn fail_all(&self, command: &'static str, failure: Failure) {
        kit::clear_rules(&self.cluster);
        kit::fail(&self.cluster, command, failure);
    }

    pub(crate) fn inject(&self, error: errorpb::Error) {
        self.served
            .with(|cluster, _| cluster.inject_region_error(InjectedError::once(error)));
    }

    /// The id and the address of the first store.
    pub(crate) fn store(&self) -> (u64, SocketAddr) {
        self.served.stores().next().unwrap()
    }

    pub(crate) async fn client(&self) -> TransactionClient {
        let connecting = self.config.clone().connect(self.served.pd_endpoints());
        connecting.await.unwrap()
    }

    pub(crate) async fn raw_client(&self) -> RawClient {
        let connecting = self.config.clone().connect_raw(self.served.pd_endpoints());
        connecting.await.unwrap()
    }
}

pub(crate) struct Exporter(pub PrometheusHandle);

impl Exporter {
    pub(crate) fn scrape(&self) -> Scrape {
        let text = self.0.render();
        let mut scrape = Scrape::default();
        for line in text.lines() {
            if let Some(typed) = line.strip_prefix("# TYPE tikv_client_") {
                let (name, kind) = typed.split_once(' ').unwrap();
                scrape.types.insert(name.into(), kind.into());
            } else if let Some(sample) = line.strip_prefix("tikv_client_") {
                let (series, value) = sample.rsplit_once(' ').unwrap();
                let value = value.parse().unwrap();
                scrape.samples.push((Selector::parse(series), value));
            }
        }
        scrape
    }

    /// The sum of the series that match; 0 if there is none.
    pub(crate) fn sum(&self, selector: &str) -> f64 {
        self.scrape().sum(selector).unwrap_or_default()
    }

    /// Asserts the sum of the series that each selector matches.
    #[track_caller]
    pub(crate) fn expect(&self, expected: &[(&str, u64)]) {
        let scrape = self.scrape();
        let wrong = expected.iter().filter_map(|&(selector, value)| {
            let found = scrape.sum(selector);
            (found.is_none_or(|found| (found - value as f64).abs() > 1e-6))
                .then(|| format!("{selector}: {found:?}, not {value}"))
        });
        let wrong: Vec<String> = wrong.collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}

/// The series of one scrape, without the prefix.
#[derive(Default)]
pub(crate) struct Scrape {
    pub types: BTreeMap<String, String>,
    pub samples: Vec<(Selector, f64)>,
}

impl Scrape {
    /// The sum of the matching series; `None` if there is none.
    pub(crate) fn sum(&self, selector: &str) -> Option<f64> {
        let selector = Selector::parse(selector);
        let matching = self.samples.iter().filter(|(it, _)| selector.matches(it));
        matching.map(|(_, value)| *value).reduce(|a, b| a + b)
    }
}

/// `name` or `name{label="value",other}`. A label without a value matches any value.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    pub name: String,
    pub labels: BTreeMap<String, Option<String>>,
}

impl Selector {
    pub(crate) fn parse(text: &str) -> Self {
        let (name, labels) = text.split_once('{').unwrap_or((text, ""));
        let labels = labels.trim_end_matches('}').split(',');
        let label = |label: &str| match label.split_once('=') {
            Some((name, value)) => (name.into(), Some(value.trim_matches('"').into())),
            None => (label.into(), None),
        };
        Selector {
            name: name.into(),
            labels: labels.filter(|it| !it.is_empty()).map(label).collect(),
        }
    }

    pub(crate) fn matches(&self, series: &Selector) -> bool {
        let has = |(name, wanted): (&String, &Option<String>)| {
            let found = series.labels.get(name);
            found.is_some_and(|found| wanted.is_none() || wanted == found)
        };
        self.name == series.name && self.labels.iter().all(has)
    }
}
