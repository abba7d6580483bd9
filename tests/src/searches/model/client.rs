//! Makes one call on the real client, with the handles of a slot.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use tikv_core::txn::buffer::{Checkpoint, StageHandle};
use tikv_core::{
    DiskFullPolicy, Error, FairLocking, LockKeys, Result, Savepoint, Scan, ScanForUpdate, Snapshot,
    Timestamp, Transaction, TransactionClient, Update,
};

use super::calls::*;
use super::convert::{self, bytes_of, committed, key_of, keys_of, rows, values, versions};

#[derive(Default)]
pub(crate) struct Handles {
    pub(crate) txn: Option<Transaction>,
    pub(crate) statement: Option<(FairLocking, Transaction)>,
    pub(crate) lock_keys: Option<LockKeys>,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) scan: Option<Scan>,
    pub(crate) locking_scan: Option<ScanForUpdate>,
    token: Option<tikv_core::CommitToken>,
    /// The last checkpoint, with the start timestamp of its transaction.
    checkpoint: Option<(Timestamp, Checkpoint)>,
}

impl Handles {
    pub(crate) fn drop(&mut self, handle: Handle) {
        let is = |it| handle == it || handle == Handle::All;
        self.statement.take_if(|_| is(Handle::Statement));
        self.lock_keys.take_if(|_| is(Handle::LockKeys));
        self.locking_scan.take_if(|_| is(Handle::ScanForUpdate));
        self.scan.take_if(|_| is(Handle::Scan));
        self.txn.take_if(|_| is(Handle::Txn));
    }

    fn txn(&self) -> &Transaction {
        self.txn.as_ref().unwrap()
    }

    fn snapshot(&self) -> &Snapshot {
        self.snapshot.as_ref().unwrap()
    }

    /// Takes the transaction for a call that consumes it.
    fn take_txn(&mut self, keeps_clone: bool) -> Transaction {
        match keeps_clone {
            true => self.txn().clone(),
            false => self.txn.take().unwrap(),
        }
    }

