use std::num::NonZeroU32;
use std::time::Duration;

use super::backoffer::*;
use super::timeout_cause::{LONG_WAIT, keeps_earlier_cause};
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

/// Backs off because of `cause`, for at most `cap`, and returns the delay.
fn back_off_for(
    backoffer: &mut Backoffer,
    kind: BackoffKind,
    cause: Error,
    cap: Option<Duration>,
) -> Result<Duration> {
    let delay = backoffer.next(kind, cause, cap, Instant::ZERO, &RANDOM)?;
    backoffer.slept(kind, delay);
    Ok(delay)
}

fn back_off(backoffer: &mut Backoffer, kind: BackoffKind) -> Result<Duration> {
    back_off_for(backoffer, kind, cause(), None)
}

/// The causes, counts and waiting times of a backoffer, to compare them with those of another.
fn history(backoffer: &Backoffer) -> String {
    format!("{:?}", backoffer.history)
}

fn locked(waited: Duration) -> Error {
    Error::Locked(Box::new(Locked {
        key: "k".into(),
        primary: "p".into(),
        held_by: 7.into(),
        ttl: Duration::from_secs(3),
        waited,
        lock_type: Default::default(),
        txn_size: 1,
        for_update_ts: None,
        min_commit_ts: 8.into(),
        is_async_commit: false,
        is_txn_file: false,
    }))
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
    let mut capped = || back_off_for(&mut backoffer, TxnLockFast, cause(), cap);
    for _ in 0..4 {
        assert_eq!(capped(), Ok(Duration::from_millis(5)));
    }
    assert!(capped().is_err());
    assert_eq!(backoffer.waited(), Duration::from_millis(20));
}

#[test]
fn backoff_error_type() {
    let mut backoffer = Backoffer::new(800, TWO);
    for (kind, range_ms) in [
        (RegionMiss, 2..=2),
        (RegionNotInitialized, 2..=2),
        (RegionNotInitialized, 4..=4),
        (RegionRecoveryInProgress, 50..=99),
        // Waited, but not charged.
        (TikvServerBusy, 1_000..=1_999),
        (IsWitness, 500..=999),
    ] {
        let delay = back_off(&mut backoffer, kind).unwrap();
        assert!(range_ms.contains(&delay.as_millis()), "{kind:?} {delay:?}");
    }
    let error = (0..15)
        .find_map(|_| back_off(&mut backoffer, MaxTsNotSynced).err())
        .unwrap();
    let blamed = dominant(error);
    let kinds = backoffer.history.as_ref().unwrap().kinds;
    let [by_probe, by_witness] = [MaxTsNotSynced, IsWitness].map(|kind| kinds[kind as usize]);
    let longest = if by_probe > by_witness {
        MaxTsNotSynced
    } else {
        IsWitness
    };
    assert_eq!(blamed, longest);
}

#[test]
fn backoff_deep_copy() {
    let mut backoffer = Backoffer::new(4, TWO);
    let exhausted = std::iter::repeat_with(|| back_off(&mut backoffer, RegionMiss));
    assert_eq!(exhausted.take_while(Result::is_ok).count(), 3);
    let mut part = backoffer.split();
    assert_eq!(part.waited(), backoffer.waited());
    assert_eq!(part.failures(), 3);
    assert_eq!(history(&part), history(&backoffer));
    // The part reports the parent's dominant kind, even when it backs off for another reason.
    assert_eq!(
        dominant(back_off(&mut part, TikvRpc).unwrap_err()),
        RegionMiss
    );
}

#[test]
fn backoff_update_using_fork() {
    // A part that finds the budget exhausted.
    let mut parent = Backoffer::new(4, TWO);
    for _ in 0..3 {
        back_off(&mut parent, RegionNotInitialized).unwrap();
    }
    let mut part = parent.split();
    back_off(&mut part, TikvRpc).unwrap_err();
    parent.merge(&part);
    assert_eq!((parent.waited(), parent.failures()), (part.waited(), 3));
    assert_eq!(history(&parent), history(&part));

    let mut parent = Backoffer::new(2_000, TWO);
    back_off(&mut parent, RegionMiss).unwrap();
    let mut part = parent.split();
    back_off(&mut part, RegionMiss).unwrap();
    let mut grandchild = part.split();
    back_off(&mut grandchild, TikvRpc).unwrap();
    parent.merge(&part);
    assert_eq!((parent.waited(), parent.failures()), (part.waited(), 2));
    parent.merge(&grandchild);
    assert_eq!(parent.waited(), grandchild.waited());
    assert_eq!(history(&parent), history(&grandchild));
}

#[test]
fn backoff_with_max_excluded_exceed() {
    let mut backoffer = Backoffer::new(1, ONE);
    backoffer.excluded_ms_max = 1;
    back_off(&mut backoffer, TikvServerBusy).unwrap();
    let error = back_off(&mut backoffer, TikvServerBusy).unwrap_err();
    assert_eq!(dominant(error), TikvServerBusy);
    // Anything else is still affordable.
    assert!(back_off(&mut backoffer, RegionMiss).is_ok());
    assert!(backoffer.history.unwrap().excluded > Duration::from_millis(1));
}

