//! One suite for every driver: the whole public API, once, against a cluster that is empty.
//!
//! Each check leaves its own keys behind, under a prefix of its own. A check panics where the
//! driver, or the protocol under it, breaks its contract.

mod transport;

use std::time::Duration;

use tikv_core::{
    CommitMode, Error, KeyRange, KvPair, RawClient, Result, Timestamp, TransactionClient,
    TransactionOptions, Ttl,
};

pub use self::transport::{cancellation, streams, wake_ups};

/// The result of a call; `None` if a store of the 8.5 line lacks its feature. Later stores have every feature, so
/// their refusal is an error.
pub fn if_supported<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Unsupported(lack))
            if lack
                .version
                .as_ref()
                .is_some_and(|it| it.starts_with("8.5.")) =>
        {
            println!("skipped: {lack}");
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Transactions, snapshots and scans.
pub async fn transactions(client: &TransactionClient) -> Result<()> {
    client.ready(Duration::from_secs(10)).await?;
    reads_and_writes(client).await?;
    empty_values(client).await?;
    conflicts(client).await?;
    inserts(client).await?;
    scans(client).await?;
    savepoints(client).await?;
    large(client).await?;
    closures(client).await?;
    commit_modes(client).await?;
    pessimistic_locks(client).await?;
    shared_and_fair_locks(client).await?;
    pipelined(client).await?;
    deadlines(client).await
}

/// Raw key-value.
pub async fn raw(client: &RawClient) -> Result<()> {
    client.ready(Duration::from_secs(10)).await?;
    assert_eq!(client.get("raw/a").await?, None);
    client.put("raw/a", "1").await?;
    client.put("raw/empty", "").await?;
    assert_eq!(client.get("raw/a").await?.as_deref(), Some(&b"1"[..]));
    assert_eq!(client.get("raw/empty").await?.as_deref(), Some(&b""[..]));

    let pairs: Vec<_> = (0..600)
        .map(|n| (format!("raw/many/{n:03}"), n.to_string()))
        .collect();
    client.batch_put(pairs.clone()).await?;
    let asked = ["raw/many/599", "raw/none", "raw/many/000", "raw/many/599"];
    let found = client.batch_get(asked).await?;
    let found: Vec<_> = found.iter().map(Option::as_deref).collect();
    assert_eq!(found, [Some(&b"599"[..]), None, Some(b"0"), Some(b"599")]);

    let rows = client
        .scan(KeyRange::prefix("raw/many/"))
        .into_vec()
        .await?;
    assert_eq!(rows.len(), 600);
    assert!(rows.windows(2).all(|pair| pair[0].key() < pair[1].key()));
    let last = client
        .scan(KeyRange::prefix("raw/many/"))
        .reverse()
        .limit(2)
        .into_vec()
        .await?;
    let keys: Vec<_> = last.iter().map(|row| row.key().to_string()).collect();
    assert_eq!(keys, ["raw/many/599", "raw/many/598"]);
    let rows = client
        .scan("raw/many/010"..="raw/many/012")
        .keys_only()
        .into_vec()
        .await?;
    let keys = ["raw/many/010", "raw/many/011", "raw/many/012"];
    assert_eq!(rows, keys.map(|key| KvPair::new(key, "")));

    client.delete("raw/a").await?;
    client
        .batch_delete(["raw/many/000", "raw/many/001"])
        .await?;
    client.delete_range("raw/many/100".."raw/many/~").await?;
    assert_eq!(client.get("raw/a").await?, None);
    assert_eq!(
        client
            .scan(KeyRange::prefix("raw/many/"))
            .into_vec()
            .await?
            .len(),
        98
    );
    empty_raw_values(client).await?;
    swaps(client).await?;
    checksums(client).await?;
    times_to_live(client).await
}

/// An empty value is not the absence of one, however it is written and read.
async fn empty_raw_values(client: &RawClient) -> Result<()> {
    let atomic = client.with_atomic();
    let key = "raw/none/a";
    for way in 0..3 {
        client.delete(key).await?;
        let expected = [None, None];
        assert_eq!(client.batch_get([key, "raw/none/b"]).await?, expected);
        let range = || KeyRange::prefix("raw/none/");
        assert_eq!(client.scan(range()).into_vec().await?, []);
        match way {
            0 => client.put(key, "").await?,
            1 => client.batch_put([(key, "")]).await?,
            _ => {
                let swap = atomic.compare_and_swap(key, None, "").await?;
                assert_eq!((swap.swapped, swap.previous), (true, None));
            }
        }
        assert_eq!(client.get(key).await?.as_deref(), Some(&b""[..]));
        let found = client.batch_get([key, "raw/none/b"]).await?;
        assert_eq!(found, [Some("".into()), None]);
        let row = [KvPair::new(key, "")];
        assert_eq!(client.scan(range()).into_vec().await?, row);
        assert_eq!(client.scan(range()).reverse().into_vec().await?, row);
    }
    let swap = atomic.compare_and_swap(key, Some(""), "val").await?;
    assert_eq!((swap.swapped, swap.previous), (true, Some("".into())));
    Ok(())
}

async fn swaps(client: &RawClient) -> Result<()> {
    let (atomic, key) = (client.with_atomic(), "raw/swap");
    atomic.delete(key).await?;
    for (from, to, swapped, held) in [
        (None, "hello world", true, None),
        (Some("hello"), "world", false, Some("hello world")),
        (Some("hello world"), "world", true, Some("hello world")),
        (None, "again", false, Some("world")),
    ] {
        let swap = atomic.compare_and_swap(key, from, to).await?;
        let held = held.map(Into::into);
        assert_eq!((swap.swapped, swap.previous), (swapped, held), "{from:?}");
    }
    assert_eq!(client.get(key).await?.as_deref(), Some(&b"world"[..]));
    let Some(swap) = if_supported(atomic.compare_and_delete(key, "hello").await)? else {
        // An older store would take the request for a swap.
        assert_eq!(client.get(key).await?.as_deref(), Some(&b"world"[..]));
        return Ok(());
    };
    assert!(!swap.swapped);
    let swap = atomic.compare_and_delete(key, "world").await?;
    assert_eq!((swap.swapped, swap.previous), (true, Some("world".into())));
    assert_eq!(client.get(key).await?, None);
    Ok(())
}

async fn checksums(client: &RawClient) -> Result<()> {
    client
        .batch_put([("raw/sum/a", "1"), ("raw/sum/b", "23")])
        .await?;
    let [a, b, both] = [
        client.checksum(KeyRange::prefix("raw/sum/a")).await?,
        client.checksum(KeyRange::prefix("raw/sum/b")).await?,
        client.checksum(KeyRange::prefix("raw/sum/")).await?,
    ];
    // In a keyspace, each key has four bytes more.
    assert!(both.keys == 2 && [21, 29].contains(&both.bytes), "{both:?}");
    let mut sum = a;
    sum += b;
    assert_eq!(sum, both);
    assert_ne!(a.crc64_xor, b.crc64_xor);
    Ok(())
}

async fn times_to_live(client: &RawClient) -> Result<()> {
    let hour = Duration::from_secs(3_600);
    match client.put_with_ttl("raw/ttl", "1", hour).await {
        Ok(()) => {
            let ttl = client.ttl("raw/ttl").await?;
            assert!(
                matches!(ttl, Some(Ttl::In(left)) if left <= hour),
                "{ttl:?}"
            );
        }
        // TiKV keeps none. Asked for one all the same, it would panic.
        Err(error) if is_ttl_off(&error) => {
            let refusal = client.ttl("raw/ttl").await;
            assert!(refusal.as_ref().is_err_and(is_ttl_off), "{refusal:?}");
            assert_eq!(client.get("raw/ttl").await?, None);
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Whether TiKV has refused a call because it keeps no TTLs.
pub fn is_ttl_off(error: &Error) -> bool {
    matches!(error, Error::Aborted { .. }) && error.to_string().contains("ttl is not enabled")
}

async fn reads_and_writes(client: &TransactionClient) -> Result<()> {
    let before = client.snapshot().await?;
    let txn = client.begin().await?;
    assert_eq!(txn.get("rw/a").await?, None);
    txn.put("rw/a", "1").await?;
    txn.put("rw/b", "2").await?;
    txn.put("rw/gone", "3").await?;
    txn.delete("rw/gone").await?;
    assert_eq!(
        txn.get("rw/a").await?.as_deref(),
        Some(&b"1"[..]),
        "its own write"
    );
    assert_eq!(txn.get("rw/gone").await?, None, "its own deletion");
    let start_ts = txn.start_timestamp();
    let committed = txn.commit().await?;
    let commit_ts = committed.commit_ts.expect("there was something to write");
    assert!(commit_ts > start_ts);

    assert_eq!(before.get("rw/a").await?, None, "a snapshot does not move");
    let after = client.snapshot().await?;
    // If stores have chosen the commit timestamp, PD may return the same one next.
    let least = match committed.mode {
        CommitMode::TwoPhase => commit_ts.next(),
        _ => commit_ts,
    };
    assert!(after.timestamp() >= least);
    assert!(after.key_exists("rw/a").await?);
    let found = after.batch_get(["rw/b", "rw/none", "rw/a", "rw/b"]).await?;
    let found: Vec<_> = found.iter().map(Option::as_deref).collect();
    assert_eq!(found, [Some(&b"2"[..]), None, Some(b"1"), Some(b"2")]);
    let just_then = client.snapshot_at(commit_ts);
    assert_eq!(just_then.get("rw/b").await?.as_deref(), Some(&b"2"[..]));
    let newest = client.snapshot_at(Timestamp::MAX);
    assert_eq!(newest.get("rw/b").await?.as_deref(), Some(&b"2"[..]));

    let txn = client.begin().await?;
    txn.put("rw/b", "22").await?;
    let found = txn.batch_get(["rw/a", "rw/b"]).await?;
    let found: Vec<_> = found.iter().map(Option::as_deref).collect();
    assert_eq!(found, [Some(&b"1"[..]), Some(b"22")]);
    txn.rollback().await?;
    assert_eq!(
        client.snapshot().await?.get("rw/b").await?.as_deref(),
        Some(&b"2"[..])
    );

    let nothing = client.begin().await?.commit().await?;
    assert_eq!(nothing.commit_ts, None);
    let past = client
        .begin_with(TransactionOptions::optimistic().start_ts(start_ts))
        .await?;
    assert_eq!(past.get("rw/a").await?, None);
    let huge = past.put("rw/huge", vec![0; 7 << 20]).await;
    assert!(matches!(huge, Err(Error::EntryTooLarge { .. })), "{huge:?}");
    let key = past.put(vec![b'k'; 70_000], "v").await;
    assert!(matches!(key, Err(Error::KeyTooLarge { .. })), "{key:?}");
    Ok(())
}

/// TiKV tells an empty value from a missing key in every response.
async fn empty_values(client: &TransactionClient) -> Result<()> {
    let (key, missing, empty) = ("rw/empty/1", "rw/empty/2", Some(bytes::Bytes::new()));
    let both = [empty.clone(), None];
    client.transact(async |txn| txn.put(key, "").await).await?;
    assert_eq!(client.snapshot().await?.get(key).await?, empty);
    let snapshot = client.snapshot().await?;
    assert_eq!(snapshot.batch_get([key, missing]).await?, both);
    assert_eq!(
        snapshot.scan(KeyRange::prefix("rw/empty/")).count().await?,
        1
    );

    let txn = client.begin_pessimistic().await?;
    assert_eq!(txn.batch_get_for_update([key, missing]).await?, both);
    txn.rollback().await?;
    let txn = client.begin_pessimistic().await?;
    let inserted = txn.insert(key, "").await;
    assert!(
        matches!(inserted, Err(Error::KeyExists { .. })),
        "{inserted:?}"
    );
    assert_eq!(txn.get_for_update(key).await?, empty);
    txn.delete(key).await?;
    txn.commit().await?;
    assert_eq!(client.snapshot().await?.get(key).await?, None);
    Ok(())
}

async fn conflicts(client: &TransactionClient) -> Result<()> {
    let (first, second) = (client.begin().await?, client.begin().await?);
    first.put("conflict/a", "first").await?;
    second.put("conflict/a", "second").await?;
    first.commit().await?;
    let error = second.commit().await.expect_err("the first was faster");
    assert!(
        error.is_conflict() && error.is_retryable() && !error.is_undetermined(),
        "{error}"
    );
    assert!(matches!(error, Error::WriteConflict(_)), "{error}");
    let value = client.snapshot().await?.get("conflict/a").await?;
    assert_eq!(value.as_deref(), Some(&b"first"[..]));

    // A key that is only read does not conflict, unless it is read for update.
    let reader = client.begin().await?;
    reader.get("conflict/a").await?;
    reader.put("conflict/b", "b").await?;
    let locker = client.begin().await?;
    locker.get_for_update("conflict/a").await?;
    locker.put("conflict/c", "c").await?;
    put(client, "conflict/a", "third").await?;
    reader.commit().await?;
    let error = locker
        .commit()
        .await
        .expect_err("what it decided by has changed");
    assert!(error.is_conflict(), "{error}");
    Ok(())
}

async fn inserts(client: &TransactionClient) -> Result<()> {
    let txn = client.begin().await?;
    txn.insert("insert/a", "1").await?;
    let twice = txn.insert("insert/a", "2").await;
    assert!(matches!(twice, Err(Error::KeyExists { .. })), "{twice:?}");
    txn.commit().await?;
    let txn = client.begin().await?;
    txn.insert("insert/a", "2").await?;
    let error = txn.commit().await.expect_err("it is there");
    assert_eq!(
        error,
        Error::KeyExists {
            key: "insert/a".into()
        }
    );
    let txn = client.begin().await?;
    txn.delete("insert/a").await?;
    txn.insert("insert/a", "3").await?;
    txn.commit().await?;
    let value = client.snapshot().await?.get("insert/a").await?;
    assert_eq!(value.as_deref(), Some(&b"3"[..]));
    Ok(())
}

async fn scans(client: &TransactionClient) -> Result<()> {
    let txn = client.begin().await?;
    for n in 0..100 {
        txn.put(format!("scan/{n:02}"), n.to_string()).await?;
    }
    txn.commit().await?;
    let range = || KeyRange::prefix("scan/");
    let keys = |rows: &[KvPair]| {
        rows.iter()
            .map(|row| row.key().to_string())
            .collect::<Vec<_>>()
    };

    let snapshot = client.snapshot().await?;
    let rows = snapshot.scan(range()).page_size(7).into_vec().await?;
    let expected: Vec<_> = (0..100).map(|n| format!("scan/{n:02}")).collect();
    assert_eq!(keys(&rows), expected);
    assert_eq!(rows[42].value(), "42");
    let mut rows = snapshot
        .scan(range())
        .reverse()
        .page_size(9)
        .into_vec()
        .await?;
    rows.reverse();
    assert_eq!(keys(&rows), expected);
    let rows = snapshot
        .scan("scan/10".."scan/20")
        .keys_only()
        .limit(3)
        .into_vec()
        .await?;
    assert_eq!(keys(&rows), ["scan/10", "scan/11", "scan/12"]);
    assert!(rows.iter().all(|row| row.value().is_empty()));
    assert_eq!(snapshot.scan("b".."a").into_vec().await?, []);

    // A transaction sees its own writes between the others.
    let txn = client.begin().await?;
    txn.delete("scan/11").await?;
    txn.put("scan/115", "new").await?;
    txn.put("scan/12", "changed").await?;
    let seen = ["scan/10", "scan/115", "scan/12", "scan/13"];
    let rows = txn
        .scan("scan/10".."scan/14")
        .page_size(1)
        .into_vec()
        .await?;
    assert_eq!(keys(&rows), seen);
    assert_eq!(rows[2].value(), "changed");
    let mut rows = txn
        .scan("scan/10".."scan/14")
        .reverse()
        .page_size(2)
        .into_vec()
        .await?;
    rows.reverse();
    assert_eq!(keys(&rows), seen);
    txn.rollback().await
}

async fn savepoints(client: &TransactionClient) -> Result<()> {
    let txn = client.begin().await?;
    txn.put("save/a", "1").await?;
    let outer = txn.savepoint();
    txn.put("save/a", "2").await?;
    txn.put("save/b", "2").await?;
    let inner = txn.savepoint();
    txn.delete("save/a").await?;
    txn.rollback_to(inner)?;
    assert_eq!(txn.get("save/a").await?.as_deref(), Some(&b"2"[..]));
    txn.rollback_to(outer)?;
    assert_eq!(txn.get("save/a").await?.as_deref(), Some(&b"1"[..]));
    assert_eq!(txn.get("save/b").await?, None);
    txn.commit().await?;
    assert!(!client.snapshot().await?.key_exists("save/b").await?);
    Ok(())
}

/// Many keys in many regions and batches, of which all or none are there.
async fn large(client: &TransactionClient) -> Result<()> {
    let txn = client.begin().await?;
    for n in 0..500 {
        txn.put(
            format!("{}/large/{n}", (b'a' + (n % 26) as u8) as char),
            vec![b'v'; 200],
        )
        .await?;
    }
    txn.commit().await?;
    let snapshot = client.snapshot().await?;
    let keys = (0..500).map(|n| format!("{}/large/{n}", (b'a' + (n % 26) as u8) as char));
    let found = snapshot.batch_get(keys).await?;
    assert!(
        found
            .iter()
            .all(|value| value.as_ref().is_some_and(|value| value.len() == 200))
    );
    assert!(client.regions().warm_up(..).await? >= 1);
    Ok(())
}

async fn closures(client: &TransactionClient) -> Result<()> {
    put(client, "count", "0").await?;
    // The closure is repeated when another transaction gets in between.
    let mut tries = 0;
    let total: u64 = client
        .transact(|txn| {
            tries += 1;
            let first = tries == 1;
            async move {
                let count = number(txn.get_for_update("count").await?);
                if first {
                    put(client, "count", "41").await?;
                }
                txn.put("count", (count + 1).to_string()).await?;
                Ok::<_, Error>(count + 1)
            }
        })
        .await?;
    assert_eq!((total, tries), (42, 2));
    // What the closure fails with itself ends it.
    let failed: Result<(), Error> = client
        .transact(async |txn| {
            txn.put("count", "nothing").await?;
            Err(Error::TransactionEnded)
        })
        .await;
    assert_eq!(failed, Err(Error::TransactionEnded));
    assert_eq!(number(client.snapshot().await?.get("count").await?), 42);
    Ok(())
}

async fn deadlines(client: &TransactionClient) -> Result<()> {
    // Nothing is so fast; and a deadline that has passed is no reason to hang.
    let hurried = client.with_timeout(Duration::ZERO);
    let error = hurried.begin().await.expect_err("no time at all");
    let kinds = [
        tikv_core::ErrorKind::DeadlineExceeded,
        tikv_core::ErrorKind::Unavailable,
    ];
    assert!(kinds.contains(&error.kind()), "{error}");
    client.snapshot().await?.get("still usable").await?;
    Ok(())
}

async fn put(client: &TransactionClient, key: &'static str, value: &'static str) -> Result<()> {
    let txn = client.begin().await?;
    txn.put(key, value).await?;
    txn.commit().await?;
    Ok(())
}

fn number(value: Option<impl AsRef<[u8]>>) -> u64 {
    let text = value.map(|value| String::from_utf8_lossy(value.as_ref()).into_owned());
    text.and_then(|text| text.parse().ok()).expect("a number")
}

/// Reads the newest value of a key.
async fn newest(client: &TransactionClient, key: &str) -> Result<Option<bytes::Bytes>> {
    client.snapshot().await?.get(key).await
}

/// Optimistic and pessimistic transactions commit in each mode. A store may always fall back to two phases.
async fn commit_modes(client: &TransactionClient) -> Result<()> {
    for options in [
        TransactionOptions::optimistic(),
        TransactionOptions::pessimistic(),
    ] {
        for mode in [
            CommitMode::TwoPhase,
            CommitMode::Async,
            CommitMode::OnePhase,
        ] {
            let options = options.clone().async_commit(mode == CommitMode::Async);
            let txn = client
                .begin_with(options.one_pc(mode == CommitMode::OnePhase))
                .await?;
            let value = txn.start_timestamp().to_string();
            txn.batch_put([("mode/a", &*value), ("mode/b", &*value)])
                .await?;
            let used = txn.commit().await?.mode;
            assert!(
                used == mode || used == CommitMode::TwoPhase,
                "{used:?} for {mode:?}"
            );
            assert_eq!(newest(client, "mode/b").await?, Some(value.into()));
        }
    }
    Ok(())
}

/// Whether another transaction would have to wait for a key.
async fn is_locked(client: &TransactionClient, key: &str) -> Result<bool> {
    let txn = client.begin_pessimistic().await?;
    match txn.lock_keys([key]).no_wait().await {
        Ok(_) => txn.rollback().await.map(|()| false),
        Err(Error::Locked(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn pessimistic_locks(client: &TransactionClient) -> Result<()> {
    let (first, second) = (
        client.begin_pessimistic().await?,
        client.begin_pessimistic().await?,
    );
    first.put("lock/a", "1").await?;
    assert!(is_locked(client, "lock/a").await?);
    assert_eq!(newest(client, "lock/a").await?, None, "reads do not wait");
    first.commit().await?;
    assert_eq!(second.get_for_update("lock/a").await?, Some("1".into()));
    second.rollback().await?;
    assert!(!is_locked(client, "lock/a").await?);
    Ok(())
}

async fn shared_and_fair_locks(client: &TransactionClient) -> Result<()> {
    let mut holders = Vec::new();
    for primary in ["lock/b", "lock/c"] {
        let txn = client.begin_pessimistic().await?;
        txn.put(primary, "1").await?;
        match if_supported(txn.lock_keys(["lock/shared"]).shared().no_wait().await)? {
            Some(_) => holders.push(txn),
            None => txn.rollback().await?,
        }
    }
    for txn in holders {
        assert!(is_locked(client, "lock/shared").await?);
        txn.commit().await?;
    }

    let txn = client.begin_pessimistic().await?;
    let statement = txn.fair_locking()?;
    txn.lock_keys(["lock/fair"]).await?;
    statement.retry().await?;
    assert!(
        is_locked(client, "lock/fair").await?,
        "a retry keeps the lock"
    );
    txn.put("lock/fair", "1").await?;
    statement.finish().await?;
    txn.commit().await?;
    assert_eq!(newest(client, "lock/fair").await?, Some("1".into()));
    Ok(())
}

async fn pipelined(client: &TransactionClient) -> Result<()> {
    for commits in [false, true] {
        let Some(txn) = if_supported(client.begin_with(TransactionOptions::pipelined()).await)?
        else {
            return Ok(());
        };
        txn.batch_put([("flush/a", "1"), ("flush/b", "1")]).await?;
        txn.flush().await?;
        assert_eq!(txn.get("flush/b").await?, Some("1".into()));
        assert_eq!(newest(client, "flush/b").await?, None);
        txn.put("flush/b", "2").await?;
        match commits {
            true => drop(txn.commit().await?),
            false => txn.rollback().await?,
        }
        assert_eq!(
            newest(client, "flush/b").await?,
            commits.then(|| "2".into())
        );
    }
    Ok(())
}
