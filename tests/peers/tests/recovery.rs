//! The parts of `just compare recovery` that need no servers.

#[path = "../benches/compare/recovery/statistics.rs"]
mod statistics;
#[path = "../benches/compare/recovery/traffic.rs"]
mod traffic;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use statistics::{Call, Statistics, late_failures};
use traffic::{HostReplacer, RequestCounter};

#[test]
fn failed_and_separate_calls_count_as_waiting_but_not_in_the_spread() {
    let zero = Instant::now();
    let ms = Duration::from_millis;
    let call = |start, latency, has_failed| Call {
        start: zero + ms(start),
        latency: ms(latency),
        has_failed,
    };
    let calls = [
        call(0, 300, false),
        call(100, 3250, false),
        call(1000, 1250, false),
        call(2000, 5250, true),
        call(9000, 350, false),
    ];
    let expected = Statistics {
        failed: 1,
        slowest: ms(5250),
        waiting: ms(9150),
        spread: ms(1100),
    };
    assert_eq!(Statistics::of(&calls), expected);
    assert_eq!(Statistics::of(&calls[..1]).spread, Duration::ZERO);
    assert_eq!(late_failures(&calls, zero), 1);
    assert_eq!(late_failures(&calls, zero + ms(1)), 0);
}

#[test]
fn requests_are_counted_wherever_the_bytes_are_divided() {
    let frame = |kind: u8, stream: u8, payload: &[u8]| {
        [
            &[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    };
    let message = |fields: &[u8]| [&[0, 0, 0, 0, fields.len() as u8], fields].concat();
    // Three commands and their ids; a context and a key; no field.
    let batch = message(b"\x0a\x01a\x0a\x01b\x0a\x01c\x12\x03\x01\x02\x03");
    let single = message(b"\x0a\x00\x12\x01k");
    let empty = message(b"");
    let bytes = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(6, 0, &[0; 8]),
        frame(0, 1, &batch[..7]),
        frame(0, 3, &[single, empty].concat()),
        frame(0, 1, &batch[7..]),
    ]
    .concat();
    for size in 1..=bytes.len() {
        let mut counter = RequestCounter::default();
        let count: usize = bytes.chunks(size).map(|it| counter.count(it)).sum();
        assert_eq!(count, 5, "in pieces of {size}");
    }
}

#[test]
fn hosts_are_replaced_wherever_the_bytes_are_divided() {
    for size in 1..40 {
        let mut bytes = *b"http://127.0.0.1:2379 10.0.0.1 127.0.0.1:1";
        let mut replacer = HostReplacer::new(Ipv4Addr::new(127, 0, 3, 4));
        bytes.chunks_mut(size).for_each(|it| replacer.replace(it));
        assert_eq!(&bytes, b"http://127.0.3.4:2379 10.0.0.1 127.0.3.4:1");
    }
}
