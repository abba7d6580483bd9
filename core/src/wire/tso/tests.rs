use proptest::prelude::*;

use super::*;

const NOW: Instant = Instant::from_millis(1_000);
const FAR: Instant = Instant::FAR_FUTURE;

fn batcher(config: TsoConfig) -> TsoBatcher<u32> {
    TsoBatcher::new("pd".into(), config)
}

fn limited_batcher(batch_max: u32, outstanding_max: usize) -> TsoBatcher<u32> {
    batcher(TsoConfig {
        batch_max,
        outstanding_max,
        ..Default::default()
    })
}

fn push(batcher: &mut TsoBatcher<u32>, completions: std::ops::Range<u32>) {
    for completion in completions {
        batcher.push(FAR, completion).unwrap();
    }
}

/// Sends the next batch, and returns its size.
fn poll_count(batcher: &mut TsoBatcher<u32>, done: &mut Vec<TsoDone<u32>>) -> Option<u32> {
    batcher.poll_batch(NOW, done).map(|batch| batch.count)
}

fn grant(physical: i64, logical: i64, count: u32) -> TsoGrant {
    TsoGrant {
        physical,
        logical,
        count,
        suffix_bits: 0,
    }
}

fn broken() -> TransportError {
    TransportError::Broken {
        address: "pd".into(),
        message: "EOF".into(),
        sent: true,
    }
}

/// Takes what is done so far: completions with timestamps, as (physical, logical).
fn granted(done: &mut Vec<TsoDone<u32>>) -> Vec<(u32, (u64, u64))> {
    done.drain(..)
        .map(|done| {
            let ts = done.result.unwrap();
            (done.completion, (ts.physical_ms(), ts.logical()))
        })
        .collect()
}

/// Takes what is done so far: completions with errors.
fn failed(done: &mut Vec<TsoDone<u32>>) -> Vec<(u32, TransportError)> {
    done.drain(..)
        .map(|done| (done.completion, done.result.unwrap_err()))
        .collect()
}

#[test]
fn the_timestamps_of_a_batch_are_assigned_in_request_order() {
    let mut batcher = batcher(TsoConfig::default());
    let mut done = Vec::new();
    assert_eq!(batcher.poll_batch(NOW, &mut done), None);
    push(&mut batcher, 0..3);
    assert_eq!(poll_count(&mut batcher, &mut done), Some(3));
    // One batch at a time: what comes now waits, and goes out as one.
    push(&mut batcher, 3..5);
    assert!(!batcher.is_ready());
    assert_eq!(batcher.poll_batch(NOW, &mut done), None);
    batcher.on_reply(grant(9, 10, 3), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(0, (9, 8)), (1, (9, 9)), (2, (9, 10))]);
    assert!(batcher.is_ready());
    assert_eq!(poll_count(&mut batcher, &mut done), Some(2));
    batcher.on_reply(grant(9, 12, 2), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(3, (9, 11)), (4, (9, 12))]);
    assert_eq!(batcher.largest, Timestamp::new(9, 12));
}

#[test]
fn batches_and_outstanding_ones_are_bounded() {
    let mut batcher = limited_batcher(2, 2);
    let mut done = Vec::new();
    push(&mut batcher, 0..5);
    for _ in 0..2 {
        assert_eq!(poll_count(&mut batcher, &mut done), Some(2));
    }
    assert_eq!(batcher.poll_batch(NOW, &mut done), None);
    assert_eq!((batcher.queued(), batcher.outstanding()), (1, 2));
    // Responses come in the order of the batches.
    batcher.on_reply(grant(1, 2, 2), &mut done).unwrap();
    assert_eq!(poll_count(&mut batcher, &mut done), Some(1));
    batcher.on_reply(grant(1, 4, 2), &mut done).unwrap();
    batcher.on_reply(grant(2, 0, 1), &mut done).unwrap();
    let expected = [
        (0, (1, 1)),
        (1, (1, 2)),
        (2, (1, 3)),
        (3, (1, 4)),
        (4, (2, 0)),
    ];
    assert_eq!(granted(&mut done), expected);
}

