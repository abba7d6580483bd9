//! Reads of rows whose values are known: by snapshots, by `send`, and after a commit.

use bytes::Bytes;
use tikv_core::{Error, Key, KvPair, Request, Result, Scan, TransactionOptions};
use tikv_proto::kvrpcpb::{GetRequest, StoreSafeTsRequest};

use super::client::Admin;
use super::data::Table;
use crate::workload::calls::{call, set, start};

type Rows = Vec<(Key, Bytes)>;

/// Makes one call of a snapshot of the constant rows.
pub(super) async fn read(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (data, table) = (admin.data.clone(), Table::CONSTANT);
    let keys = table.some_keys(&mut admin.rng);
    let snapshot = call!(caller, client.snapshot()).await?;
    let version = |key: &Key| data.constant.get(key).cloned();
    let in_txn = |key: &Key| version(key).map(|(value, commit_ts)| (value, Some(commit_ts)));
    let options = TransactionOptions::optimistic();
    let options = set!(admin.sim, options.start_ts(snapshot.timestamp()));
    let read = async {
        match admin.rng.below(6) {
            1 if admin.round % 2 == 1 => {
                let txn = call!(caller, client.begin_with(options)).await?;
                let found = call!(caller, txn.get_with_commit_ts(&keys[0])).await?;
                admin.expect("`get_with_commit_ts`", found, in_txn(&keys[0]));
            }
            2 if admin.round % 2 == 1 => {
                let txn = call!(caller, client.begin_with(options)).await?;
                let found = call!(caller, txn.batch_get_with_commit_ts(&keys)).await?;
                let expected = keys.iter().map(in_txn).collect();
                admin.expect("`batch_get_with_commit_ts`", found, expected);
            }
            0 => {
                let found = call!(caller, snapshot.key_exists(&keys[0])).await?;
                admin.expect("`key_exists`", found, version(&keys[0]).is_some());
            }
            1 => {
                let found = call!(caller, snapshot.get_with_commit_ts(&keys[0])).await?;
                admin.expect("`get_with_commit_ts`", found, version(&keys[0]));
            }
            2 => {
                let found = call!(caller, snapshot.batch_get_with_commit_ts(&keys)).await?;
                let expected = keys.iter().map(version).collect();
                admin.expect("`batch_get_with_commit_ts`", found, expected);
            }
            3 => {
                let range = table.some_range(&mut admin.rng);
                let count = data.constant.keys().filter(|key| range.contains(key));
                let expected = count.count() as u64;
                let scan = start!(admin.sim, snapshot.scan(range));
                admin.expect("`count`", call!(caller, scan.count()).await?, expected);
            }
            _ => {
                let range = table.some_range(&mut admin.rng);
                let rows = data.constant.iter().filter(|(key, _)| range.contains(key));
                let rows = rows.map(|(key, (value, _))| (key.clone(), value.clone()));
                let rows = rows.collect();
                let scan = start!(admin.sim, snapshot.scan(range));
                let (found, expected) = scan_rows(admin, scan, rows).await?;
                admin.expect("a scan", found, expected);
            }
        }
        Ok(())
    };
    match read.await {
        // `call!` has checked that.
        Err(Error::Unsupported(_)) => Ok(()),
        result => result,
    }
}

/// Reads a scan of a range that has `rows`, with random options. Returns what it gave, and what it
/// should give.
pub(super) async fn scan_rows(
    admin: &mut Admin,
    scan: Scan,
    mut rows: Rows,
) -> Result<(Rows, Rows)> {
    let (caller, rng) = (admin.caller(), &mut admin.rng);
    let mut scan = set!(admin.sim, scan.page_size(rng.log_uniform(1..=16) as u32));
    if rng.bool() {
        scan = set!(admin.sim, scan.reverse());
        rows.reverse();
    }
    if rng.below(3) == 0 {
        let limit = rng.index(8);
        scan = set!(admin.sim, scan.limit(limit));
        rows.truncate(limit);
    }
    if rng.below(3) == 0 {
        scan = set!(admin.sim, scan.keys_only());
        rows.iter_mut().for_each(|(_, value)| value.clear());
    }
    let mut found = Vec::new();
    match rng.bool() {
        true => found = call!(caller, scan.into_vec()).await?,
        false => {
            while let Some(page) = call!(caller, scan.next_page()).await? {
                found.extend(page);
            }
        }
    }
    Ok((found.into_iter().map(KvPair::into_parts).collect(), rows))
}

