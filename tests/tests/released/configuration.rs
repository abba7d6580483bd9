//! A configuration file of a release is accepted, and each option keeps its meaning.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use tikv::config::{Compression, PageSizing};
use tikv::{Config, Keyspace, Tls};

fn read(text: &str) -> Config {
    let config: Config = toml::from_str(text).unwrap();
    // The certificates do not exist, and `validate` would read them.
    let mut plain = config.clone();
    plain.tls = None;
    plain.validate().unwrap();
    config
}

#[test]
fn every_option_is_read() {
    let (secs, millis) = (Duration::from_secs, Duration::from_millis);
    let tls = Tls::ca_file("tls/ca.pem")
        .identity_files("tls/client.pem", "tls/client-key.pem")
        .server_name("tikv.example");
    let mut expected = Config::default().with_tls(tls);
    expected.keyspace = Some(Keyspace::Name("shop".into()));
    expected.connect_timeout = secs(90);
    expected.backoff_weight = NonZeroU32::new(3).unwrap();
    expected.forwarding = true;
    expected.resource_control = false;
    expected.next_gen = true;

    expected.grpc.connections = 6;
    expected.grpc.max_batch_size = 70;
    expected.grpc.max_in_flight = Some(900);
    expected.grpc.compression = Compression::Gzip;
    expected.grpc.connect_timeout = secs(7);
    expected.grpc.keepalive_interval = secs(11);
    expected.grpc.keepalive_timeout = secs(4);
    expected.grpc.idle_timeout = secs(300);
    expected.grpc.window_bytes = 1_048_576;

    expected.pd.timeout = millis(2500);
    expected.pd.follower_reads = true;

    let breaker = expected.pd.circuit_breaker.insert(Default::default());
    breaker.error_percent = 40;
    breaker.window = secs(31);
    breaker.min_requests_per_second = 12;
    breaker.cool_down = secs(13);
    breaker.probes = 2;

    expected.oracle.low_resolution_interval = millis(1500);

    expected.regions.ttl = secs(900);
    expected.regions.ttl_jitter = secs(45);

    expected.stores.max_in_flight = NonZeroU32::new(800);
    expected.stores.liveness_timeout = millis(750);
    expected.stores.refresh_interval = secs(14);

    expected.requests.timeout = secs(25);
    expected.requests.range_timeout = secs(55);
    expected.requests.write_execution_limit = secs(15);
    expected.requests.page_size = 200;
    expected.requests.raw_concurrency = 8;
    expected.requests.max_key_bytes = 4000;

    expected.txn.lock_ttl = secs(21);
    expected.txn.lock_timeout = millis(500);
    expected.txn.commit_batch_bytes = 8192;
    expected.txn.commit_concurrency = 32;
    expected.txn.async_commit = false;
    expected.txn.async_commit_max_keys = 100;
    expected.txn.async_commit_max_bytes = 2048;
    expected.txn.one_pc = false;
    expected.txn.safe_window = secs(3);
    expected.txn.max_lock_ttl = secs(7200);
    expected.txn.max_age = secs(172_800);
    expected.txn.max_entry_bytes = 1_000_000;
    expected.txn.max_bytes = 50_000_000;
    expected.txn.presplit_keys = 60_000;
    expected.txn.presplit_bytes = 7_000_000;
    expected.txn.local_latches = NonZeroUsize::new(1000);
    expected.txn.flush_min_keys = 5000;
    expected.txn.flush_min_bytes = 2_000_000;
    expected.txn.flush_max_bytes = 30_000_000;

    expected.metrics.prefix = "shop_".into();
    expected.metrics.labels = [("zone".into(), "a".into())].into();

    assert_eq!(read(include_str!("every_option.toml")), expected);
}

