//! The errors and log messages for wrong addresses and unreachable servers.

mod common;

use std::cell::Cell;
use std::fmt::{self, Write};
use std::io;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use common::simulated::*;
use common::*;
use tikv::{Connector, Error};
use tikv_mock::network::Network;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};

/// The time to connect, exchange HTTP/2 settings and make one request.
const AT_ONCE: Duration = ROUND_TRIP.saturating_mul(3);

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_cannot_be_pd_fails_at_once_with_advice() {
    let network = Network::new();
    LazyLock::force(&LOG);
    let cluster = serve_on(&network).await;
    let (_, store) = cluster.stores().next().unwrap();
    let encrypted = format!("https://{}", cluster.pd_address());
    for (endpoint, hint) in [
        (store.to_string(), "PD listens on port 2379"),
        ("127.0.0.1".to_owned(), "not host:port"),
        (encrypted, "TLS"),
    ] {
        let began = Instant::now();
        let error = config_on(&network)
            .connect([endpoint.clone()])
            .await
            .unwrap_err();
        assert!(began.elapsed() <= AT_ONCE, "{endpoint}: {error}");
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        assert!(error.to_string().contains(hint), "{error}");
        assert!(error.to_string().contains(&endpoint), "{error}");
    }
    // Connecting succeeds if another endpoint is valid.
    let pd = [store.to_string(), cluster.pd_address().to_string()];
    config_on(&network).connect(pd).await.unwrap();
}

#[tokio::test]
async fn endpoint_lists_may_have_whitespace_trailing_commas_or_a_tikv_url() {
    let cluster = serve().await;
    let pd = cluster.pd_address();
    for list in [
        format!("{pd},"),
        format!(" {pd} , {pd}\r\n"),
        format!("{pd} {pd}"),
        format!("tikv://{pd}/?disableGC=TRUE&keyspaceName="),
    ] {
        tikv::connect(&list).await.expect(&list);
    }
}