#[test]
fn timestamps_with_suffix_bits_keep_their_suffix() {
    let mut batcher = batcher(TsoConfig::default());
    let mut done = Vec::new();
    push(&mut batcher, 0..3);
    batcher.poll_batch(NOW, &mut done).unwrap();
    let response = TsoGrant {
        suffix_bits: 3,
        ..grant(9, 21, 3)
    };
    batcher.on_reply(response, &mut done).unwrap();
    assert_eq!(
        granted(&mut done),
        [(0, (9, 5)), (1, (9, 13)), (2, (9, 21))]
    );
}

#[test]
fn an_invalid_response_fails_sent_requests_and_keeps_queued_ones() {
    let impossible = |physical, logical| TsoError::Impossible { physical, logical };
    let count = |granted| TsoError::Count { asked: 2, granted };
    let with_suffix = |suffix_bits| TsoGrant {
        suffix_bits,
        ..grant(5, 31, 2)
    };
    let table = [
        (grant(5, 5, 1), count(1)),
        (grant(5, 5, 3), count(3)),
        (grant(5, 5, 0), count(0)),
        (grant(5, 0, 2), impossible(5, 0)),
        (grant(5, -1, 2), impossible(5, -1)),
        (grant(-5, 5, 2), impossible(-5, 5)),
        (grant(1 << 45, 5, 2), impossible(1 << 45, 5)),
        (grant(1 << 46, 5, 2), impossible(1 << 46, 5)),
        (grant(5, 1 << 18, 2), impossible(5, 1 << 18)),
        (grant(i64::MAX, i64::MAX, 2), impossible(i64::MAX, i64::MAX)),
        (with_suffix(5), impossible(5, 31)),
        (with_suffix(u32::MAX), impossible(5, 31)),
    ];
    for (response, error) in table {
        let mut batcher = limited_batcher(2, 2);
        let mut done = Vec::new();
        push(&mut batcher, 0..5);
        batcher.poll_batch(NOW, &mut done).unwrap();
        batcher.poll_batch(NOW, &mut done).unwrap();
        assert_eq!(batcher.on_reply(response, &mut done), Err(error));
        let failure = TransportError::Decode {
            address: "pd".into(),
            message: error.to_string().into(),
        };
        let expected: Vec<_> = (0..4).map(|i| (i, failure.clone())).collect();
        assert_eq!(failed(&mut done), expected, "{response:?}");
        // Everything else goes on, with the next stream.
        assert_eq!(poll_count(&mut batcher, &mut done), Some(1));
        batcher.on_reply(grant(5, 5, 1), &mut done).unwrap();
        assert_eq!(granted(&mut done), [(4, (5, 5))]);
        let unasked = TsoError::Unasked { count: 1 };
        assert_eq!(batcher.on_reply(grant(5, 6, 1), &mut done), Err(unasked));
    }
}