/// (client-go: `TestBackoffErrorsKeep`, `TestBackoffError`)
#[test]
fn backoff_errors_keep() {
    let mut backoffer = Backoffer::new(1_000_000, TWO);
    assert_eq!((backoffer.failures(), backoffer.last_cause()), (0, None));
    let mut texts = Vec::new();
    for count in 1..=32 {
        let cause = Error::protocol(format!("cause {count}"));
        let now = 1_000 + u64::from(count);
        texts.push(format!("at {now} ms: {cause}"));
        let delay = backoffer.next(RegionMiss, cause, None, Instant::from_millis(now), &RANDOM);
        backoffer.slept(RegionMiss, delay.unwrap());
        assert_eq!(backoffer.failures(), count);

        // The error of an exhausted budget shows the causes that were kept.
        let mut exhausted = Backoffer::new(1, ONE);
        exhausted.merge(&backoffer);
        let Err(Error::Unavailable(error)) = back_off(&mut exhausted, RegionMiss) else {
            panic!("the budget is not exhausted");
        };
        let recent: Vec<&str> = error.recent.iter().map(|cause| &**cause).collect();
        assert_eq!(recent, texts[texts.len().saturating_sub(3)..]);
    }
}

#[test]
fn a_store_that_stays_busy_is_reported_despite_other_short_backoffs() {
    let mut backoffer = Backoffer::new(20_000, TWO);
    back_off(&mut backoffer, RegionMiss).unwrap();
    let error = (0..200).find_map(|_| back_off(&mut backoffer, TikvServerBusy).err());
    assert_eq!(dominant(error.unwrap()), TikvServerBusy);
}

#[test]
fn delays_double_up_to_their_cap() {
    let mut backoffer = Backoffer::new(0, ONE);
    let mut ms = || back_off(&mut backoffer, RegionMiss).unwrap().as_millis();
    let delays: Vec<u128> = std::iter::repeat_with(&mut ms).take(11).collect();
    assert_eq!(delays, [2, 4, 8, 16, 32, 64, 128, 256, 500, 500, 500]);
    for _ in 0..1_000 {
        assert_eq!(ms(), 500);
    }
    let rpc = std::iter::repeat_with(|| back_off(&mut backoffer, TikvRpc).unwrap());
    for (index, delay) in rpc.take(8).enumerate() {
        let whole = Duration::from_millis((100 << index).min(2_000));
        assert!(
            delay >= whole / 2 && delay < whole,
            "{delay:?} of {whole:?}"
        );
    }
}

