//! Checks raw reads and writes.
//!
//! TiKV promises less than a register: a write without a response is sent again, and a late request
//! may be applied after its call has returned. So reads are compared with the writes as they were
//! applied, not with the calls.

use std::collections::BTreeSet;

use tikv_core::driver::Instant;
use tikv_core::{Key, Value};

use super::ground_truth::{GroundTruth, RawWrite};
use super::linearizable::{self, Call, RegisterOp, SearchResult};
use super::{CheckResult, Violation};
use crate::history::{History, RawCall, RawOp};

/// The limit of a search for a valid order. A longer one passes.
const SEARCH_STEPS: usize = 20_000;

/// Checks that each read returned a value that was current while it ran.
///
/// # Errors
///
/// The first violation.
pub fn reads_are_current(history: &History, truth: &GroundTruth) -> CheckResult {
    for call in &history.raw {
        let RawOp::Read(value) = &call.what else {
            continue;
        };
        let Some(answered) = call.answered else {
            continue;
        };
        let writes = truth.raw_writes(&call.key);
        // The last write before the read, and all writes during it.
        let before = writes.partition_point(|write| write.at < call.invoked);
        let first = before.checked_sub(1).map(|last| &writes[last].value);
        let mut candidates = std::iter::once(first.unwrap_or(&None)).chain(
            writes[before..]
                .iter()
                .take_while(|write| write.at <= answered)
                .map(|write| &write.value),
        );
        if !candidates.any(|candidate| candidate == value) {
            return violation(
                "stale raw read",
                call,
                format!("read {value:?}, which was not current then: {writes:?}"),
            );
        }
    }
    Ok(())
}

/// Checks that each acknowledged write was applied while its call ran.
///
/// # Errors
///
/// The first violation.
pub fn no_lost_write(history: &History, truth: &GroundTruth) -> CheckResult {
    for call in &history.raw {
        let value = match &call.what {
            RawOp::Read(_) => continue,
            RawOp::Write(value) => value.clone(),
            RawOp::Swap { to, .. } => to.clone(),
        };
        let Some(answered) = call.answered else {
            continue;
        };
        let was_applied = truth
            .raw_writes(&call.key)
            .iter()
            .any(|write| (call.invoked..=answered).contains(&write.at) && write.value == value);
        if !was_applied {
            return violation("lost raw write", call, format!("of {value:?} was lost"));
        }
    }
    Ok(())
}

/// Checks that the calls on each key are linearizable. If a write was applied more than once, each
/// further time counts as a write of its own.
///
/// # Errors
///
/// The first violation.
pub fn linearizable(history: &History, truth: &GroundTruth) -> CheckResult {
    let keys: BTreeSet<&Key> = history.raw.iter().map(|call| &call.key).collect();
    for key in keys {
        let calls = calls_on(history, truth, key);
        if linearizable::search(&calls, SEARCH_STEPS) == SearchResult::NotLinearizable {
            let detail = format!("{} calls on {key:?} have no order", calls.len());
            return Err(Violation::new("not linearizable", detail));
        }
    }
    Ok(())
}

/// The calls on a key, and the writes that were applied more often than called.
fn calls_on(history: &History, truth: &GroundTruth, key: &Key) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut effects = truth.raw_writes(key).to_vec();
    for call in history.raw.iter().filter(|call| call.key == *key) {
        let (invoked, answered) = (call.invoked, call.answered);
        let what = match &call.what {
            RawOp::Read(value) => RegisterOp::Read(value.clone()),
            RawOp::Write(None) => continue,
            RawOp::Write(value) => {
                take_effect(&mut effects, value.as_ref());
                RegisterOp::Write(value.clone())
            }
            RawOp::Swap { from, to } => {
                take_effect(&mut effects, to.as_ref());
                RegisterOp::Swap {
                    from: from.clone(),
                    to: to.clone(),
                    swapped: true,
                }
            }
        };
        calls.push(Call {
            invoked,
            answered,
            what,
        });
    }
    calls.extend(effects.into_iter().map(|effect| Call {
        invoked: effect.at,
        answered: Some(effect.at),
        what: RegisterOp::Write(effect.value),
    }));
    calls
}

/// Removes the first application of a value, which belongs to the call. Deletions can't be told
/// apart, so all of them count as they were applied.
fn take_effect(effects: &mut Vec<RawWrite>, value: Option<&Value>) {
    let is_of_call = |it: &RawWrite| value.is_some() && it.value.as_ref() == value;
    if let Some(first) = effects.iter().position(is_of_call) {
        effects.remove(first);
    }
}

fn violation(rule: &'static str, call: &RawCall, what: String) -> CheckResult {
    let until = call.answered.unwrap_or(Instant::FAR_FUTURE).as_millis();
    let detail = format!(
        "client {} on {:?}, {}–{until} ms: {what}",
        call.client,
        call.key,
        call.invoked.as_millis()
    );
    Err(Violation::new(rule, detail))
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::RawWrite;
    use super::*;

    fn ms(millis: u64) -> Instant {
        Instant::from_millis(millis)
    }

    fn truth() -> GroundTruth {
        let mut truth = GroundTruth::default();
        for (at, value) in [(10, Some("1")), (20, Some("2")), (30, None)] {
            let write = RawWrite {
                at: ms(at),
                value: value.map(Into::into),
            };
            truth.insert_raw("k".into(), write);
        }
        truth
    }

    #[test]
    fn a_read_must_be_current() {
        for (from, to, value, holds) in [
            (5, 8, None, true),
            (5, 12, Some("1"), true),
            (5, 12, None, true),
            (12, 18, Some("1"), true),
            (12, 18, None, false),
            (21, 25, Some("1"), false),
            (15, 40, Some("1"), true),
            (31, 40, None, true),
            (31, 40, Some("2"), false),
        ] {
            let mut history = History::default();
            history.raw_read(1, ms(from), ms(to), "k".into(), value.map(Into::into));
            let verdict = reads_are_current(&history, &truth());
            assert_eq!(
                verdict.is_ok(),
                holds,
                "{from}..{to} {value:?}: {verdict:?}"
            );
        }
    }

    #[test]
    fn an_acknowledged_write_must_take_effect_during_its_call() {
        for (from, to, value, holds) in [
            (5, 12, Some("1"), true),
            (5, 8, Some("1"), false),
            (5, 12, Some("7"), false),
            (25, 40, None, true),
        ] {
            let mut history = History::default();
            let id = history.raw_write(1, ms(from), "k".into(), value.map(Into::into));
            assert_eq!(
                no_lost_write(&history, &truth()),
                Ok(()),
                "not acknowledged yet"
            );
            history.raw_write_ok(id, ms(to));
            assert_eq!(no_lost_write(&history, &truth()).is_ok(), holds);
        }
    }
}
