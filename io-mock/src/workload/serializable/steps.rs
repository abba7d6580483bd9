//! The random calls of one transaction, and their record.

use tikv_core::{Key, KeyRange, KvPair, Mode, Result, Savepoint, Transaction, Value};

use crate::check::serial::Operation;
use crate::history::Query;
use crate::sim::{Sim, SimRng};
use crate::workload::calls::{Caller, call, start};

pub(super) fn key(number: u64) -> Key {
    Key::from(format!("isolated/{number:02}"))
}

/// Returns the index key of a row. Pessimistic transactions write it without a lock, as TiDB does.
/// Serializability is not guaranteed for such writes, so the workload never reads this key.
pub(super) fn index_of(row: &Key) -> Key {
    format!("index/{row}").into()
}

pub(super) fn some_range(rng: &mut SimRng, keys: u64) -> KeyRange {
    let start = rng.below(keys);
    (key(start)..key(start + rng.log_uniform(1..=keys))).into()
}

/// A value that no other write has.
pub(super) fn unique_value(rng: &mut SimRng) -> Value {
    format!("{:x}", rng.next_u64()).into()
}

/// A transaction that makes random calls.
pub(super) struct Steps<'a> {
    sim: &'a Sim,
    caller: Caller,
    txn: &'a Transaction,
    keys: u64,
    rng: SimRng,
    savepoint: Option<Savepoint>,
    operations: Vec<Operation>,
}

impl<'a> Steps<'a> {
    pub(super) fn new(sim: &'a Sim, caller: &Caller, txn: &'a Transaction, keys: u64) -> Self {
        Steps {
            sim,
            caller: caller.given(txn.mode()),
            txn,
            keys,
            rng: SimRng::stream(sim.draw(SimRng::next_u64), "steps"),
            savepoint: None,
            operations: Vec::new(),
        }
    }

    /// Makes the calls, and returns them with their results. With `ends_in_put`, the last one
    /// writes a unique value.
    pub(super) async fn run(mut self, ends_in_put: bool) -> Result<Vec<Operation>> {
        for _ in 0..self.rng.log_uniform(1..=6) {
            // Few calls would otherwise fall between a savepoint and its rollback.
            let is_undone = self.txn.mode() == Mode::Optimistic && self.rng.below(6) == 0;
            if is_undone {
                self.savepoint = Some(self.txn.savepoint());
                self.operations.push(Operation::Savepoint);
                self.write().await?;
            }
            match self.rng.below(3) {
                0 => self.write().await?,
                _ => self.read().await?,
            }
            if let Some(savepoint) = self.savepoint.take_if(|_| self.rng.below(4) > 0) {
                self.txn.rollback_to(savepoint)?;
                self.operations.push(Operation::Undo);
            }
        }
        if ends_in_put {
            let (key, value) = (self.some_key(), unique_value(&mut self.rng));
            self.put(key, Some(value)).await?;
        }
        Ok(self.operations)
    }

    fn some_key(&mut self) -> Key {
        key(self.rng.below(self.keys))
    }

    async fn put(&mut self, key: Key, value: Option<Value>) -> Result<()> {
        let txn = self.txn;
        match &value {
            Some(value) => call!(self.caller, txn.put(&key, value.clone())).await?,
            None => call!(self.caller, txn.delete(&key)).await?,
        }
        if txn.mode() == Mode::Pessimistic && self.rng.bool() {
            txn.buffer().put(&index_of(&key), b"1")?;
            self.operations
                .push(Operation::Write(index_of(&key), Some("1".into())));
        }
        self.operations.push(Operation::Write(key, value));
        Ok(())
    }

