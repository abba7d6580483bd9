//! A pessimistic transaction continues after a lock conflict only if its plain reads are unchanged.

use tikv_client::transaction::Mutation;
use tikv_client::{Error, Result, Transaction, TransactionClient, TransactionOptions as Options};
use tikv_mock::{Cluster, Failure};
use tikv_tests::kit::{Requests, fail, fail_once};
use tokio::time::{Instant, sleep};

use super::{SECOND, begin, key, key_error, lock_error, start};

pub(super) const LOCK_CALLS: [&str; 8] = [
    "put",
    "insert",
    "delete",
    "batch_mutate",
    "lock_keys",
    "lock_keys in two regions",
    "get_for_update",
    "batch_get_for_update",
];

/// Makes a call that locks the key `guard`.
pub(super) async fn lock_guard(txn: &mut Transaction, call: &str) -> Result<()> {
    let guard = key("guard");
    match call {
        "put" => txn.put(guard, "2").await,
        "insert" => txn.insert(guard, "2").await,
        "delete" => txn.delete(guard).await,
        "batch_mutate" => {
            let deletions = [guard, key("x")].map(Mutation::Delete);
            txn.batch_mutate(deletions).await
        }
        "lock_keys" => txn.lock_keys([guard]).await,
        "lock_keys in two regions" => txn.lock_keys([key("0"), guard]).await,
        "get_for_update" => txn.get_for_update(guard).await.map(drop),
        _ => txn.batch_get_for_update([guard]).await.map(drop),
    }
}

/// Reads `b`, or at most two rows of the keys before `d`.
async fn read(txn: &mut Transaction, call: &str) -> Result<()> {
    let range = key("a")..key("d");
    match call {
        "get" => txn.get(key("b")).await.map(drop),
        "key_exists" => txn.key_exists(key("b")).await.map(drop),
        "batch_get" => txn.batch_get([key("b"), key("b2")]).await.map(drop),
        "scan" => txn.scan(range, 2).await.map(drop),
        "scan_keys" => txn.scan_keys(range, 2).await.map(drop),
        "scan_reverse" => txn.scan_reverse(range, 2).await.map(drop),
        "scan_keys_reverse" => txn.scan_keys_reverse(range, 2).await.map(drop),
        "empty scan" => txn.scan(key("b2")..key("c"), 2).await.map(drop),
        _ => txn.scan(range, 0).await.map(drop),
    }
}

pub(super) async fn pessimistic(client: &TransactionClient) -> Transaction {
    begin(client, Options::new_pessimistic()).await
}

/// Runs `call` while another transaction locks `guard`, and then commits `change`. That is
/// `key=value`, or a key to delete.
pub(super) async fn behind_writer<T>(
    client: &TransactionClient,
    change: &str,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut holder = pessimistic(client).await;
    holder.lock_keys([key("guard")]).await.unwrap();
    match change.split_once('=') {
        Some((name, value)) => holder.put(key(name), value).await.unwrap(),
        None => holder.delete(key(change)).await.unwrap(),
    }
    let commit = async {
        sleep(SECOND / 2).await;
        holder.commit().await.unwrap();
    };
    tokio::join!(call, commit).0
}

#[track_caller]
pub(super) fn assert_conflict(error: Error) {
    assert!(key_error(lock_error(error)).conflict.is_some());
}

async fn assert_no_locks(tikv: &Cluster) {
    sleep(SECOND).await;
    tikv.assert_no_locks();
}

