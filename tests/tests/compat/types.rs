//! Keys, ranges, timestamps, schedules and options.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use tikv::KeyRange;
use tikv_client::backoff::DEFAULT_REGION_BACKOFF;
use tikv_client::{Backoff, BoundRange, ColumnFamily, Config, Error, IntoOwnedRange, KvPair};
use tikv_client::{Timestamp, TimestampExt, TransactionOptions};

use super::{key, pair};

#[test]
fn only_an_empty_or_missing_end_key_is_unbounded() {
    for (range, expected) in [
        (("a".."c").into_owned(), KeyRange::from("a".."c")),
        (("a"..="c").into_owned(), ("a".."c\0").into()),
        (("a".."").into_owned(), ("a"..).into()),
        (("a"..="").into_owned(), ("a"..).into()),
        ((.."").into_owned(), KeyRange::all()),
        ((..="").into_owned(), KeyRange::all()),
        ((.."c").into_owned(), ("".."c").into()),
        (("a", "").into_owned(), ("a"..).into()),
        (("a", None).into_owned(), ("a"..).into()),
        (("a\0", Some("c\0")).into_owned(), ("a\0".."c\0").into()),
        (("", "\0").into_owned(), ("".."\0").into()),
        ((Excluded(key("a")), Unbounded).into(), ("a\0"..).into()),
        (BoundRange::range_from(key("a")), ("a"..).into()),
    ] {
        assert_eq!(KeyRange::from(range.clone()), expected, "{range:?}");
    }
    assert!(KeyRange::from(("c".."a").into_owned()).is_empty());
}

#[test]
fn a_range_and_its_keys_convert_into_each_other() {
    let range = BoundRange::from((key("a\0"), key("c\0")));
    assert_eq!(range, (Excluded(key("a")), Included(key("c"))));
    assert_eq!(range.into_keys(), (key("a\0"), Some(key("c\0"))));
    assert_eq!(BoundRange::from(..).into_keys(), (key(""), None));
}

#[test]
fn keys_are_printed_in_hex() {
    assert_eq!(format!("{:?}", key("az")), "Key(617A)");
    assert_eq!(format!("{:?}", pair("a", "b")), r#"KvPair(61, "b")"#);
    assert_eq!(
        format!("{:?}", KvPair::new(key("a"), [255])),
        "KvPair(61, FF)"
    );
    assert_eq!(Vec::from(key("a").to_encoded()), b"a\0\0\0\0\0\0\0\xF8");
}

#[test]
fn a_version_has_the_logical_part_in_its_low_bits() {
    let timestamp = Timestamp {
        physical: 3,
        logical: 5,
        suffix_bits: 0,
    };
    assert_eq!(timestamp.version(), 3 << 18 | 5);
    assert_eq!(Timestamp::try_from_version(3 << 18 | 5), Some(timestamp));
    assert_eq!(Timestamp::try_from_version(0), None);
    assert_eq!(Timestamp::from_version(u64::MAX).version(), u64::MAX);
}

#[test]
fn delays_stay_within_their_schedule() {
    let delays = |mut backoff: Backoff| -> Vec<_> {
        std::iter::from_fn(|| Some(backoff.next_delay_duration()?.as_millis())).collect()
    };
    assert_eq!(
        delays(DEFAULT_REGION_BACKOFF),
        [2, 4, 8, 16, 32, 64, 128, 256, 500, 500]
    );
    assert!(delays(Backoff::no_backoff()).is_empty());
    assert_eq!(delays(Backoff::no_jitter_backoff(2, 9, 100))[99], 9);
    for (backoff, bounds) in [
        (Backoff::full_jitter_backoff(8, 20, 3), [0..8, 0..16, 0..20]),
        (
            Backoff::equal_jitter_backoff(8, 20, 3),
            [4..8, 8..16, 10..20],
        ),
        (
            Backoff::decorrelated_jitter_backoff(8, 30, 3),
            [8..24, 8..31, 8..31],
        ),
        (Backoff::full_jitter_backoff(0, 0, 3), [0..1, 0..1, 0..1]),
    ] {
        let delays = delays(backoff);
        assert_eq!(delays.len(), 3);
        assert!(
            bounds
                .iter()
                .zip(&delays)
                .all(|(it, delay)| it.contains(delay)),
            "{delays:?}"
        );
    }
}

#[test]
fn options_have_the_defaults_and_names_of_tikv_client() {
    assert!(TransactionOptions::default().is_pessimistic());
    let text = r#"{"ca-path": "ca", "cert-path": "c", "key-path": "k", "keyspace": "DEFAULT"}"#;
    let config: Config = serde_json::from_str(text).unwrap();
    assert_eq!(
        config,
        Config::default()
            .with_security("ca", "c", "k")
            .with_default_keyspace()
    );
    assert_eq!(config.timeout, Duration::from_secs(2));
    assert_eq!(
        ColumnFamily::try_from("write").unwrap().to_string(),
        "write"
    );
    assert!(matches!(
        ColumnFamily::try_from("raft"),
        Err(Error::ColumnFamilyError(_))
    ));
}

#[test]
fn a_key_is_a_slice_of_bytes() {
    let key = key("user/7");
    assert!(key.starts_with(b"user/"));
    assert_eq!((&key[5..], str::from_utf8(&key)), (&b"7"[..], Ok("user/7")));
}
