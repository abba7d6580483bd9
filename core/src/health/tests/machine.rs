//! The transitions of the diagram, and the timeouts of health checks.

use crate::health::*;

const SECOND: Duration = Duration::from_secs(1);

fn at(seconds: u64) -> Instant {
    Instant::from_millis(seconds * 1_000)
}

fn failed_check(began: Instant) -> Signal {
    Signal::CheckFailed {
        found: Liveness::Unreachable,
        cause: Error::Closed,
        began,
    }
}

/// Applies the signal with this name in the diagram, and returns the time after it.
fn apply(health: &StoreHealth, name: &str, now: Instant) -> Instant {
    let signal = match name {
        "Missed" => Signal::Missed(AccessKind::Write, now),
        "Served" => Signal::Served(AccessKind::Write, now),
        "Marked" => Signal::Marked(AvoidReason::Busy),
        "TestFailed" => Signal::TestFailed,
        "TestPassed" => Signal::TestPassed,
        "CheckFailed" => failed_check(now),
        "CheckPassed" => Signal::CheckPassed { began: now },
        "time" => return now + 15 * SECOND,
        _ => panic!("no signal is called {name}"),
    };
    health.on(signal, now);
    now
}

/// The lines of the diagram: the signal that begins a state, the state, and what ends it.
fn diagram() -> Vec<[&'static str; 3]> {
    let lines = include_str!("../machine.rs")
        .lines()
        .filter(|line| line.contains('►'));
    let parse = |line: &'static str| {
        let words = line.split(|c: char| !c.is_ascii_alphabetic());
        let words = Vec::from_iter(words.filter(|word| !["", "Healthy"].contains(word)));
        words.try_into().unwrap()
    };
    lines.map(parse).collect()
}

#[test]
fn every_sequence_of_four_signals_follows_the_diagram() {
    let diagram = diagram();
    assert_eq!(diagram.len(), 4);
    for sequence in 0..8_usize.pow(4) {
        let health = StoreHealth::default();
        let mut now = at(1);
        let mut applies = [false; 4];
        for step in (0..4).map(|digit| sequence >> (3 * digit) & 7) {
            let line = step / 2;
            applies[line] = step % 2 == 0;
            now = apply(&health, diagram[line][step % 2 * 2], now);
            let lowest = applies.iter().rposition(|it| *it);
            let expected = lowest.map_or("Healthy", |line| diagram[line][1]);
            assert_eq!(format!("{:?}", health.state(now)), expected, "{sequence:o}");
            assert_eq!(health.is_suspected(AccessKind::Write), applies[0]);
            assert_eq!(health.is_slow(now), applies[1] || applies[2]);
            assert_eq!(health.is_out_of_service(), applies[2] || applies[3]);
        }
    }
}

#[test]
fn only_a_later_request_of_the_same_kind_ends_a_suspicion() {
    let health = StoreHealth::default();
    health.on(Signal::Missed(AccessKind::Write, at(5)), at(6));
    health.on(Signal::Served(AccessKind::Read, at(6)), at(7));
    health.on(Signal::Served(AccessKind::Write, at(4)), at(7));
    assert!(health.is_suspected(AccessKind::Write) && !health.is_suspected(AccessKind::Read));
    health.on(Signal::Served(AccessKind::Write, at(5)), at(7));
    assert_eq!(health.state(at(7)), State::Healthy);
}

#[test]
fn a_slow_health_check_lengthens_the_next_ones_for_a_minute() {
    for (took, age, expected) in [(0, 0, 1), (2, 0, 4), (7, 59, 8), (7, 60, 1)] {
        let health = StoreHealth::default();
        health.on(
            Signal::CheckPassed {
                began: at(10 - took),
            },
            at(10),
        );
        assert_eq!(
            health.check_timeout(SECOND, at(10 + age)),
            expected * SECOND
        );
    }
}

#[test]
fn a_failed_check_is_ignored_if_another_one_has_passed_since_it_began() {
    let health = StoreHealth::default();
    health.on(Signal::CheckPassed { began: at(1) }, at(3));
    assert_eq!(
        health.on(failed_check(at(2)), at(4)),
        LivenessChange::Unchanged
    );
    assert_eq!(
        health.on(failed_check(at(3)), at(4)),
        LivenessChange::Lost(Error::Closed)
    );
}

#[test]
fn each_change_of_the_reason_is_reported_once() {
    let health = StoreHealth::default();
    let began = |reason| Some(AvoidanceChange::Began(reason));
    for (signal, seconds, expected) in [
        (Signal::Marked(AvoidReason::Failed), 1, None),
        (
            Signal::Marked(AvoidReason::Busy),
            2,
            began(AvoidReason::Busy),
        ),
        (Signal::Marked(AvoidReason::LeaderLeft), 3, None),
        (Signal::TestFailed, 4, began(AvoidReason::Unresponsive)),
        (
            Signal::TestPassed,
            30,
            Some(AvoidanceChange::Ended(28 * SECOND)),
        ),
        (Signal::TestPassed, 31, None),
    ] {
        health.on(signal, at(seconds));
        assert_eq!(health.take_change(at(seconds)), expected, "at {seconds} s");
    }
}
