//! Concurrent programs: compares what each client confirms with what it has stored.
//!
//! Two transactions each take the last item if they read that it is still there. The second
//! requests its lock while the first holds it. No row of the layer's README applies here: the
//! clients may fail at different calls, but never confirm a write that is lost.

use crate::run::{Check, check_all, on_both};

const READS: [&str; 7] = [
    "get item",
    "key_exists item",
    "batch_get a,item",
    "scan i..j 9",
    "scan_keys i..j 1",
    "scan_reverse i..j 1",
    "scan_keys_reverse i..j 9",
];

/// Calls on the item, and on a key that only guards it.
const LOCK_CALLS: [&str; 7] = [
    "delete item",
    "put guard 1",
    "insert guard 1",
    "batch_mutate a=1,guard=1",
    "lock_keys guard",
    "get_for_update guard",
    "batch_get_for_update guard,item",
];

fn script(read: &str, lock: &str, reads_first: bool) -> String {
    let read = format!("second {read}");
    let lock = format!(
        "start second {lock}
        await PessimisticLock
        sleep 50ms
        first commit
        finish"
    );
    let [earlier, later] = if reads_first {
        [read, lock]
    } else {
        [lock, read]
    };
    // A script does not branch. So if it reads after the wait, it takes its start timestamp, and
    // the lock call fails on both clients.
    let unnamed = if reads_first { " unnamed" } else { "" };
    format!(
        "cluster split=h
        write item 1
        connect
        begin first pessimistic abort_on_error
        begin second pessimistic abort_on_error{unnamed}
        first lock_keys guard
        first batch_mutate item=-,owner=first
        {earlier}
        {later}
        second batch_mutate item=-,owner=second
        second commit
        data owner"
    )
}

fn check(script: &str) -> Check {
    let steps: Vec<_> = script.lines().map(str::trim).collect();
    let outcomes = on_both(&steps);
    let original = Vec::from_iter(outcomes.iter().map(|it| &*it.original));
    let layer = Vec::from_iter(outcomes.iter().map(|it| &*it.layer));
    for outcomes in [&original, &layer] {
        let confirmed = outcomes.iter().filter(|it| **it == "committed").count();
        let conflict = "PessimisticLockError(MultipleKeyErrors(KeyError(conflict retryable)))";
        let is_reported = outcomes
            .iter()
            .any(|it| it.contains("conflict") && conflict.contains(it));
        if confirmed != 1 || outcomes.last() != Some(&"[owner=first]") || !is_reported {
            return Err(format!("\n{script}\n0.4: {original:?}\nlayer: {layer:?}\n"));
        }
    }
    Ok(())
}

#[test]
fn both_clients_confirm_only_the_write_that_they_store() {
    let mut scripts = Vec::new();
    for read in READS {
        for lock in LOCK_CALLS {
            scripts.push(script(read, lock, true));
            // After that call, a read would return the transaction's own deletion.
            if lock != "delete item" {
                scripts.push(script(read, lock, false));
            }
        }
    }
    check_all(&scripts, 6, |script| check(script));
}
