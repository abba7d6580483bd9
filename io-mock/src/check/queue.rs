//! Checks that queues keep their order.

use std::collections::VecDeque;

use tikv_core::{Timestamp, Value};

use super::ground_truth::GroundTruth;
use super::{CheckResult, Violation, show};

/// The effect of a transaction on queues if it is committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueTxn {
    /// Its start timestamp.
    pub start_ts: Timestamp,
    /// The items that it takes, with their queues, in order.
    pub taken: Vec<(usize, Value)>,
    /// The items that it puts, with their queues, in order.
    pub put: Vec<(usize, Value)>,
}

/// Checks that each item was taken once, in its order, and that `left` holds the others. The ground
/// truth shows which transactions were committed.
///
/// # Errors
///
/// The first violation.
pub fn in_order(txns: &[QueueTxn], left: &[Vec<Value>], truth: &GroundTruth) -> CheckResult {
    let committed = |txn: &&QueueTxn| {
        let commits = truth.commits(txn.start_ts);
        commits.first().map(|(_, commit_ts)| *commit_ts)
    };
    let mut done: Vec<(Timestamp, &QueueTxn)> = txns
        .iter()
        .filter_map(|txn| Some((committed(&txn)?, txn)))
        .collect();
    done.sort_by_key(|(commit_ts, txn)| (*commit_ts, txn.start_ts));
    let mut queues: Vec<VecDeque<&Value>> = vec![VecDeque::new(); left.len()];
    // Transactions with the same commit timestamp do not see each other.
    for at_once in done.chunk_by(|(one, _), (other, _)| one == other) {
        for (commit_ts, txn) in at_once {
            for (queue, value) in &txn.taken {
                let first = queues.get_mut(*queue).and_then(VecDeque::pop_front);
                if first != Some(value) {
                    return violation(format!(
                        "transaction {} took {} from queue {queue} at {commit_ts}, which began with {}",
                        txn.start_ts,
                        show(Some(value)),
                        show(first)
                    ));
                }
            }
        }
        for (_, txn) in at_once {
            for (queue, value) in &txn.put {
                if let Some(queue) = queues.get_mut(*queue) {
                    queue.push_back(value);
                }
            }
        }
    }
    for (number, (expected, left)) in queues.iter().zip(left).enumerate() {
        if !expected.iter().copied().eq(left) {
            return violation(format!(
                "queue {number} holds {left:?} in the end, not {expected:?}"
            ));
        }
    }
    Ok(())
}

fn violation(detail: String) -> CheckResult {
    Err(Violation::new("queues", detail))
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{put, truth};
    use super::*;

    fn txn(start: u64, taken: &[&str], put: &[&str]) -> QueueTxn {
        let values = |values: &[&str]| values.iter().map(|value| (0, (*value).into())).collect();
        QueueTxn {
            start_ts: start.into(),
            taken: values(taken),
            put: values(put),
        }
    }

    fn verdict(txns: &[QueueTxn], left: &[&str]) -> CheckResult {
        let world = truth([
            put("tail", 1, 2, "2"),
            put("head", 3, 5, "1"),
            put("tail", 4, 5, "3"),
            put("head", 6, 7, "2"),
        ]);
        let left = left.iter().map(|value| (*value).into()).collect();
        in_order(txns, &[left], &world)
    }

    #[test]
    fn items_are_taken_in_order() {
        let all = [
            txn(1, &[], &["a", "b"]),
            txn(4, &[], &["c"]),
            txn(3, &["a"], &[]),
            txn(6, &["b"], &[]),
            // It was not committed.
            txn(9, &["c"], &["d"]),
        ];
        assert_eq!(verdict(&all, &["c"]), Ok(()));
        assert!(verdict(&all, &[]).is_err());
        assert!(verdict(&all, &["c", "d"]).is_err());
        for wrong in ["a", "c", "e"] {
            let mut all = all.clone();
            all[3] = txn(6, &[wrong], &[]);
            assert!(verdict(&all, &["c"]).is_err(), "{wrong}");
        }
    }
}