#[tokio::test]
async fn an_address_error_names_the_wrong_part_and_no_secret() {
    let cluster = serve().await;
    let pd = cluster.pd_address();
    for (list, part) in [
        (format!("tikv://ann:hunter2@{pd}"), "password"),
        (format!("tikv://{pd}/vol"), "the path \"/vol\""),
        (format!("tikv://{pd}/vol?key=hunter2"), "Config::with_tls"),
    ] {
        let error = tikv::connect(&list).await.unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
        let shown = format!("{error} {error:?} {:?}", tikv::Endpoints::from(list));
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[cfg(feature = "tls")]
#[test]
fn a_tls_error_names_the_wrong_part_and_no_secret() {
    use tikv::Tls;

    let pem = |label: &str| format!("-----BEGIN {label}-----\nhunter22\n-----END {label}-----\n");
    let key = pem("PRIVATE KEY");
    let ca = || Tls::ca_pem(CERTIFICATE);
    let with_key = |key: String| ca().identity_pem(CERTIFICATE, key);
    let as_path = |key: String| ca().identity_files(&key, &key);
    for (tls, part) in [
        (as_path(key.clone()), "contents instead of a path"),
        (as_path(key.replace('\n', "\\n")), "contents instead"),
        (
            as_path("LS0tLS1CRUdJTiBhunter22".into()),
            "contents instead",
        ),
        (as_path(format!("MIG{}", "hunter22".repeat(8))), "contents"),
        (Tls::ca_file(&key), "contents instead of a path"),
        (ca().identity_pem(&*key, CERTIFICATE), "swapped"),
        (with_key(CERTIFICATE.into()), "has no private key"),
        (with_key(pem("ENCRYPTED PRIVATE KEY")), "decrypt"),
        (with_key(key.replace('\n', " ")), "line breaks"),
        (with_key("hunter22".into()), "the client key"),
        (with_key(key.clone()), "belongs to the certificate"),
        (ca().server_name("pd0:2379"), "`server_name`"),
        // The byte order mark is accepted.
        (Tls::ca_pem(format!("\u{feff}{key}")), "has no certificate"),
    ] {
        let config = tikv::Config::default().with_tls(tls);
        let error = config.validate().unwrap_err();
        let shown = format!("{error} {config:?}");
        assert!(!shown.contains("hunter2"), "{shown}");
        assert!(error.to_string().contains(part), "{part}: {error}");
    }
}

/// If clients and servers start together, a host name often resolves only after its server has
/// started.
#[tokio::test(start_paused = true)]
async fn an_unknown_host_is_looked_up_until_the_timeout() {
    let network = Network::new();
    let unknown = "pd.invalid:2379";
    let lookups = Arc::new(Mutex::new(Vec::new()));
    let (known, seen) = (network.clone(), lookups.clone());
    let config = tikv::Config::default().with_connector(Connector::new(move |to| {
        let (known, seen) = (known.clone(), seen.clone());
        async move {
            if to.address() == unknown {
                seen.lock().unwrap().push(Instant::now());
                return Err(io::Error::other("failed to lookup address information"));
            }
            known.connect(to.address(), Some(to.user_timeout())).await
        }
    }));
    let (began, error) = (
        Instant::now(),
        config.clone().connect(unknown).await.unwrap_err(),
    );
    assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
    assert!(error.to_string().contains(unknown), "{error}");
    assert_eq!(began.elapsed(), config.connect_timeout, "{error}");
    let last = *lookups.lock().unwrap().last().unwrap();
    assert!(last - began > config.connect_timeout / 2, "{lookups:?}");

    let cluster = serve_on(&network).await;
    let pd = [unknown.to_owned(), cluster.pd_address().to_string()];
    let client = config.connect(pd).await.unwrap();
    client.current_timestamp().await.unwrap();
}

/// The certificate of an authority that no server in these tests uses.
const CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----\n\
MIIBdjCCARugAwIBAgIUb+/LBuy4Shh76X+PErkCwhyitqIwCgYIKoZIzj0EAwIw\n\
DzENMAsGA1UEAwwEdGVzdDAgFw0yNjEyMTcxNzEwMTZaGA8yMTI2MTEyMzE3MTAx\n\
NlowDzENMAsGA1UEAwwEdGVzdDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABH4q\n\
CbuK8hqPnrr3FQ2DbK/WZ4B8CcJR5u2ECLA3yJ0CjXGo5IvHhejcpbvHKO+s54fD\n\
GjaKU7RfUC9vG0jft4WjUzBRMB0GA1UdDgQWBBS45+aRhmO95bgOQdC+nHms946+\n\
VjAfBgNVHSMEGDAWgBS45+aRhmO95bgOQdC+nHms946+VjAPBgNVHRMBAf8EBTAD\n\
AQH/MAoGCCqGSM49BAMCA0kAMEYCIQCAcqyJlV+tzumFZ/MbNanUm1RvJCkNgeIe\n\
iEYTFc7NigIhAJROhR/LdL8PyT4WeWvCdMCEvjo3TXtiD9VtWVHzQkMR\n\
-----END CERTIFICATE-----\n\n";

/// Starts a server that responds to any input with `bytes`.
fn answer_with(network: &Network, bytes: &'static [u8]) -> String {
    let mut listener = listen_on(network);
    let address = listener.address().to_string();
    tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await;
            let mut request = [0; 16];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(bytes).await;
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn a_port_with_another_protocol_fails_at_once_and_names_the_expected_one() {
    let network = Network::new();
    let http = answer_with(
        &network,
        b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    );
    let plain = serve_on(&network).await;
    let pd = plain.pd_address().to_string();
    let mut encrypted = config_on(&network);
    encrypted.tls = Some(tikv::Tls::ca_pem(CERTIFICATE));
    for (config, endpoint, hint) in [(config_on(&network), http, "gRPC"), (encrypted, pd, "TLS")] {
        let began = Instant::now();
        let error = config.connect([endpoint]).await.unwrap_err();
        assert!(began.elapsed() <= AT_ONCE, "{error}");
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        assert!(error.to_string().contains(hint), "{error}");
    }
}

/// Records the events of all clients in this process as text. A thread-local subscriber would miss
/// events whose callsite another thread has reached first.
static LOG: LazyLock<Log> = LazyLock::new(|| {
    let log = Log::default();
    tracing::subscriber::set_global_default(log.clone()).unwrap();
    log
});

/// Keeps events as text.
#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn has(&self, words: &[&str]) -> bool {
        let lines = self.0.lock().unwrap();
        lines
            .iter()
            .any(|line| words.iter().all(|word| line.contains(word)))
    }
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        write!(self.0, " {}={value:?}", field.name()).unwrap();
    }
}

thread_local! {
    /// The target of the trace events to record for the test on this thread.
    static TRACED: Cell<&'static str> = const { Cell::new("") };
}