    /// Makes a call with the timestamp argument `ts`. A call that fetches a timestamp stores it
    /// there.
    pub(crate) async fn call(
        &mut self,
        client: &TransactionClient,
        savepoints: &mut Vec<Savepoint>,
        call: &Call,
        ts: &mut Timestamp,
    ) -> Result<Reply> {
        match call {
            Call::CurrentTimestamp => *ts = client.current_timestamp().await?,
            Call::Begin(begin) => {
                let txn = match (begin.0, begin.1.is_empty()) {
                    (Mode::Optimistic, true) => client.begin().await?,
                    (Mode::Pessimistic, true) => client.begin_pessimistic().await?,
                    _ => client.begin_with(convert::options(begin, *ts)).await?,
                };
                *ts = self.txn.insert(txn).start_timestamp();
            }
            Call::Read(source, read) => return self.read(client, *source, read).await,
            Call::Write(write) => write_in(self.txn(), write).await?,
            Call::ClientWrite(write) => return write_alone(client, write).await,
            Call::Update(key, decision) => return update(client, *key, *decision).await,
            Call::Concurrent(calls) => {
                let calls = calls.iter().map(|call| concurrent(client, call));
                return Ok(Reply::Each(join_all(calls).await));
            }
            Call::DeleteRange(range) => {
                let rows = self.txn().delete_range(convert::range(range)).await?;
                return Ok(Reply::Count(rows as usize));
            }
            Call::DeleteInBatches(range) => {
                let deletion = client.delete_range_in_batches(convert::range(range), |_, _| ());
                return Ok(Reply::Count(deletion.await? as usize));
            }
            Call::CommitToken => {
                self.token = self.txn().commit_token()?;
                return Ok(Reply::Flag(self.token.is_some()));
            }
            Call::Settle => return self.settle(client).await,
            Call::Buffer(call) => self.change_buffer(call)?,
            Call::GetForUpdate(key) => {
                return Ok(values([self.txn().get_for_update(key_of(*key)).await?]));
            }
            Call::BatchGetForUpdate(keys) => {
                return self
                    .txn()
                    .batch_get_for_update(keys_of(keys))
                    .await
                    .map(values);
            }
            Call::LockKeys(keys, opts) => {
                return convert::locked(convert::lock_keys(self.txn(), keys, opts, *ts)).await;
            }
            Call::PrepareLockKeys(keys, opts) => {
                self.lock_keys = Some(convert::lock_keys(self.txn(), keys, opts, *ts));
            }
            Call::AwaitLockKeys => return convert::locked(self.lock_keys.take().unwrap()).await,
            Call::Savepoint => savepoints.push(self.txn().savepoint()),
            Call::RollbackTo(back) => self
                .txn()
                .rollback_to(savepoints[savepoints.len() - 1 - back])?,
            Call::Flush => self.txn().flush().await?,
            Call::SendHeartbeat => {
                return Ok(Reply::Flag(self.txn().send_heartbeat().await?.is_some()));
            }
            Call::LocksExpired => return Ok(Reply::Flag(self.txn().locks_expired())),
            Call::Totals => {
                let txn = self.txn();
                return Ok(Reply::Totals(txn.key_count() as usize, txn.size() as usize));
            }
            Call::Getters => return Ok(getters(self.txn())),
            Call::Set(opt) => convert::set(self.txn(), *opt, *ts)?,
            Call::SetReadTimestamp(_) => self.txn().set_read_timestamp(*ts)?,
            Call::Commit { keeps_clone } => {
                return self.take_txn(*keeps_clone).commit().await.map(committed);
            }
            Call::Rollback { keeps_clone } => self.take_txn(*keeps_clone).rollback().await?,
            Call::FairLocking => {
                self.statement = Some((self.txn().fair_locking()?, self.txn().clone()));
                *ts = self.txn().for_update_timestamp();
            }
            Call::Retry => self.statement.as_ref().unwrap().0.retry().await?,
            Call::Finish => {
                let (statement, _) = self.statement.take().unwrap();
                statement.finish().await?;
            }
            Call::HasLocked(key) => {
                let (statement, _) = self.statement.as_ref().unwrap();
                return Ok(Reply::Flag(statement.has_locked(key_of(*key))));
            }
            Call::TxnSnapshot => self.snapshot = Some(self.txn().snapshot()),
            Call::ClientSnapshot => {
                *ts = self.snapshot.insert(client.snapshot().await?).timestamp()
            }
            Call::StaleSnapshot => {
                let snapshot = client.stale_snapshot(Duration::from_millis(500)).await?;
                *ts = self.snapshot.insert(snapshot).timestamp();
            }
            Call::SnapshotAt(_) => self.snapshot = Some(client.snapshot_at(*ts)),
            Call::SnapshotWith(opt) => {
                self.snapshot = Some(convert::snapshot_with(self.snapshot(), *opt))
            }
            Call::Evict(key) => self.snapshot().evict([key_of(*key)]),
            Call::Scan(source, opts) => {
                let scan = match source {
                    Source::Txn => self.txn().scan(convert::range(opts)),
                    _ => self.snapshot().scan(convert::range(opts)),
                };
                self.scan = Some(convert::scan(scan, opts));
            }
            Call::Take(how) => return self.take(*how).await,
            Call::Remaining => {
                let range = self.scan.as_ref().unwrap().remaining();
                let keys = KEYS.into_iter().filter(|key| range.contains(&key_of(*key)));
                return Ok(Reply::Keys(keys.collect()));
            }
            Call::ScanForUpdate(opts) => {
                self.locking_scan = Some(convert::scan_for_update(self.txn(), opts))
            }
            Call::TakeLocked(Take::IntoVec) => {
                return self.locking_scan.take().unwrap().into_vec().await.map(rows);
            }
            Call::TakeLocked(_) => {
                return self
                    .locking_scan
                    .as_mut()
                    .unwrap()
                    .try_next()
                    .await
                    .map(rows);
            }
            Call::Drop(handle) => self.drop(*handle),
            other => panic!("{other:?} is no call of a handle"),
        }
        Ok(Reply::Done)
    }