#[test]
fn a_cluster_id_mismatch_fails_without_a_backoff() {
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
fn a_deadline_shortens_the_backoff_and_its_error_names_the_kind() {
    let deadline = Instant::from_millis(30);
    let mut backoffer = Backoffer::new(0, ONE).with_deadline(Some(deadline));
    let delay = backoffer
        .next(TikvRpc, cause(), None, Instant::from_millis(20), &RANDOM)
        .unwrap();
    assert_eq!(delay, Duration::from_millis(10));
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
fn the_error_of_an_exhausted_budget_lists_the_last_causes() {
    let mut backoffer = Backoffer::new(20, ONE);
    let error = (0..).find_map(|n: u32| {
        let cause = Error::protocol(format!("cause {n}"));
        let now = Instant::from_millis(u64::from(n));
        match backoffer.next(RegionMiss, cause, None, now, &RANDOM) {
            Ok(delay) => {
                backoffer.slept(RegionMiss, delay);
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
fn the_delay_grows_after_several_short_caps_in_a_row() {
    let mut backoffer = Backoffer::new(0, ONE);
    let millis = Duration::from_millis;
    let lock = BackoffKind::TxnLock;
    let mut capped = |ms| back_off_for(&mut backoffer, lock, cause(), Some(millis(ms))).unwrap();
    for (cap_ms, delay_ms) in [(0, 0), (1, 1), (1, 2), (1, 4), (9, 9)] {
        assert_eq!(capped(cap_ms), millis(delay_ms));
    }
    // A long cap ends the series of short ones.
    capped(600);
    assert_eq!(capped(1), millis(1));
    let long = (0..20).map(|_| capped(1)).max();
    assert!(long > Some(millis(500)), "{long:?}");
}

#[derive(Clone, Copy, Debug)]
enum Step {
    BackOff(BackoffKind),
    /// Continues in a part. `Return` goes back to the parent, and may merge the part's history.
    Split,
    Return {
        merges: bool,
    },
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => (0..BackoffKind::COUNT).prop_map(|n| Step::BackOff(BackoffKind::ALL[n])),
        2 => Just(Step::Split),
        2 => any::<bool>().prop_map(|merges| Step::Return { merges }),
    ]
}

proptest! {
    #[test]
    fn a_budget_is_exceeded_by_at_most_one_backoff(
        budget_ms in 1..60_000_u32,
        steps in vec(steps(), 1..200),
    ) {
        let mut stack = vec![Backoffer::new(budget_ms, ONE)];
        let longest = Duration::from_secs(10);
        for step in steps {
            let last = stack.len() - 1;
            match step {
                Step::BackOff(kind) => {
                    if let Err(error) = back_off(&mut stack[last], kind) {
                        let waited = stack[last].history.as_ref().unwrap().kinds;
                        let charged = BackoffKind::ALL.into_iter().filter(|k| *k != TikvServerBusy);
                        // Of equals, the first.
                        let most = charged.rev().max_by_key(|kind| waited[*kind as usize]);
                        assert_eq!(Some(dominant(error)), most);
                    }
                }
                Step::Split => stack.push(stack[last].split()),
                Step::Return { merges } if last > 0 => {
                    let part = stack.pop().unwrap();
                    if merges {
                        stack[last - 1].merge(&part);
                    }
                }
                Step::Return { .. } => {}
            }
            if let Some(history) = &stack[stack.len() - 1].history {
                let budget = Duration::from_millis(budget_ms.into());
                assert!(history.total - history.excluded < budget + longest);
                let excluded_max = Duration::from_millis(EXCLUDED_MS_MAX.into()).max(budget);
                assert!(history.excluded < excluded_max + longest);
            }
        }
    }
}

#[test]
fn a_lock_that_exhausts_the_budget_is_reported_with_the_waiting_time() {
    let mut backoffer = Backoffer::new(10, ONE);
    let wait = || back_off_for(&mut backoffer, TxnLockFast, locked(Duration::ZERO), None);
    let error = std::iter::repeat_with(wait).find_map(Result::err).unwrap();
    let waited = backoffer.waited();
    assert!(waited >= Duration::from_millis(10), "{waited:?}");
    assert_eq!(error, locked(waited));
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
fn a_request_that_the_deadline_cuts_short_keeps_a_better_cause() {
    let late = |address: &str, sent| {
        let address = address.into();
        TransportError::Deadline { address, sent }.at(Some(1))
    };
    let late_pd = TransportError::Deadline {
        address: "pd:1".into(),
        sent: true,
    };
    let refused = TransportError::Connect {
        address: "a:1".into(),
        message: "refused".into(),
    };
    let refused = refused.at(Some(1));
    let locked = locked(Duration::ZERO);
    let conflict = Error::Restart { message: "".into() };
    let no_replica = Error::NoReplica { region: 1 };
    let short = LONG_WAIT - Duration::from_millis(1);
    let table = [
        (&refused, late("a:1", false), LONG_WAIT, true),
        (&refused, late("a:1", true), short, false),
        (&refused, late("b:1", false), short, false),
        (&locked, late("a:1", true), short, true),
        (&locked, late("a:1", false), short, true),
        (&locked, late("a:1", true), LONG_WAIT, false),
        (&locked, late_pd.at(None), short, false),
        (&locked, refused.clone(), short, false),
        (&locked, no_replica.clone(), short, false),
        (&conflict, late("a:1", true), short, true),
        (&conflict, late("a:1", true), LONG_WAIT, false),
        (&no_replica, late("a:1", true), short, false),
    ];
    for (earlier, last, retried_for, is_kept) in table {
        let kept = keeps_earlier_cause(earlier, &last, retried_for, Duration::ZERO);
        assert_eq!(kept, is_kept, "{earlier}, {last}, {retried_for:?}");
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
fn the_delays_of_a_forked_backoffer_keep_growing() {
    let mut backoffer = Backoffer::new(0, ONE);
    let first = back_off(&mut backoffer, RegionMiss).unwrap();
    assert_eq!(back_off(&mut backoffer.split(), RegionMiss), Ok(2 * first));
}

#[test]
fn a_short_lock_wait_is_not_blamed_for_an_outage() {
    let mut backoffer = Backoffer::new(1_000, ONE);
    back_off_for(&mut backoffer, TxnLockFast, locked(Duration::ZERO), None).unwrap();
    let error =
        std::iter::repeat_with(|| back_off(&mut backoffer, RegionMiss)).find_map(Result::err);
    assert_eq!(error.map(dominant), Some(RegionMiss));
}

#[test]
fn a_cause_with_a_backoff_after_it_counts_as_one_failure() {
    let mut backoff = Backoffer::new(1_000, NonZeroU32::MIN);
    let lock = locked(Duration::ZERO);
    backoff.record_cause(lock.clone(), Instant::ZERO);
    assert_eq!(backoff.last_cause(), Some(&lock));
    backoff.remember(lock, Instant::ZERO);
    assert_eq!(backoff.failures(), 1);
}