impl Subscriber for Log {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "tikv" || metadata.target() == TRACED.get()
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text(event.metadata().level().to_string());
        event.record(&mut text);
        self.0.lock().unwrap().push(text.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[tokio::test(start_paused = true)]
async fn lost_stores_are_named_by_errors_and_in_the_log() {
    let network = Network::new();
    let log = &*LOG;
    let cluster = serve_on(&network).await;
    let client = config_on(&network)
        .connect(cluster.pd_endpoints())
        .await
        .unwrap();
    client.ready(PATIENCE).await.unwrap();
    let snapshot = client.snapshot().await.unwrap();
    snapshot.get("k").await.unwrap();
    let stores: Vec<_> = cluster.stores().collect();
    for (store, address) in &stores {
        remove_latency(&network, address);
        cluster.stop_store(*store).await;
    }

    let snapshot = snapshot.with_timeout(Duration::from_millis(1_500));
    for key in ["l", "m"] {
        let error = snapshot.get(key).await.unwrap_err().to_string();
        let is_named = |(store, address): &(u64, std::net::SocketAddr)| {
            error.contains(&format!("store {store}")) && error.contains(&address.to_string())
        };
        assert!(stores.iter().any(is_named), "{error}");
        assert!(error.contains("refused"), "{error}");
        assert!(!error.contains("epoch_not_match"), "{error}");
    }
    let slow = [
        "WARN",
        "slow call",
        "call=\"get\"",
        "region=",
        "store=",
        "refused",
    ];
    assert!(log.has(&slow), "{log:?}");
    assert!(log.has(&["WARN", "store is unavailable", "refused"]));
    assert!(log.has(&["DEBUG", "retry", "refused"]));

    for (store, _) in &stores {
        cluster.start_store(*store).await.unwrap();
    }
    let is_back = || log.has(&["INFO", "store is available again"]);
    eventually("the return is logged", is_back).await;

    remove_latency(&network, cluster.pd_address());
    cluster.stop_pd().await;
    let bounded = client.with_timeout(Duration::from_millis(500));
    let error = bounded.begin().await.map(drop).unwrap_err().to_string();
    assert!(error.contains("PD") && error.contains("refused"), "{error}");
    assert!(log.has(&["WARN", "PD is unavailable"]), "{log:?}");
    cluster.start_pd().await.unwrap();
    drop(client.begin().await.unwrap());
    assert!(log.has(&["INFO", "PD is available again"]));
}

#[tokio::test(start_paused = true)]
async fn the_log_says_when_the_keyspace_is_disabled_and_enabled() {
    use tikv::request::proto::keyspacepb::KeyspaceState::{Disabled, Enabled};

    let (network, log) = (Network::new(), &*LOG);
    let builder = tikv_mock::server::GrpcCluster::builder().keyspaces(["logged"]);
    let cluster = builder.network(&network).start().await.unwrap();
    let address = format!("{}?keyspace=logged", cluster.pd_address());
    let _client = config_on(&network).connect(address).await.unwrap();
    for (to, expected) in [
        (Disabled, ["WARN", "keyspace logged can't be used"]),
        (Enabled, ["INFO", "keyspace is available again"]),
    ] {
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(!log.has(&expected));
        cluster.with(|state, now| {
            let found = state.pd().keyspaces().find(|(_, it)| it.name == "logged");
            let id = found.unwrap().0;
            assert!(state.pd_mut().set_keyspace_state(now, id, to).is_ok());
        });
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(log.has(&expected), "{to:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_selects_a_category_of_trace_events() {
    let (network, log) = (Network::new(), &*LOG);
    let cluster = serve_on(&network).await;
    let categories = [
        (
            "tikv::commit",
            ["prewrite.batch.start", "is_primary=true", "keys=1"],
        ),
        (
            "tikv::lock_resolution",
            ["resolve_locks.start", "locks=1", "for_read=false"],
        ),
        (
            "tikv::request",
            ["kv.request.send", "command=\"Prewrite\"", "store="],
        ),
        (
            "tikv::region_cache",
            ["region_cache.locate", "reason=\"Missing\"", "region="],
        ),
        ("tikv::execution", ["tikv.RPC", "start=0ns", "time="]),
    ];
    for (index, (target, _)) in categories.iter().enumerate() {
        TRACED.set(target);
        cluster.cluster().leave_lock("k", ROUND_TRIP);
        let client = config_on(&network).connect(cluster.pd_endpoints());
        let txn = client.await.unwrap().begin().await.unwrap();
        txn.put("k", "v").await.unwrap();
        txn.commit().await.unwrap();
        for (other, (target, words)) in categories.iter().enumerate() {
            assert_eq!(log.has(words), other <= index, "{target}");
        }
    }
}

/// The other tests of this program get the provider too, so it changes only one key.
#[cfg(feature = "tls")]
#[test]
fn the_crypto_provider_of_the_application_is_used() {
    use tokio_rustls::rustls::crypto::KeyProvider;
    use tokio_rustls::rustls::{Error, pki_types::PrivateKeyDer, sign::SigningKey};

    #[derive(Debug)]
    struct Keys;
    impl KeyProvider for Keys {
        fn load_private_key(
            &self,
            key: PrivateKeyDer<'static>,
        ) -> Result<Arc<dyn SigningKey>, Error> {
            let ring = tikv_tls::provider::ring().key_provider;
            match key.secret_der() {
                [0, 0, 0] => Err(Error::General("seen by the application".into())),
                _ => ring.load_private_key(key),
            }
        }
    }
    let mut provider = tikv_tls::provider::ring();
    provider.key_provider = &Keys;
    provider.install_default().unwrap();

    let key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    let tls = tikv::Tls::ca_pem(CERTIFICATE).identity_pem(CERTIFICATE, key);
    let error = tikv::Config::default().with_tls(tls).validate();
    let error = error.unwrap_err().to_string();
    assert!(error.contains("seen by the application"), "{error}");
}
