use std::num::NonZeroU32;
use std::time::Duration;

use super::backoffer::*;
use crate::base::{BackoffKind, Error, Instant, Locked, Random, Result, TransportError, Why};
use proptest::collection::vec;
use proptest::prelude::*;

use BackoffKind::{
    IsWitness, MaxTsNotSynced, RegionMiss, RegionNotInitialized, RegionRecoveryInProgress, TikvRpc,
    TikvServerBusy, TxnLockFast,
};

const ONE: NonZeroU32 = NonZeroU32::MIN;
const TWO: NonZeroU32 = ONE.saturating_add(1);
static RANDOM: Random = Random::new(7);

fn cause() -> Error {
    Error::protocol("test")
}

fn pause(backoffer: &mut Backoffer, kind: BackoffKind) -> Result<Duration> {
    let pause = backoffer.next(kind, cause(), None, Instant::ZERO, &RANDOM)?;
    backoffer.slept(kind, pause);
    Ok(pause)
}

fn dominant(error: Error) -> BackoffKind {
    match error {
        Error::Unavailable(unavailable) => unavailable.reason,
        other => panic!("{other}"),
    }
}

#[test]
fn backoff_with_max() {
    let mut backoffer = Backoffer::new(10, TWO);
    let cap = Some(Duration::from_millis(5));
    for _ in 0..4 {
        let pause = backoffer
            .next(TxnLockFast, cause(), cap, Instant::ZERO, &RANDOM)
            .unwrap();
        assert_eq!(pause, Duration::from_millis(5));
        backoffer.slept(TxnLockFast, pause);
    }
    assert_eq!(backoffer.waited(), Duration::from_millis(20));
    assert!(
        backoffer
            .next(TxnLockFast, cause(), cap, Instant::ZERO, &RANDOM)
            .is_err()
    );
}

#[test]
fn backoff_error_type() {
    let mut backoffer = Backoffer::new(800, TWO);
    let ms = |range: std::ops::RangeInclusive<u64>, pause: Duration| {
        assert!(range.contains(&(pause.as_millis() as u64)), "{pause:?}");
    };
    ms(2..=2, pause(&mut backoffer, RegionMiss).unwrap());
    ms(2..=2, pause(&mut backoffer, RegionNotInitialized).unwrap());
    ms(4..=4, pause(&mut backoffer, RegionNotInitialized).unwrap());
    ms(
        50..=99,
        pause(&mut backoffer, RegionRecoveryInProgress).unwrap(),
    );
    // Waited, but not charged.
    ms(
        1_000..=1_999,
        pause(&mut backoffer, TikvServerBusy).unwrap(),
    );
    ms(500..=999, pause(&mut backoffer, IsWitness).unwrap());
    let error = (0..15)
        .find_map(|_| pause(&mut backoffer, MaxTsNotSynced).err())
        .unwrap();
    let blamed = dominant(error);
    let kinds = backoffer.history.as_ref().unwrap().kinds;
    let [by_probe, by_witness] = [MaxTsNotSynced, IsWitness].map(|kind| kinds[kind as usize]);
    assert_eq!(
        blamed,
        if by_probe > by_witness {
            MaxTsNotSynced
        } else {
            IsWitness
        }
    );
}

#[test]
fn backoff_deep_copy() {
    let mut backoffer = Backoffer::new(4, TWO);
    let exhausted = std::iter::repeat_with(|| pause(&mut backoffer, RegionMiss));
    assert_eq!(exhausted.take_while(Result::is_ok).count(), 3);
    let mut part = backoffer.split();
    assert_eq!(part.waited(), backoffer.waited());
    assert_eq!(part.failures(), 3);
    // The part reports the parent's dominant kind, even when it backs off for another reason.
    assert_eq!(dominant(pause(&mut part, TikvRpc).unwrap_err()), RegionMiss);
}

#[test]
fn backoff_update_using_fork() {
    let mut parent = Backoffer::new(2_000, TWO);
    pause(&mut parent, RegionMiss).unwrap();
    let mut part = parent.split();
    pause(&mut part, RegionMiss).unwrap();
    let mut grandchild = part.split();
    pause(&mut grandchild, TikvRpc).unwrap();
    parent.merge(&part);
    assert_eq!((parent.waited(), parent.failures()), (part.waited(), 2));
    parent.merge(&grandchild);
    assert_eq!(parent.waited(), grandchild.waited());
}

#[test]
fn backoff_with_max_excluded_exceed() {
    let mut backoffer = Backoffer::new(1, ONE);
    backoffer.excluded_ms_max = 1;
    pause(&mut backoffer, TikvServerBusy).unwrap();
    let error = pause(&mut backoffer, TikvServerBusy).unwrap_err();
    assert_eq!(dominant(error), TikvServerBusy);
    // Anything else is still affordable.
    assert!(pause(&mut backoffer, RegionMiss).is_ok());
}