    fn change_buffer(&mut self, call: &BufferCall) -> Result<()> {
        let txn = self.txn().clone();
        let start = txn.start_timestamp();
        let mut buffer = txn.buffer();
        match call {
            BufferCall::Put(key, value) => buffer.put(&key_of(*key), &bytes_of(*value))?,
            BufferCall::PutWithFlags(key, value, ops) => {
                buffer.put_with_flags(&key_of(*key), &bytes_of(*value), ops)?;
            }
            BufferCall::PutShared(key, value, ops) => {
                buffer.put_shared(&key_of(*key), &bytes_of(*value), ops)?;
            }
            BufferCall::TryPut(key, value) => buffer.try_put(&key_of(*key), &bytes_of(*value))?,
            BufferCall::Insert(key, value) => buffer.insert(&key_of(*key), &bytes_of(*value))?,
            BufferCall::Delete(key) => buffer.delete(&key_of(*key))?,
            BufferCall::DeleteWithFlags(key, ops) => {
                buffer.delete_with_flags(&key_of(*key), ops)?
            }
            BufferCall::TryDelete(key) => buffer.try_delete(&key_of(*key))?,
            BufferCall::UpdateFlags(key, ops) => buffer.update_flags(&key_of(*key), ops)?,
            BufferCall::Staging => _ = buffer.staging(),
            BufferCall::Release(depth) => buffer.release(StageHandle::at_depth(*depth))?,
            BufferCall::Cleanup(depth) => buffer.cleanup(StageHandle::at_depth(*depth))?,
            BufferCall::Checkpoint => self.checkpoint = Some((start, buffer.checkpoint())),
            BufferCall::RevertTo => {
                if let Some((_, checkpoint)) = self.checkpoint.filter(|it| it.0 == start) {
                    buffer.revert_to(checkpoint)?;
                }
            }
            BufferCall::Reset => buffer.reset(),
            BufferCall::Seal => buffer.seal(),
            BufferCall::DiscardValues => buffer.discard_values(),
            BufferCall::SetLimits { entry, total } => buffer.set_limits(*entry, *total),
            BufferCall::SetKeyLimit(bytes) => buffer.set_key_limit(*bytes),
        }
        Ok(())
    }

    async fn settle(&self, client: &TransactionClient) -> Result<Reply> {
        let Some(token) = &self.token else {
            return Ok(Reply::Done);
        };
        Ok(Reply::Outcome(match client.settle(token).await? {
            tikv_core::Outcome::Committed(ts) => Some(ts.as_u64()),
            tikv_core::Outcome::NotCommitted => None,
            tikv_core::Outcome::TooOld => panic!("GC does not run"),
        }))
    }

    async fn read(&self, client: &TransactionClient, source: Source, read: &Read) -> Result<Reply> {
        macro_rules! read {
            ($from:expr) => {
                match read {
                    Read::Get(key) => values([$from.get(key_of(*key)).await?]),
                    Read::KeyExists(key) => Reply::Flag($from.key_exists(key_of(*key)).await?),
                    Read::GetWithCommitTs(key) => {
                        versions(vec![$from.get_with_commit_ts(key_of(*key)).await?])
                    }
                    Read::BatchGet(keys) => values($from.batch_get(keys_of(keys)).await?),
                    Read::BatchGetWithCommitTs(keys) => {
                        versions($from.batch_get_with_commit_ts(keys_of(keys)).await?)
                    }
                }
            };
        }
        Ok(match (source, read) {
            (Source::Txn, _) => read!(self.txn()),
            (Source::Snapshot, _) => read!(self.snapshot()),
            (_, Read::KeyExists(key)) => Reply::Flag(client.key_exists(key_of(*key)).await?),
            _ => values([client.get(key_of(read.keys()[0])).await?]),
        })
    }