/// Reads a constant row by a request to its key, its region or its leader.
pub(super) async fn send(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let (key, regions) = (Table::CONSTANT.some_key(&mut admin.rng), client.regions());
    let region = call!(caller, regions.locate(&key)).await?;
    let get = GetRequest {
        key: key.as_bytes().clone(),
        version: call!(caller, client.current_timestamp()).await?.as_u64(),
        ..Default::default()
    };
    let (sim, request) = (admin.sim.clone(), start!(admin.sim, client.send(get)));
    let send = |request: Request<GetRequest>| call!(caller, request.into_future());
    let reply = match (admin.rng.below(3), &region.leader) {
        (0, _) => match send(set!(sim, request.to_region(&region))).await {
            // Another client may have split it since it was cached.
            Err(Error::Region(_)) => return Ok(()),
            reply => reply,
        },
        (1, Some(leader)) => {
            let reply = send(set!(sim, request.to_peer(&region, leader))).await;
            // The store may have left the cluster. `to_peer` leaves the cache to its caller.
            reply.inspect_err(|_| regions.invalidate(&region))
        }
        _ => send(set!(sim, request.to_key(&key))).await,
    };
    let reply = reply?.message;
    if reply.region_error.is_some() {
        regions.invalidate(&region);
        return Ok(());
    }
    let found = (!reply.not_found).then_some(reply.value);
    let expected = admin.data.constant.get(&key).map(|row| row.0.clone());
    admin.expect("`Get`", (found, reply.error), (expected, None));
    if let Some(leader) = region.leader.as_ref().filter(|_| admin.is_tuned) {
        let key_range = Some(Default::default());
        let request = client.send(StoreSafeTsRequest { key_range });
        let request = set!(sim, request.to_store(leader.store));
        let reply = call!(caller, request.into_future()).await;
        let reply = reply.inspect_err(|_| regions.invalidate(&region))?;
        admin.expect("the store of `to_store`", reply.store, leader.store);
    }
    Ok(())
}

/// Commits new keys in several regions, and reads them at and before the commit.
pub(super) async fn commit_and_read(admin: &mut Admin) -> Result<()> {
    let (client, caller) = (admin.transactions().await?, admin.caller());
    let round = admin.round;
    let value = |n: u64| Bytes::from("x".repeat(n as usize));
    let numbers = admin.rng.below(2)..=admin.rng.range(1..=4);
    let pairs: Rows = numbers.map(|n| (admin.new_key(n), value(n))).collect();
    let keys: Vec<Key> = pairs.iter().map(|(key, _)| key.clone()).collect();
    let txn = match admin.rng.bool() {
        true => call!(caller, client.begin()).await?,
        false => call!(caller, client.begin_pessimistic()).await?,
    };
    let ttl = call!(caller, txn.send_heartbeat()).await?;
    admin.expect("`send_heartbeat` without a lock", ttl, None);
    call!(caller, txn.batch_put(pairs.clone())).await?;
    let committed = admin.commit(txn).await?;
    let commit_ts = committed.commit_ts.unwrap_or_default();
    let (now, before) = (
        call!(caller, client.snapshot()).await?,
        client.snapshot_at(commit_ts.previous()),
    );
    let expected = pairs.into_iter().map(|(_, value)| Some(value)).collect();
    if round % 2 == 1 {
        // One transaction reads on both sides of the commit.
        let options = TransactionOptions::optimistic().start_ts(before.timestamp());
        let txn = call!(caller, client.begin_with(options)).await?;
        let found = call!(caller, txn.batch_get(&keys)).await?;
        admin.expect("a read before a commit", found, vec![None; keys.len()]);
        set!(admin.sim, txn.set_read_timestamp(now.timestamp()))?;
        let found = call!(caller, txn.batch_get(&keys)).await?;
        admin.expect("a read at a moved timestamp", found, expected);
        return Ok(());
    }
    let found = call!(caller, now.batch_get(&keys)).await?;
    admin.expect("a read after a commit", found, expected);
    let found = call!(caller, before.batch_get(&keys)).await?;
    admin.expect("a read before a commit", found, vec![None; keys.len()]);
    Ok(())
}