#[test]
fn a_store_that_stays_busy_is_the_reason_in_spite_of_other_short_pauses() {
    let mut backoffer = Backoffer::new(20_000, TWO);
    pause(&mut backoffer, RegionMiss).unwrap();
    let error = (0..200).find_map(|_| pause(&mut backoffer, TikvServerBusy).err());
    assert_eq!(dominant(error.unwrap()), TikvServerBusy);
}

#[test]
fn pauses_double_up_to_their_cap() {
    let mut backoffer = Backoffer::new(0, ONE);
    let mut ms = || pause(&mut backoffer, RegionMiss).unwrap().as_millis();
    let pauses: Vec<u128> = std::iter::repeat_with(&mut ms).take(11).collect();
    assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 128, 256, 500, 500, 500]);
    for _ in 0..1_000 {
        assert_eq!(ms(), 500);
    }
    let rpc = std::iter::repeat_with(|| pause(&mut backoffer, TikvRpc).unwrap());
    for (place, pause) in rpc.take(8).enumerate() {
        let whole = Duration::from_millis((100 << place).min(2_000));
        assert!(
            pause >= whole / 2 && pause < whole,
            "{pause:?} of {whole:?}"
        );
    }
}

#[test]
fn another_cluster_is_not_waited_for() {
    let foreign = Error::ClusterIdMismatch {
        expected: 1,
        got: 2,
        from: "pd".into(),
    };
    let mut patient = Backoffer::new(0, ONE);
    let got = patient.next(RegionMiss, foreign.clone(), None, Instant::ZERO, &RANDOM);
    assert_eq!(got, Err(foreign));
}

#[test]
fn a_deadline_trims_the_pause_and_says_what_was_waited_for() {
    let deadline = Instant::from_millis(30);
    let mut backoffer = Backoffer::new(0, ONE).with_deadline(Some(deadline));
    let pause = backoffer
        .next(TikvRpc, cause(), None, Instant::from_millis(20), &RANDOM)
        .unwrap();
    assert_eq!(pause, Duration::from_millis(10));
    let error = backoffer
        .next(TikvRpc, cause(), None, deadline, &RANDOM)
        .unwrap_err();
    let Error::DeadlineExceeded(exceeded) = error else {
        panic!("{error}")
    };
    assert_eq!(exceeded.waiting_for, Why::Backoff(TikvRpc));
    assert_eq!((exceeded.attempts, exceeded.last), (1, Some(cause())));
}

#[test]
fn the_error_tells_the_last_causes() {
    let mut backoffer = Backoffer::new(20, ONE);
    let error = (0..).find_map(|n: u32| {
        let cause = Error::protocol(format!("cause {n}"));
        let now = Instant::from_millis(u64::from(n));
        match backoffer.next(RegionMiss, cause, None, now, &RANDOM) {
            Ok(pause) => {
                backoffer.slept(RegionMiss, pause);
                None
            }
            Err(error) => Some(error),
        }
    });
    let Some(Error::Unavailable(unavailable)) = error else {
        panic!("{error:?}")
    };
    let recent: Vec<&str> = unavailable.recent.iter().map(|cause| &**cause).collect();
    assert_eq!(
        recent,
        [1, 2, 3].map(|n| format!("at {n} ms: invalid response from TiKV or PD: cause {n}"))
    );
    assert_eq!(
        (unavailable.attempts, unavailable.waited),
        (4, Duration::from_millis(30))
    );
    assert_eq!(unavailable.last, Error::protocol("cause 4"));
}

#[test]
fn a_cap_by_a_clock_that_stands_still_is_not_asked_without_end() {
    let mut backoffer = Backoffer::new(0, ONE);
    let millis = Duration::from_millis;
    let mut capped = |kind, cap| {
        let pause = backoffer.next(kind, cause(), Some(cap), Instant::ZERO, &RANDOM);
        let pause = pause.expect("there is time");
        backoffer.slept(kind, pause);
        pause
    };
    assert_eq!(capped(BackoffKind::TxnLock, Duration::ZERO), Duration::ZERO);
    assert_eq!(capped(BackoffKind::TxnLock, millis(1)), millis(1));
    assert_eq!(capped(BackoffKind::TxnLock, millis(1)), millis(2));
    assert_eq!(capped(BackoffKind::TxnLock, millis(1)), millis(4));
    assert_eq!(capped(BackoffKind::TxnLock, millis(9)), millis(9));
    // A long one ends the row.
    capped(BackoffKind::TxnLock, millis(600));
    assert_eq!(capped(BackoffKind::TxnLock, millis(1)), millis(1));
    let long = (0..20)
        .map(|_| capped(BackoffKind::TxnLock, millis(1)))
        .max();
    assert!(long > Some(millis(500)), "{long:?}");
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Pause(BackoffKind),
    /// Continues in a part. `Return` goes back to the parent, and may merge the part's history.
    Split,
    Return {
        merges: bool,
    },
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => (0..BackoffKind::COUNT).prop_map(|n| Step::Pause(BackoffKind::ALL[n])),
        2 => Just(Step::Split),
        2 => any::<bool>().prop_map(|merges| Step::Return { merges }),
    ]
}