#[tokio::test(start_paused = true)]
async fn each_lock_call_that_waited_fails_if_an_earlier_read_has_changed() -> Result<()> {
    for call in LOCK_CALLS {
        let (tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        read(&mut txn, "get").await?;
        let locked = behind_writer(&client, "b=2", lock_guard(&mut txn, call)).await;
        assert_conflict(locked.expect_err(call));
        assert_no_locks(&tikv).await;
        assert_eq!(txn.native().key_count(), 0, "{call}");
        // As with `tikv-client`, a program that knows of the conflict may continue.
        lock_guard(&mut txn, call).await?;
        txn.commit().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_a_change_of_the_result_of_a_read_is_a_conflict() -> Result<()> {
    for (call, seen, unseen) in [
        ("get", "b b=2", "a=2 b=1"),
        ("key_exists", "b", "b=2"),
        ("batch_get", "b=2 b2=1", "c"),
        ("scan", "a a2=1 b=2", "b2=1 c"),
        ("scan_keys", "b a2=1", "b=2 c"),
        ("scan_reverse", "b=2 c2=1", "a2=1 d=1"),
        ("scan_keys_reverse", "b b2=1", "a c=2"),
        ("empty scan", "b3=", "b c"),
        ("scan with limit 0", "", "a"),
    ] {
        let seen = seen.split_whitespace().map(|change| (change, true));
        let unseen = unseen.split_whitespace().map(|change| (change, false));
        for (change, is_conflict) in seen.chain(unseen) {
            let (_tikv, client) = start().await;
            let mut txn = pessimistic(&client).await;
            read(&mut txn, call).await?;
            let result = behind_writer(&client, change, lock_guard(&mut txn, "put")).await;
            assert_eq!(result.is_err(), is_conflict, "{call} {change} {result:?}");
            result.err().into_iter().for_each(assert_conflict);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn locking_reads_and_reads_of_own_writes_wait_and_succeed() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    let value = behind_writer(&client, "b=2", txn.get_for_update(key("b"))).await?;
    assert_eq!(value.unwrap(), b"2");
    txn.put(key("b"), "3").await?;
    for call in ["get", "batch_get", "scan", "scan_reverse"] {
        read(&mut txn, call).await?;
    }
    txn.commit().await?;
    assert_eq!(tikv.get("b").unwrap(), "3");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_before_the_lock_call_is_no_conflict() -> Result<()> {
    for call in LOCK_CALLS {
        let (tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        read(&mut txn, "get").await?;
        behind_writer(&client, "b=2", async { Ok(()) }).await?;
        assert_no_locks(&tikv).await;
        lock_guard(&mut txn, call).await?;
        txn.commit().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_overtakes_the_lock_request_is_a_conflict() -> Result<()> {
    for call in LOCK_CALLS {
        let (tikv, client) = start().await;
        let mut txn = pessimistic(&client).await;
        read(&mut txn, "get").await?;
        let slow_call = async {
            fail_once(&tikv, "PessimisticLock", Failure::Delay(SECOND));
            lock_guard(&mut txn, call).await
        };
        let locked = behind_writer(&client, "b=2", slow_call).await;
        assert_conflict(locked.expect_err(call));
        assert_no_locks(&tikv).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_holder_that_has_its_commit_timestamp_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("guard")).await?;
    fail_once(&tikv, "Commit", Failure::Delay(SECOND));
    let late_call = async {
        sleep(SECOND).await;
        txn.put(key("guard"), "3").await
    };
    let written = behind_writer(&client, "guard=2", late_call).await;
    assert_conflict(written.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_an_abandoned_lock_is_no_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    read(&mut txn, "get").await?;
    tikv.put("b", "2");
    tikv.leave_lock("b", 3 * SECOND);
    txn.put(key("b"), "3").await?;
    txn.commit().await.map(drop)
}

/// A program retries after a conflict, but not after a duplicate key.
#[tokio::test(start_paused = true)]
async fn an_insertion_that_waited_reports_the_change_of_its_read() -> Result<()> {
    let (_tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    txn.get(key("guard")).await?;
    let inserted = behind_writer(&client, "guard=1", lock_guard(&mut txn, "insert")).await;
    assert_conflict(inserted.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn reads_that_cannot_be_checked_are_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    read(&mut txn, "scan").await?;
    fail(&tikv, "Scan", Failure::NotLeader);
    let began = Instant::now();
    let locked = behind_writer(&client, "x=1", lock_guard(&mut txn, "put")).await;
    assert_conflict(locked.unwrap_err());
    assert!(began.elapsed() < 3 * SECOND);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_of_many_waits_checks_the_reads_once() -> Result<()> {
    let (tikv, client) = start().await;
    let mut txn = pessimistic(&client).await;
    read(&mut txn, "empty scan").await?;
    let requests = Requests::record(&tikv);
    for number in 0..40 {
        let name = format!("x{number}");
        behind_writer(&client, &name, txn.put(key(&name), "1")).await?;
    }
    assert_eq!(requests.count("Scan"), 2 * 40);
    let locked = behind_writer(&client, "b2=1", lock_guard(&mut txn, "put")).await;
    assert_conflict(locked.unwrap_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn overlapping_scans_check_exactly_the_union_of_their_ranges() -> Result<()> {
    let ranges = ["m..o", "n..p", "o..q", "l..r", "p..q", "q.."];
    let (_tikv, client) = start().await;
    for (number, [first, second]) in ranges
        .map(|a| ranges.map(|b| [a, b]))
        .concat()
        .iter()
        .enumerate()
    {
        for changed in ["l", "m", "n", "o", "p", "q", "r"] {
            let mut txn = pessimistic(&client).await;
            let mut is_read = false;
            for (start, end) in [first, second].map(|it| it.split_once("..").unwrap()) {
                drop(txn.scan(key(start)..key(end), 100).await?);
                is_read |= start <= changed && (changed < end || end.is_empty());
            }
            let change = format!("{changed}={number}");
            let locked = behind_writer(&client, &change, lock_guard(&mut txn, "put")).await;
            assert_eq!(locked.is_err(), is_read, "{first} {second} {changed}");
            txn.rollback().await?;
        }
    }
    Ok(())
}

/// Only the commits of other clients can be bypassed.
#[tokio::test(start_paused = true)]
async fn a_commit_that_a_read_has_bypassed_is_a_conflict() -> Result<()> {
    let (tikv, client) = start().await;
    let two_phases = tikv::TransactionOptions::optimistic().async_commit(false);
    let holder = client.native().begin_with(two_phases.one_pc(false)).await?;
    holder.put("b", "2").await?;
    fail_once(&tikv, "Commit", Failure::Delay(SECOND));
    let late_reader = async {
        sleep(SECOND / 2).await;
        let mut txn = pessimistic(&client).await;
        assert_eq!(txn.get(key("b")).await.unwrap().unwrap(), b"1");
        txn
    };
    let (committed, mut txn) = tokio::join!(holder.commit(), late_reader);
    committed?;
    assert_no_locks(&tikv).await;
    assert_conflict(txn.put(key("b"), "2").await.unwrap_err());
    Ok(())
}
