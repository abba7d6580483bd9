//! The rules for the number of connections, and for the choice among them.

use super::super::load::STALL;
use super::*;

#[test]
fn each_connection_opens_for_its_share_of_the_requests() {
    for (in_flight_max, requests, expected) in [
        (usize::MAX, 0, 0),
        (usize::MAX, 1, 1),
        (usize::MAX, 8, 1),
        (usize::MAX, 9, 2),
        (usize::MAX, 25, 4),
        (usize::MAX, 1_000, 4),
        (1, 1, 1),
        (1, 3, 3),
        (2, 3, 2),
    ] {
        let config = MuxConfig {
            in_flight_max,
            ..Default::default()
        };
        let mut mux = Mux::new("a".into(), config);
        push(&mut mux, 0..requests);
        let opened = connect(&mut mux, NOW).len();
        assert_eq!(opened, expected, "{requests} of {in_flight_max}");
        assert_eq!(mux.next_deadline(), None, "no other connection is due");
    }
}

#[test]
fn a_silent_connection_gets_a_second_one_if_it_holds_up_a_request() {
    for (event, silent_ms, expected) in [
        ("none", 10_000, 0),
        ("another request", 249, 0),
        ("another request", 250, 1),
        ("cancellation", 249, 0),
        ("cancellation", 250, 1),
    ] {
        let mut mux = Mux::new("a".into(), Default::default());
        let now = after(silent_ms);
        let ticket = push(&mut mux, 0..1)[0];
        let link = connect(&mut mux, NOW)[0];
        assert_eq!(tags(&mut mux, NOW, link), [0]);
        match event {
            "another request" => _ = mux.push(now, entry(1, 0)),
            "cancellation" => _ = mux.cancel(now, ticket),
            _ => {}
        }
        let opened = connect(&mut mux, now).len();
        assert_eq!(opened, expected, "{event} after {silent_ms} ms");
    }
}

#[test]
fn a_failed_attempt_to_connect_is_not_repeated_on_an_unused_connection() {
    let mut mux = Mux::new("a".into(), Default::default());
    push(&mut mux, 0..1);
    let link = mux.poll_connect(NOW).unwrap();
    mux.on_connect_failed(NOW, link, &"refused".into(), &mut Vec::new());
    assert!(mux.push(NOW, entry(1, 0)).is_err());
    assert_eq!(mux.poll_connect(NOW), None);
}

#[test]
fn after_a_large_message_each_concurrent_request_gets_a_connection() {
    for (bytes, expected) in [(LARGE_BYTES / 2, 1), (LARGE_BYTES, 3)] {
        let mut mux = Mux::new("a".into(), Default::default());
        let part = part(0, bytes);
        mux.push(
            NOW,
            Entry {
                part,
                ..entry(0, 0)
            },
        )
        .unwrap();
        push(&mut mux, 1..3);
        assert_eq!(connect(&mut mux, NOW).len(), expected, "{bytes} bytes");
    }
}

#[test]
fn requests_avoid_a_connection_that_is_silent_or_carries_a_large_message() {
    for (bytes, now) in [(4, NOW + STALL), (LARGE_BYTES, NOW)] {
        let mut mux = mux(MuxConfig {
            connections: 2,
            ..Default::default()
        });
        let part = part(0, bytes);
        mux.push(
            NOW,
            Entry {
                part,
                ..entry(0, 0)
            },
        )
        .unwrap();
        let links = connect(&mut mux, NOW);
        for (link, expected) in [(0, &[0][..]), (0, &[]), (1, &[])] {
            assert_eq!(tags(&mut mux, NOW, links[link]), expected);
        }
        for id in 2..6 {
            mux.push(now, entry(1, 0)).unwrap();
            assert_eq!(mux.poll_wake(), Some(links[1]), "{bytes} bytes");
            assert_eq!(frame(&mut mux, now, links[1]), [(id, 1)]);
            assert_eq!(frame(&mut mux, now, links[1]), []);
            respond(&mut mux, now, links[1], &[id]);
        }
    }
}

#[test]
fn small_requests_stay_on_a_connection_that_responds() {
    // The size of a request, and the moves to another connection in 1,000 requests, or 2 s.
    for (bytes, expected) in [(1_000, 2), (3_000, 1_000)] {
        let mut mux = mux(MuxConfig::default());
        push(&mut mux, 0..1);
        let links = connect(&mut mux, NOW);
        for link in &links {
            while !frame(&mut mux, NOW, *link).is_empty() {}
        }
        respond(&mut mux, NOW, links[0], &[1]);
        let mut used = Vec::new();
        for step in 1..=1_100 {
            let now = after(2 * step);
            let part = part(0, bytes);
            let request = Entry {
                part,
                ..entry(0, 0)
            };
            mux.push(now, request).unwrap();
            let link = mux.poll_wake().unwrap();
            let (id, _) = frame(&mut mux, now, link)[0];
            assert_eq!(frame(&mut mux, now, link), []);
            respond(&mut mux, after(2 * step + 2), link, &[id]);
            used.push(link);
        }
        // The first requests measure the latency.
        let moves = used[99..].windows(2).filter(|it| it[0] != it[1]).count();
        assert_eq!(moves, expected, "{bytes} bytes");
    }
}

#[test]
fn a_stream_that_breaks_before_its_first_response_does_not_fail_the_retry() {
    let mut mux = Mux::new("a".into(), Default::default());
    push(&mut mux, 0..1);
    let link = connect(&mut mux, NOW)[0];
    assert_eq!(tags(&mut mux, NOW, link), [0]);
    mux.on_broken(NOW, link, &broken(true), &mut Vec::new());
    push(&mut mux, 1..2);
    assert_eq!(connect(&mut mux, NOW).len(), 1);
}
