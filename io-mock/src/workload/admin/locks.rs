//! Inspects and resolves the locks of a transaction that the client runs itself, by `send`.

use std::time::Duration;

use bytes::Bytes;
use tikv_core::{
    Error, Key, Lock, Result, Timestamp, TransactionClient, TransactionOptions, TxnStatus,
};
use tikv_proto::kvrpcpb::{CommitRequest, Mutation, Op, PrewriteRequest};

use super::client::Admin;
use super::data::Table;
use crate::workload::calls::{call, set, start};

/// No lock expires during a run.
const TTL_MS: u64 = 7 * 24 * 3_600 * 1_000;
/// More messages in a row than a write that meets a lock needs.
const MESSAGES_MAX: u32 = 24;
const VALUE: Bytes = Bytes::from_static(b"done");

/// Locks of earlier tasks may be left in it.
fn table(admin: &Admin) -> Table {
    Table("job", admin.number)
}

/// Locks new keys, looks at the locks, and has them committed or rolled back.
pub(super) async fn inspect(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (locks, steps, range) = (
        client.locks(),
        admin.caller_of_steps(),
        table(admin).range(),
    );
    let round = format!("/{}", admin.round);
    let keys = table(admin).some_keys(&mut admin.rng).into_iter().take(4);
    let mut keys: Vec<Key> = keys
        .map(|key| [&*key, round.as_bytes()].concat().into())
        .collect();
    keys.sort();
    keys.dedup();
    let start_ts = prewrite(admin, &client, &keys).await?;

    if admin.rng.bool() {
        // It leaves open transactions alone.
        call!(steps, locks.resolve(range.clone())).await?;
    }
    if admin.is_tuned {
        // The scan below must still find the locks: they are not those of an async commit.
        let all = locks.resolve(range.clone());
        let none = set!(admin.sim, all.only_async_commits().roll_back_open());
        call!(steps, none.into_future()).await?;
        // Nor has their transaction begun before itself.
        let all = locks.resolve(range.clone());
        let older = set!(admin.sim, all.started_before(start_ts).roll_back_open());
        call!(steps, older.into_future()).await?;
        Box::pin(meet(admin, &client, &keys[0], start_ts)).await?;
    }
    let found = scan(admin, &client, start_ts).await?;
    let locked: Vec<Key> = found.iter().map(|lock| lock.key().clone()).collect();
    admin.expect("a scan of locks", &locked, &keys);
    let Some(last) = found.last() else {
        return Ok(());
    };
    admin.expect("the primary of a lock", last.primary(), &keys[0]);
    let status = call!(caller, locks.status(last)).await?;
    admin.expect("`status` of an open transaction", status, TxnStatus::Open);
    let status = call!(caller, locks.status_with_ttl(last)).await?;
    let ttl = Duration::from_millis(TTL_MS);
    admin.expect("`status_with_ttl`", status, (TxnStatus::Open, Some(ttl)));
    let now = call!(caller, client.current_timestamp()).await?;
    if admin.round.is_multiple_of(2) {
        let left = call!(caller, locks.resolve_for_write(now, found.clone())).await?;
        admin.require(left.is_some_and(|left| ttl / 2 < left), || {
            format!("`resolve_for_write` of an open transaction gave {left:?}")
        });
    } else {
        let live = call!(caller, locks.try_resolve(found.clone())).await?;
        admin.expect(
            "`try_resolve` of an open transaction",
            live,
            [start_ts].into(),
        );
    }
    let open = call!(caller, locks.resolve_for_read(now, found.clone())).await?;
    let is_handled = open.wait.is_some() || open.ignore.contains(&start_ts);
    admin.require(is_handled && open.access.is_empty(), || {
        format!("`resolve_for_read` of an open transaction gave {open:?}")
    });

    let expected = match admin.rng.bool() {
        true => {
            let commit_ts = commit_primary(admin, &client, start_ts, &keys[0]).await?;
            if admin.rng.bool() {
                let met = call!(caller, locks.resolve_for_read(commit_ts, [last.clone()])).await?;
                let met = (met.wait, met.access);
                admin.expect(
                    "`resolve_for_read` of a commit",
                    met,
                    (None, vec![start_ts]),
                );
            }
            call!(steps, locks.resolve(range)).await?;
            TxnStatus::Committed(commit_ts)
        }
        false => {
            call!(steps, locks.resolve(range).roll_back_open()).await?;
            TxnStatus::RolledBack
        }
    };
    let mut held = admin.sim.held_locks();
    held.retain(|(_, holder)| *holder == start_ts);
    admin.expect("the locks after `resolve`", held, Vec::new());
    for key in &keys {
        let value = (expected != TxnStatus::RolledBack).then_some(VALUE);
        admin.expect("a resolved key", admin.sim.cluster().get(key), value);
    }
    let status = call!(caller, locks.status(last)).await?;
    admin.expect("`status` of an ended transaction", status, expected);
    Ok(())
}