    async fn write(&mut self) -> Result<()> {
        let (txn, key) = (self.txn, self.some_key());
        // Values repeat, so that some are restored before a validation.
        let value = Value::from(["", "1", "2"][self.rng.index(3)]);
        match (txn.mode(), self.rng.below(8)) {
            (_, 0..3) => self.put(key, None).await,
            (Mode::Pipelined, _) => {
                self.put(key, Some("1".into())).await?;
                call!(self.caller, txn.flush()).await
            }
            (mode, 3) => {
                let range = some_range(&mut self.rng, self.keys);
                let deletions = || {
                    let buffer = txn.buffer();
                    Vec::from_iter(
                        buffer
                            .iter(range.clone())
                            .filter(|it| it.is_delete())
                            .map(|it| it.to_key()),
                    )
                };
                let (before, has_newer_locks) = (
                    deletions(),
                    txn.for_update_timestamp() > txn.read_timestamp(),
                );
                let count = call!(self.caller, txn.delete_range(range.clone())).await?;
                let mut deleted = deletions();
                deleted.retain(|key| has_newer_locks && !before.contains(key));
                self.operations.push(Operation::DeleteRange {
                    range,
                    count,
                    is_pessimistic: mode == Mode::Pessimistic,
                    deleted,
                });
                Ok(())
            }
            (Mode::Optimistic, 4 | 5) => {
                call!(self.caller, txn.insert(&key, value.clone())).await?;
                self.operations.push(Operation::Insert(key.clone(), value));
                match self.rng.below(4) {
                    0 => Ok(()),
                    _ => self.put(key, None).await,
                }
            }
            _ => self.put(key, Some(value)).await,
        }
    }

    async fn read(&mut self) -> Result<()> {
        let (txn, mut keys) = (self.txn, vec![self.some_key()]);
        let values = match (txn.mode(), self.rng.below(10)) {
            (Mode::Optimistic, 0) => return self.scan_for_update().await,
            (Mode::Optimistic, 1) => vec![call!(self.caller, txn.get_for_update(&keys[0])).await?],
            (Mode::Optimistic | Mode::Pessimistic, 2..6) => return self.scan().await,
            (_, 6) => {
                keys.extend([self.some_key(), self.some_key()]);
                call!(self.caller, txn.batch_get(&keys)).await?
            }
            _ => vec![call!(self.caller, txn.get(&keys[0])).await?],
        };
        let rows = keys.iter().zip(values);
        let rows = rows
            .filter_map(|(key, value)| Some(KvPair::new(key, value?)))
            .collect();
        self.record(Query::Keys(keys), false, rows);
        Ok(())
    }

    fn some_scan(&mut self) -> (KeyRange, usize, bool) {
        let limit = [1, 1, 2, 3, usize::MAX][self.rng.index(5)];
        (some_range(&mut self.rng, self.keys), limit, self.rng.bool())
    }

    async fn scan(&mut self) -> Result<()> {
        let ((range, limit, reverse), keys_only) = (self.some_scan(), self.rng.below(4) == 0);
        let (txn, page_size, pages) = (self.txn, self.rng.log_uniform(1..=16), self.rng.index(3));
        let sim = self.sim;
        let open = |range| {
            let scan = start!(sim, txn.scan(range))
                .page_size(page_size as u32)
                .prefetch(pages);
            let scan = if reverse { scan.reverse() } else { scan };
            if keys_only { scan.keys_only() } else { scan }
        };
        let (mut scan, mut rows) = (open(range.clone()), Vec::new());
        if self.rng.bool() {
            scan = scan.limit(limit);
            rows = call!(self.caller, scan.into_vec()).await?;
        } else {
            while rows.len() < limit
                && let Some(row) = call!(self.caller, scan.try_next()).await?
            {
                rows.push(row);
                if self.rng.below(4) == 0 {
                    scan = open(scan.remaining());
                }
            }
        }
        self.record(
            Query::Range {
                range,
                limit,
                reverse,
            },
            keys_only,
            rows,
        );
        Ok(())
    }

    async fn scan_for_update(&mut self) -> Result<()> {
        let (range, limit, reverse) = self.some_scan();
        let scan = self.txn.scan_for_update(range.clone()).limit(limit);
        let scan = if reverse { scan.reverse() } else { scan };
        let rows = call!(self.caller, scan.into_vec()).await?;
        self.record(
            Query::Range {
                range,
                limit,
                reverse,
            },
            false,
            rows,
        );
        Ok(())
    }

    fn record(&mut self, query: Query, keys_only: bool, rows: Vec<KvPair>) {
        let rows = rows.into_iter().map(KvPair::into_parts);
        let rows = rows.map(|(key, value)| (key, value.into())).collect();
        self.operations.push(Operation::Read {
            query,
            keys_only,
            rows,
        });
    }
}