proptest! {
    #[test]
    fn a_budget_is_overshot_by_at_most_one_pause(
        budget_ms in 1..60_000_u32,
        steps in vec(steps(), 1..200),
    ) {
        {
            let mut stack = vec![Backoffer::new(budget_ms, ONE)];
            let longest = Duration::from_secs(10);
            for step in &steps {
                let last = stack.len() - 1;
                match *step {
                    Step::Pause(kind) => match pause(&mut stack[last], kind) {
                        Ok(_) => {}
                        Err(error) => {
                            let of_kind = |kind: BackoffKind| {
                                let history = stack[last].history.as_ref();
                                history.map_or(Duration::ZERO, |h| h.kinds[kind as usize])
                            };
                            let charged = BackoffKind::ALL
                                .into_iter()
                                .filter(|kind| *kind != TikvServerBusy);
                            let most = charged.clone().map(of_kind).max();
                            let first = charged.clone().find(|k| Some(of_kind(*k)) == most);
                            assert_eq!(Some(dominant(error)), first);
                        }
                    },
                    Step::Split => {
                        let part = stack[last].split();
                        stack.push(part);
                    }
                    Step::Return { merges } if last > 0 => {
                        let part = stack.pop().unwrap();
                        if merges {
                            stack[last - 1].merge(&part);
                        }
                    }
                    Step::Return { .. } => {}
                }
                let backoffer = &stack[stack.len() - 1];
                if let Some(history) = &backoffer.history {
                    let budget = Duration::from_millis(budget_ms.into());
                    assert!(history.total - history.excluded < budget + longest);
                    let excluded_max = Duration::from_millis(EXCLUDED_MS_MAX.into()).max(budget);
                    assert!(history.excluded < excluded_max + longest);
                }
            }
        }
    }
}

#[test]
fn a_lock_that_stays_is_named_with_how_long_was_waited() {
    let mut backoffer = Backoffer::new(10, ONE);
    let lock = Locked {
        key: "k".into(),
        primary: "p".into(),
        held_by: 7.into(),
        ttl: Duration::from_secs(3),
        waited: Duration::ZERO,
    };
    let error = loop {
        let cause = Error::Locked(Box::new(lock.clone()));
        match backoffer.next(TxnLockFast, cause, None, Instant::ZERO, &RANDOM) {
            Ok(pause) => backoffer.slept(TxnLockFast, pause),
            Err(error) => break error,
        }
    };
    let waited = backoffer.waited();
    assert!(waited >= Duration::from_millis(10), "{waited:?}");
    assert_eq!(error, Error::Locked(Box::new(Locked { waited, ..lock })));
    assert!(error.is_temporary() && !error.is_retryable());
}

#[test]
fn a_connection_attempt_that_the_deadline_cuts_short_keeps_the_earlier_cause() {
    let refused = TransportError::Connect {
        address: "a:1".into(),
        message: "refused".into(),
    };
    let refused = refused.at(None);
    for (address, sent, is_kept) in [
        ("a:1", false, true),
        ("a:1", true, false),
        ("b:1", false, false),
    ] {
        let mut backoffer = Backoffer::new(0, ONE);
        backoffer.remember(refused.clone(), Instant::ZERO);
        let address = address.into();
        let late = TransportError::Deadline { address, sent }.at(None);
        let error = backoffer.deadline_exceeded(Why::Response, Some(late));
        assert_eq!(error.to_string().contains("refused"), is_kept, "{error}");
    }
}

#[test]
fn no_request_starts_at_the_deadline() {
    let mut backoffer = Backoffer::new(0, ONE);
    backoffer.deadline = Some(Instant::from_millis(5));
    let allowed = [4, 5].map(|ms| backoffer.check(Instant::from_millis(ms), None).is_ok());
    assert_eq!(allowed, [true, false]);
}

#[test]
fn the_pauses_of_a_part_go_on_growing() {
    let mut backoffer = Backoffer::new(0, ONE);
    let first = pause(&mut backoffer, RegionMiss).unwrap();
    assert_eq!(pause(&mut backoffer.split(), RegionMiss), Ok(2 * first));
}

#[test]
fn a_short_lock_wait_is_not_blamed_for_an_outage() {
    let mut backoffer = Backoffer::new(1_000, ONE);
    let lock = crate::base::error::Locked {
        key: "k".into(),
        primary: "k".into(),
        held_by: 1.into(),
        ttl: Duration::ZERO,
        waited: Duration::ZERO,
    };
    let waited = backoffer.next(
        TxnLockFast,
        Error::Locked(lock.into()),
        None,
        Instant::ZERO,
        &RANDOM,
    );
    backoffer.slept(TxnLockFast, waited.unwrap());
    let error = std::iter::repeat_with(|| pause(&mut backoffer, RegionMiss)).find_map(Result::err);
    assert_eq!(error.map(dominant), Some(RegionMiss));
}
