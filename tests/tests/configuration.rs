//! The configuration is read from files and from the environment.

use std::num::NonZeroU32;
use std::time::Duration;

use tikv::config::{Compression, PageSizing};
use tikv::{Config, Tls};

#[test]
fn a_file_changes_only_the_options_that_it_sets() {
    let text = r#"
            backoff_weight = 3
            connect_timeout = "1m 30s"
            keyspace = "shop"
            tls = { ca = "/etc/tikv/ca.pem" }
            [grpc]
            compression = "gzip"
            [txn]
            lock_timeout = "500ms"
            local_latches = 1000
        "#;
    let read: Config = toml::from_str(text).unwrap();
    let mut expected = Config::default().with_tls(Tls::ca_file("/etc/tikv/ca.pem"));
    expected.backoff_weight = NonZeroU32::new(3).unwrap();
    expected.connect_timeout = Duration::from_secs(90);
    expected.keyspace = Some("shop".into());
    expected.grpc.compression = Compression::Gzip;
    expected.txn.lock_timeout = Duration::from_millis(500);
    expected.txn.local_latches = std::num::NonZeroUsize::new(1000);
    assert_eq!(read, expected);
    for (wrong, part) in [
        ("[txn]\nlock_timeuot = 1", "lock_timeuot"),
        ("tls = { ca = 'a', key = 'k' }", "`cert` and `key`"),
        ("backoff_weight = 0", "nonzero"),
    ] {
        let error = toml::from_str::<Config>(wrong).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn environment_variables_change_only_the_options_that_they_set() -> Result<(), config::ConfigError>
{
    let variables = [
        ("KV__TXN__LOCK_TIMEOUT", "2s"),
        ("KV__GRPC__CONNECTIONS", "3"),
        ("KV__FORWARDING", "true"),
        ("KV__KEYSPACE", "shop"),
        ("KV__TIMEOUT", "5S"),
        ("KV__GRPC__COMPRESSION", "gZip"),
        ("KV__TXN__MAX_BYTES", "1.5 GiB"),
        ("KV__TXN__MAX_ENTRY_BYTES", "1000"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let environment = config::Environment::with_prefix("KV")
        .separator("__")
        .source(Some(variables.into()));
    let read: Config = config::Config::builder()
        .add_source(environment)
        .build()?
        .try_deserialize()?;
    let mut expected = Config::default();
    expected.txn.lock_timeout = Duration::from_secs(2);
    expected.grpc.connections = 3;
    expected.forwarding = true;
    expected.timeout = Some(Duration::from_secs(5));
    expected.grpc.compression = Compression::Gzip;
    (expected.txn.max_bytes, expected.txn.max_entry_bytes) = (3 << 29, 1000);
    expected.keyspace = Some("shop".into());
    assert_eq!(read, expected);
    Ok(())
}

#[test]
fn durations_that_would_overflow_are_refused() {
    for name in [
        "txn.lock_ttl",
        "txn.safe_window",
        "grpc.idle_timeout",
        "grpc.keepalive_interval",
    ] {
        let config: Config = toml::from_str(&format!("{name} = '1000 years'")).unwrap();
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("maximum"), "{error}");
    }
}

#[test]
fn every_option_in_bytes_takes_a_unit() {
    let page = include_str!("../../docs/src/configuration.md");
    let names = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let names: Vec<&str> = names.filter(|name| name.ends_with("_bytes")).collect();
    assert!(names.len() >= 10, "{names:?}");
    for name in names {
        let read = |value: &str| toml::from_str::<Config>(&format!("{name} = {value}")).unwrap();
        assert_ne!(read("98304"), Config::default());
        for value in ["'96 KiB'", "'96kb'", "'0.09375 MB'", "'98304'", "98304.0"] {
            assert_eq!(read(value), read("98304"), "{name} = {value}");
        }
    }
}

#[test]
fn keywords_have_any_letter_case() {
    for (text, expected) in [("Gzip", Compression::Gzip), ("NONE", Compression::None)] {
        let toml: Config = toml::from_str(&format!("grpc.compression = '{text}'")).unwrap();
        let json = serde_json::json!({ "grpc": { "compression": text }, "timeout": null });
        assert_eq!(toml.grpc.compression, expected);
        assert_eq!(serde_json::from_value::<Config>(json).unwrap(), toml);
    }
    let toml: Config = toml::from_str("requests.page_sizing = 'By_Bytes'").unwrap();
    assert_eq!(toml.requests.page_sizing, PageSizing::ByBytes);
}

#[test]
fn an_error_names_the_value_and_the_valid_forms() {
    for (wrong, part) in [
        (
            "txn.max_bytes = '1,5 GiB'",
            "\"1,5 GiB\", expected a number of bytes, or a size",
        ),
        ("txn.max_bytes = -1", "`-1`, expected a number of bytes"),
        ("txn.max_bytes = 1.5", "`1.5`, expected a number of bytes"),
        (
            "grpc.window_bytes = '4 GiB'",
            "4294967296 bytes are too many",
        ),
        (
            "grpc.compression = 'zstd'",
            "`zstd`, expected `none` or `gzip`",
        ),
        ("timeout = 5", "`5`, expected a duration with a unit"),
    ] {
        let error = toml::from_str::<Config>(wrong).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn a_capital_m_among_capital_units_is_refused_with_its_readings() {
    let error = toml::from_str::<Config>("timeout = '1H30M'").unwrap_err();
    assert!(error.to_string().contains("`m` for minutes"), "{error}");
}

#[test]
fn an_ambiguous_value_is_kept_and_logged() {
    let read = |line: &str| toml::from_str::<Config>(line).unwrap();
    for (doubtful, clear, other_reading) in [
        ("timeout = '5M'", "timeout = '5months'", "`5m`"),
        (
            "pd.timeout = '1h30M'",
            "pd.timeout = '1h 30months'",
            "`1h30m`",
        ),
        ("txn.max_bytes = '8Mb'", "txn.max_bytes = '8MB'", "bits"),
    ] {
        let log = crate::logs::logged_by(|| assert_eq!(read(doubtful), read(clear)));
        assert!(log.len() == 1 && log[0].contains(other_reading), "{log:?}");
    }
}

#[test]
fn a_batch_far_above_the_limit_is_not_read_to_its_end() {
    pollster::block_on(async {
        let cluster = tikv_mock::Cluster::start();
        let client = cluster.client().await.unwrap();
        let value = tikv::Value::from(vec![0; 1 << 20]);
        let batch = || (0..1000_u32).map(|key| (key.to_be_bytes(), &value));
        let is_too_large = |error| matches!(error, tikv::Error::TransactionTooLarge { .. });
        for txn in [client.begin().await, client.begin_pessimistic().await] {
            let (txn, mut pairs) = (txn.unwrap(), batch());
            assert!(txn.batch_put(&mut pairs).await.is_err_and(is_too_large));
            assert!(pairs.len() >= 800 && txn.buffer().is_empty());
            // Only the last value of a key counts.
            txn.batch_put(batch().map(|(_, value)| ("k", value)))
                .await
                .unwrap();
            txn.rollback().await.unwrap();
        }
        let mut pairs = batch();
        assert!(client.batch_put(&mut pairs).await.is_err_and(is_too_large));
        assert!(pairs.len() >= 800);
    });
}