#[test]
fn timestamps_below_an_earlier_one_are_refused_on_later_streams_too() {
    // What is granted after (7, 7) was, and the first timestamp of it if that is an error.
    let table = [
        (grant(7, 9, 2), None),
        (grant(8, 1, 2), None),
        (grant(7, 8, 2), Some((7, 7))),
        (grant(7, 7, 2), Some((7, 6))),
        (grant(6, 100, 2), Some((6, 99))),
    ];
    for (response, first) in table {
        let mut batcher = limited_batcher(2, 1);
        let mut done = Vec::new();
        batcher.push(FAR, 0).unwrap();
        batcher.poll_batch(NOW, &mut done).unwrap();
        batcher.on_reply(grant(7, 7, 1), &mut done).unwrap();
        done.clear();
        push(&mut batcher, 0..3);
        batcher.poll_batch(NOW, &mut done).unwrap();
        let result = batcher.on_reply(response, &mut done);
        let Some((physical, logical)) = first else {
            assert_eq!(result, Ok(()), "{response:?}");
            continue;
        };
        let error = TsoError::NotMonotonic {
            first: Timestamp::new(physical, logical),
            largest: Timestamp::new(7, 7),
        };
        assert_eq!(result, Err(error));
        let ended = failed(&mut done);
        assert_eq!(ended.iter().map(|(i, _)| *i).collect::<Vec<_>>(), [0, 1]);
        // The next streams must be above the same timestamp.
        batcher.poll_batch(NOW, &mut done).unwrap();
        assert!(batcher.on_reply(grant(7, 7, 1), &mut done).is_err());
        assert_eq!(failed(&mut done).len(), 1);
        batcher.push(FAR, 3).unwrap();
        batcher.poll_batch(NOW, &mut done).unwrap();
        batcher.on_reply(grant(7, 8, 1), &mut done).unwrap();
        assert_eq!(granted(&mut done), [(3, (7, 8))]);
    }
}

#[test]
fn overlapping_batches_need_not_be_in_order() {
    let mut batcher = batcher(TsoConfig {
        outstanding_max: 2,
        ..Default::default()
    });
    let mut done = Vec::new();
    for i in 0..2 {
        batcher.push(FAR, i).unwrap();
        batcher.poll_batch(NOW, &mut done).unwrap();
    }
    batcher.on_reply(grant(5, 5, 1), &mut done).unwrap();
    // This one began before the other had its response; the next one did not.
    batcher.push(FAR, 2).unwrap();
    batcher.poll_batch(NOW, &mut done).unwrap();
    batcher.on_reply(grant(5, 4, 1), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(0, (5, 5)), (1, (5, 4))]);
    let error = TsoError::NotMonotonic {
        first: Timestamp::new(5, 5),
        largest: Timestamp::new(5, 5),
    };
    assert_eq!(batcher.on_reply(grant(5, 5, 1), &mut done), Err(error));
}

#[test]
fn a_broken_stream_fails_what_was_sent_on_it() {
    let mut batcher = limited_batcher(1, 1);
    let mut done = Vec::new();
    push(&mut batcher, 0..2);
    batcher.poll_batch(NOW, &mut done).unwrap();
    assert_eq!(batcher.next_deadline(), Some(NOW + Duration::from_secs(3)));
    batcher.on_broken(&broken(), &mut done);
    assert_eq!(failed(&mut done), [(0, broken())]);
    assert_eq!(batcher.next_deadline(), None);
    // No stream can be had.
    batcher.on_connect_failed(&"refused".into(), &mut done);
    let refused = TransportError::Connect {
        address: "pd".into(),
        message: "refused".into(),
    };
    assert_eq!(failed(&mut done), [(1, refused)]);
    // That is no reason to give up.
    batcher.push(FAR, 2).unwrap();
    batcher.poll_batch(NOW, &mut done).unwrap();
    batcher.on_reply(grant(1, 1, 1), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(2, (1, 1))]);
}

#[test]
fn a_cancelled_request_does_not_affect_the_others() {
    let mut batcher = batcher(TsoConfig::default());
    let mut done = Vec::new();
    let tickets: Vec<_> = (0..5).map(|i| batcher.push(FAR, i).unwrap()).collect();
    assert_eq!(batcher.cancel(tickets[1]), Some(1));
    assert_eq!(batcher.cancel(tickets[1]), None);
    assert_eq!(poll_count(&mut batcher, &mut done), Some(4));
    let late = batcher.push(FAR, 5).unwrap();
    // Its timestamp is thrown away.
    assert_eq!(batcher.cancel(tickets[2]), Some(2));
    assert_eq!(batcher.cancel(tickets[2]), None);
    batcher.on_reply(grant(1, 4, 4), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(0, (1, 1)), (3, (1, 3)), (4, (1, 4))]);
    for ticket in tickets {
        assert_eq!(batcher.cancel(ticket), None);
    }
    assert_eq!(batcher.cancel(late), Some(5));
    assert_eq!(batcher.poll_batch(NOW, &mut done), None);
    assert_eq!((batcher.queued(), batcher.outstanding()), (0, 0));
}