    async fn take(&mut self, how: Take) -> Result<Reply> {
        let scan = self.scan.as_mut().unwrap();
        Ok(match how {
            Take::TryNext => rows(scan.try_next().await?),
            Take::Stream => rows(scan.next().await.transpose()?),
            Take::NextPage => rows(
                scan.next_page()
                    .await?
                    .into_iter()
                    .flat_map(|it| it.into_vec()),
            ),
            Take::IntoVec => rows(self.scan.take().unwrap().into_vec().await?),
            Take::Count => Reply::Count(Scan::count(self.scan.take().unwrap()).await? as usize),
        })
    }
}

async fn write_in(txn: &Transaction, write: &Write) -> Result<()> {
    match write {
        Write::Put(key, value) => txn.put(key_of(*key), bytes_of(*value)).await,
        Write::Insert(key, value) => txn.insert(key_of(*key), bytes_of(*value)).await,
        Write::Delete(key) => txn.delete(key_of(*key)).await,
        Write::BatchPut(pairs) => txn.batch_put(pairs.iter().map(pair)).await,
        Write::BatchDelete(keys) => txn.batch_delete(keys_of(keys)).await,
    }
}

async fn write_alone(client: &TransactionClient, write: &Write) -> Result<Reply> {
    Ok(committed(match write {
        Write::Put(key, value) => client.put(key_of(*key), bytes_of(*value)).await?,
        Write::Insert(key, value) => client.insert(key_of(*key), bytes_of(*value)).await?,
        Write::Delete(key) => client.delete(key_of(*key)).await?,
        Write::BatchPut(pairs) => client.batch_put(pairs.iter().map(pair)).await?,
        Write::BatchDelete(_) => panic!("the client has no `batch_delete`"),
    }))
}

async fn update(client: &TransactionClient, key: Key, decision: Decision) -> Result<Reply> {
    let key = key_of(key);
    let updated = match decision {
        Decision::Put(value) => client.update(key, |_| Update::put(bytes_of(value))).await?,
        Decision::Delete => client.update(key, |_| Update::Delete).await?,
        Decision::Keep => client.update(key, |_| Update::Keep).await?,
        Decision::Fail => {
            client
                .try_update(key, |_| Err(Error::invalid_argument("own")))
                .await?
        }
    };
    let values = [updated.previous, updated.value].map(|it| it.as_deref().map(convert::val_of));
    Ok(Reply::Updated(
        values,
        Box::new(committed(updated.committed)),
    ))
}

async fn concurrent(client: &TransactionClient, call: &Concurrent) -> Outcome {
    let client = match call.has_group_commit {
        true => &client.with_group_commit(),
        false => client,
    };
    let result = match &call.call {
        Call::ClientWrite(write) => write_alone(client, write).await,
        Call::Update(key, decision) => update(client, *key, *decision).await,
        other => panic!("{other:?} is no write of the client"),
    };
    result.map_err(|error| convert::kind_of(&error))
}

fn pair((key, value): &(Key, Val)) -> (tikv_core::Key, bytes::Bytes) {
    (key_of(*key), bytes_of(*value))
}

fn getters(txn: &Transaction) -> Reply {
    let options = [
        txn.causal_consistency(),
        txn.disk_full() == DiskFullPolicy::AllowedOnAlmostFull,
        txn.commit_after().is_some(),
        txn.has_memory_hook(),
    ];
    let (start, read_ts) = (txn.start_timestamp(), txn.read_timestamp());
    Reply::Getters(
        convert::mode_of(txn),
        start.as_u64(),
        read_ts.as_u64(),
        options,
    )
}
