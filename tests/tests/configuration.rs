//! The configuration is read from files and from the environment.

use std::num::NonZeroU32;
use std::time::Duration;

use tikv::config::Compression;
use tikv::{Config, Tls};

#[test]
fn a_file_changes_what_it_names() {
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
fn variables_change_what_they_name() -> Result<(), config::ConfigError> {
    let variables = [
        ("KV__TXN__LOCK_TIMEOUT", "2s"),
        ("KV__GRPC__CONNECTIONS", "3"),
        ("KV__FORWARDING", "true"),
        ("KV__KEYSPACE", "shop"),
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