#[test]
fn an_expired_request_is_not_sent() {
    let mut batcher = batcher(TsoConfig::default());
    let mut done = Vec::new();
    let second = NOW + Duration::from_secs(1);
    batcher.push(NOW, 0).unwrap();
    batcher.push(second, 1).unwrap();
    assert_eq!(poll_count(&mut batcher, &mut done), Some(1));
    let expired = TransportError::Deadline {
        address: "pd".into(),
        sent: false,
    };
    assert_eq!(failed(&mut done), [(0, expired.clone())]);
    // Once sent, it is the waiting task that watches the deadline.
    batcher.on_reply(grant(1, 1, 1), &mut done).unwrap();
    assert_eq!(granted(&mut done), [(1, (1, 1))]);
    batcher.push(second, 2).unwrap();
    assert_eq!(batcher.poll_batch(second, &mut done), None);
    assert_eq!(failed(&mut done), [(2, expired)]);
    assert_eq!(batcher.outstanding(), 0);
}

#[test]
fn paced_batches_are_spread_over_the_round_trip() {
    let mut batcher = TsoBatcher::paced("pd".into(), TsoConfig::default());
    let mut done = Vec::new();
    let at = |ms| NOW + Duration::from_millis(ms);
    let mut sent_at = Vec::new();
    // One request in each millisecond. Only the first batch gets a response.
    for ms in 0..60 {
        if ms == 16 {
            let replied = batcher.on_reply_at(at(ms), grant(1, 1, 1), &mut done);
            assert_eq!(replied, Ok(()));
        }
        push(&mut batcher, 0..1);
        let batch = batcher.poll_batch(at(ms), &mut done);
        sent_at.extend(batch.map(|batch| (ms, batch.count)));
    }
    let mut expected = vec![(0, 1), (16, 16)];
    expected.extend((17..24).map(|ms| (ms, 1)));
    expected.extend((25..40).step_by(2).map(|ms| (ms, 2)));
    assert_eq!(sent_at, expected);
    // A new stream is measured anew.
    batcher.on_broken(&broken(), &mut done);
    assert!(batcher.poll_batch(at(60), &mut done).is_some());
    push(&mut batcher, 0..1);
    assert_eq!(batcher.next_batch_at(), None);
}

#[test]
fn closing_fails_queued_and_sent_requests() {
    let mut batcher = batcher(TsoConfig::default());
    let mut done = Vec::new();
    batcher.push(FAR, 0).unwrap();
    batcher.poll_batch(NOW, &mut done).unwrap();
    batcher.push(FAR, 1).unwrap();
    batcher.close(&mut done);
    let closed = |sent| TransportError::Closed { sent };
    assert_eq!(failed(&mut done), [(0, closed(true)), (1, closed(false))]);
    batcher.close(&mut done);
    assert_eq!(batcher.poll_batch(NOW, &mut done), None);
    assert!(batcher.on_reply(grant(1, 1, 1), &mut done).is_err());
    assert_eq!(done, []);
    let rejected = TsoRejected(2, closed(false));
    assert_eq!(batcher.push(FAR, 2), Err(rejected));
}

#[derive(Clone, Debug)]
enum Event {
    Push {
        ttl: u64,
    },
    Cancel(prop::sample::Index),
    Advance(u64),
    Send,
    /// The oracle responds; its clock moves on by so many milliseconds.
    Respond(i64),
    WrongCount(u32),
    Break,
    ConnectFailed,
    Close,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        60 => prop_oneof![3 => Just(1_000_000u64), 1 => 0u64..50]
            .prop_map(|ttl| Event::Push { ttl }),
        10 => any::<prop::sample::Index>().prop_map(Event::Cancel),
        10 => (0u64..30).prop_map(Event::Advance),
        40 => Just(Event::Send),
        30 => (0i64..3).prop_map(Event::Respond),
        1 => (0u32..5).prop_map(Event::WrongCount),
        3 => Just(Event::Break),
        2 => Just(Event::ConnectFailed),
        1 => Just(Event::Close),
    ]
}