/// Has a transaction meet the live lock of `holder`, with an option that limits its wait.
async fn meet(
    admin: &mut Admin,
    client: &TransactionClient,
    key: &Key,
    holder: Timestamp,
) -> Result<()> {
    let (sim, caller, kind) = (admin.sim.clone(), admin.caller(), admin.rng.below(4));
    let options = TransactionOptions::optimistic();
    let limit = Duration::from_millis(admin.rng.log_uniform(1..=2_000));
    let (name, options, wait) = match kind {
        0 => {
            let options = set!(sim, options.commit_lock_timeout(limit));
            // An async commit may wait once more.
            ("commit_lock_timeout", options, limit * 2)
        }
        1 => {
            let options = set!(sim, options.fail_on_locks(true));
            ("fail_on_locks", options, Duration::ZERO)
        }
        2 => {
            let options = set!(sim, options.resolve_locks(false));
            ("resolve_locks", options, Duration::ZERO)
        }
        _ => {
            let wait = admin.config.txn.lock_timeout;
            ("txn.lock_timeout", TransactionOptions::pessimistic(), wait)
        }
    };
    let options = set!(sim, options.keep_driver(sim.is_fault_free()));
    if kind == 3 && sim.is_fault_free() {
        release(admin, client, key).await?;
    }
    let txn = call!(caller, client.begin_with(options)).await?;
    let (began, writer) = (sim.now(), caller.given(txn.mode()));
    let mut ended = call!(writer, txn.put(key, "blocked")).await;
    if ended.is_ok() {
        ended = admin.commit(txn).await.map(drop);
    }
    let is_right = match &ended {
        Err(Error::Locked(lock)) => kind != 2 && lock.held_by == holder,
        Err(Error::WriteConflict(_)) if kind == 2 => true,
        // The commit may go on, and change the key.
        Err(error) if admin.may_be_fault(error) => return ended,
        _ => false,
    };
    let took = sim.time_since_pause(began);
    let is_late = sim.is_fault_free() && took > wait + sim.message_time_max() * MESSAGES_MAX;
    admin.require(is_right && !is_late, || {
        format!("a write with `{name}` may wait for {wait:?}, and gave {ended:?} after {took:?}")
    });
    Ok(())
}

/// Gives up a lock by a call that fails at the `held` key, and another by a rollback.
async fn release(admin: &mut Admin, client: &TransactionClient, held: &Key) -> Result<()> {
    let (sim, caller) = (admin.sim.clone(), admin.caller());
    let txn = call!(caller, client.begin_pessimistic()).await?;
    let own_locks = || {
        let locks = sim.held_locks().into_iter();
        locks.filter(|lock| lock.1 == txn.start_timestamp()).count()
    };
    call!(caller, txn.lock_keys([held.next()])).await?;
    let both = [held.clone(), held.next().next()];
    let refused = call!(caller, txn.lock_keys(both).no_wait()).await;
    call!(caller, txn.wait_for_release(Duration::MAX)).await?;
    admin.expect(
        "the locks after `wait_for_release`",
        own_locks(),
        if refused.is_ok() { 3 } else { 1 },
    );
    call!(caller, txn.rollback_checked()).await?;
    admin.expect("the locks after `rollback_checked`", own_locks(), 0);
    Ok(())
}

/// Removes the locks that failed tasks have left.
pub(super) async fn remove_all(admin: &mut Admin) -> Result<()> {
    let (locks, caller) = (admin.transactions().await?.locks(), admin.caller_of_steps());
    // A prewrite that was given up may still be in flight.
    admin.sim.sleep(admin.sim.message_time_max() * 4).await;
    call!(caller, locks.resolve(table(admin).range()).roll_back_open()).await?;
    Ok(())
}

/// Locks the keys, the primary first. Returns the start timestamp.
async fn prewrite(
    admin: &mut Admin,
    client: &TransactionClient,
    keys: &[Key],
) -> Result<Timestamp> {
    let caller = admin.caller();
    let start_ts = call!(caller, client.current_timestamp()).await?;
    // Readers can only push a lock that has this field.
    let min_commit_ts = admin.rng.below(2) * start_ts.next().as_u64();
    for key in keys {
        let mutation = Mutation {
            op: Op::Put.into(),
            key: key.as_bytes().clone(),
            value: VALUE,
            ..Default::default()
        };
        let request = PrewriteRequest {
            mutations: vec![mutation],
            primary_lock: keys[0].as_bytes().clone(),
            start_version: start_ts.as_u64(),
            lock_ttl: TTL_MS,
            txn_size: 1,
            min_commit_ts,
            ..Default::default()
        };
        let reply = call!(caller, client.send(request).to_key(key)).await?;
        admin.expect("`Prewrite`", reply.message.errors, Vec::new());
    }
    Ok(start_ts)
}

async fn commit_primary(
    admin: &Admin,
    client: &TransactionClient,
    start_ts: Timestamp,
    primary: &Key,
) -> Result<Timestamp> {
    let caller = admin.caller();
    let commit_ts = call!(caller, client.current_timestamp()).await?;
    let request = CommitRequest {
        start_version: start_ts.as_u64(),
        commit_version: commit_ts.as_u64(),
        keys: vec![primary.as_bytes().clone()],
        ..Default::default()
    };
    let reply = call!(caller, client.send(request).to_key(primary)).await?;
    admin.expect("`Commit`", reply.message.error, None);
    Ok(commit_ts)
}

/// The locks of one transaction.
async fn scan(admin: &Admin, client: &TransactionClient, start_ts: Timestamp) -> Result<Vec<Lock>> {
    let (locks, caller) = (client.locks(), admin.caller_of_steps());
    let (mut scan, mut found) = (
        start!(admin.sim, locks.scan(table(admin).range())),
        Vec::new(),
    );
    if admin.is_tuned {
        scan = set!(admin.sim, scan.started_before(start_ts.next()));
        found = call!(caller, scan.into_vec()).await?;
    } else {
        while let Some(lock) = call!(caller, scan.try_next()).await? {
            found.push(lock);
        }
    }
    found.retain(|lock| lock.held_by() == start_ts);
    Ok(found)
}