/// The options that the releases after `764d7d0` have added.
#[test]
fn each_later_option_sets_its_own_field() {
    let secs = Duration::from_secs;
    let check = |text: &str, set: &dyn Fn(&mut Config)| {
        let mut expected = Config::default();
        set(&mut expected);
        assert_ne!(expected, Config::default(), "{text}");
        assert_eq!(read(text), expected, "{text}");
    };
    check("timeout = '9s'", &|it| it.timeout = Some(secs(9)));
    check("zone = 'a'", &|it| it.zone = Some("a".into()));
    check("grpc.address_map = { 'a:1' = 'b:2' }", &|it| {
        it.grpc.address_map = [("a:1".into(), "b:2".into())].into()
    });
    check("pd.caller_component = 'shop'", &|it| {
        it.pd.caller_component = Some("shop".into())
    });
    check("oracle.safe_timestamps_from_pd = true", &|it| {
        it.oracle.safe_timestamps_from_pd = true
    });
    check("regions.preload = true", &|it| it.regions.preload = true);
    check("regions.refresh_interval = '2m'", &|it| {
        it.regions.refresh_interval = Some(secs(120))
    });
    check("requests.max_queued_bytes = '64MiB'", &|it| {
        it.requests.max_queued_bytes = 64 << 20
    });
    check("requests.tidb_origin = true", &|it| {
        it.requests.tidb_origin = true
    });
    check("txn.lock_backoff = '7ms'", &|it| {
        it.txn.lock_backoff = Duration::from_millis(7)
    });
    check("txn.max_background_tasks = 700", &|it| {
        it.txn.max_background_tasks = 700
    });
    check("txn.max_stalled_tasks = 900", &|it| {
        it.txn.max_stalled_tasks = 900
    });
    check("txn.resolve_lock_lite_threshold = 33", &|it| {
        it.txn.resolve_lock_lite_threshold = 33
    });
    check("txn.read_set_max_bytes = '3MiB'", &|it| {
        it.txn.read_set_max_bytes = 3 << 20
    });
    check("grpc.max_read_bytes = '17MiB'", &|it| {
        it.grpc.max_read_bytes = 17 << 20
    });
    check("txn.max_pipelined_lock_ttl = '2h'", &|it| {
        it.txn.max_pipelined_lock_ttl = secs(7200)
    });
    check("metrics.reuse_handles = true", &|it| {
        it.metrics.reuse_handles = true
    });
    check("metrics.pending_requests_histogram = true", &|it| {
        it.metrics.pending_requests_histogram = true
    });
    for (name, sizing) in [
        ("auto", PageSizing::Auto),
        ("by_bytes", PageSizing::ByBytes),
        ("doubling", PageSizing::Doubling),
        ("fixed", PageSizing::Fixed),
    ] {
        let config = read(&format!("requests.page_sizing = '{name}'"));
        assert_eq!(config.requests.page_sizing, sizing);
    }
}

/// Two switches with the same value in the file could be exchanged without notice.
#[test]
fn each_switch_sets_its_own_field() {
    let check = |text: &str, set: fn(&mut Config)| {
        let mut expected = Config::default();
        set(&mut expected);
        assert_eq!(read(text), expected, "{text}");
    };
    check("forwarding = true", |it| it.forwarding = true);
    check("next_gen = true", |it| it.next_gen = true);
    check("txn.async_commit = false", |it| it.txn.async_commit = false);
    check("txn.one_pc = false", |it| it.txn.one_pc = false);
}

#[test]
fn other_forms_of_values_are_read() {
    assert_eq!(read(""), Config::default());
    assert_eq!(read("keyspace = 7").keyspace, Some(Keyspace::Id(7)));
    let name = Keyspace::Name("7".into());
    assert_eq!(read("keyspace = '7'").keyspace, Some(name));
    let compression = read("grpc.compression = 'none'").grpc.compression;
    assert_eq!(compression, Compression::None);
    assert_eq!(read("tls.ca = 'ca.pem'").tls, Some(Tls::ca_file("ca.pem")));
    let breaker = read("[pd.circuit_breaker]").pd.circuit_breaker;
    assert_eq!(breaker, Some(Default::default()));
}