proptest! {
    /// Everyone gets one timestamp or one error; timestamps are distinct and increase in the
    /// order they were requested; none is left out.
    #[test]
    fn each_request_gets_one_timestamp_or_one_error(
        batch_max in 1u32..6,
        outstanding_max in 1usize..4,
        events in prop::collection::vec(event(), 0..300),
    ) {
        let mut batcher = limited_batcher(batch_max, outstanding_max);
        let mut now = NOW;
        // An honest oracle, and the batches that it has received on the current stream.
        let mut physical = 1i64;
        let mut logical = 0i64;
        let mut in_flight = VecDeque::new();
        let mut tickets = Vec::new();
        let mut ended = Vec::new();
        let mut last = Timestamp::ZERO;
        // In the worst case every event adds a caller and every round serves only one.
        let tail = std::iter::repeat_n([Event::Send, Event::Respond(0)], events.len()).flatten();
        for event in events.into_iter().chain(tail) {
            let mut done = Vec::new();
            match event {
                Event::Push { ttl } => {
                    let completion = tickets.len() as u32;
                    if let Ok(ticket) = batcher.push(now + Duration::from_millis(ttl), completion) {
                        tickets.push(ticket);
                        ended.push(false);
                    }
                }
                Event::Cancel(index) if !tickets.is_empty() => {
                    let index = index.index(tickets.len());
                    let cancelled = batcher.cancel(tickets[index]);
                    prop_assert_eq!(cancelled, (!ended[index]).then_some(index as u32));
                    ended[index] = true;
                }
                Event::Cancel(_) => {}
                Event::Advance(millis) => now = now + Duration::from_millis(millis),
                Event::Send => {
                    if let Some(batch) = batcher.poll_batch(now, &mut done) {
                        prop_assert!((1..=batch_max).contains(&batch.count));
                        in_flight.push_back(batch.count);
                    }
                    prop_assert!(in_flight.len() <= outstanding_max);
                }
                Event::Respond(millis) => {
                    if millis > 0 {
                        physical += millis;
                        logical = 0;
                    }
                    if let Some(count) = in_flight.pop_front() {
                        logical += i64::from(count);
                        let response = grant(physical, logical, count);
                        prop_assert_eq!(batcher.on_reply(response, &mut done), Ok(()));
                    }
                }
                Event::WrongCount(count) => {
                    if in_flight.front() != Some(&count) {
                        batcher
                            .on_reply(grant(physical + 1, 9, count), &mut done)
                            .unwrap_err();
                        prop_assert!(done.iter().all(|done| done.result.is_err()));
                        in_flight.clear();
                    }
                }
                Event::Break => {
                    batcher.on_broken(&broken(), &mut done);
                    in_flight.clear();
                }
                Event::ConnectFailed => {
                    batcher.on_connect_failed(&"refused".into(), &mut done);
                    prop_assert_eq!(batcher.queued(), 0);
                }
                Event::Close => {
                    batcher.close(&mut done);
                    in_flight.clear();
                }
            }
            prop_assert_eq!(batcher.outstanding(), in_flight.len());
            for done in done {
                let index = done.completion as usize;
                prop_assert!(!std::mem::replace(&mut ended[index], true));
                if let Ok(timestamp) = done.result {
                    prop_assert!(timestamp > last);
                    last = timestamp;
                }
            }
        }
        prop_assert!(ended.iter().all(|ended| *ended));
        prop_assert_eq!(batcher.queued(), 0);
    }
}
