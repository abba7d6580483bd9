//! Scans and clones that are used after their transaction has ended, while its commit or rollback
//! may still run in the background.
//!
//! Reads go on seeing the transaction's writes. Each call that writes, locks or ends must fail.

use std::sync::{Arc, Mutex};

use tikv_core::{Error, KeyRange, Mode, Result, Scan, ScanForUpdate, Transaction};

use super::caller::{Caller, Limited, Limits, Txn};
use super::lock;
use super::model::{Model, Seen};
use crate::workload::calls::call;
use crate::workload::errors::Given;

/// An object that outlives its transaction.
pub(super) struct Survivor {
    object: Object,
    model: Arc<Mutex<Model>>,
    limits: Limits,
}

enum Object {
    /// Unlike the others, it does not keep the transaction open.
    Scan(Box<Scan>),
    Clone(Transaction),
    /// It has returned a row, and may have read further ones.
    ScanForUpdate(Box<ScanForUpdate>),
}

/// The place of the survivor of a transaction, or of the last attempt of `transact`.
pub(super) type Slot = Mutex<Option<Survivor>>;

impl Survivor {
    /// Whether the transaction stays open if all its other handles are dropped.
    pub(super) fn is_handle(&self) -> bool {
        !matches!(self.object, Object::Scan(_))
    }

    /// Uses the object. Its transaction must have ended.
    pub(super) async fn check(self, caller: &Caller) {
        if caller.one_in(2) {
            caller.pause().await;
        }
        let Survivor {
            object,
            model,
            limits,
        } = self;
        match object {
            Object::Scan(scan) => caller.read_all(*scan, &model, limits).await,
            Object::ScanForUpdate(mut scan) => {
                let refused = Limited(caller, mistaken(limits));
                let next = call!(refused, scan.try_next()).await;
                caller.expect_ended("ScanForUpdate::try_next", &model, next);
            }
            Object::Clone(inner) => {
                let txn = Txn::resume(caller, inner, model, limits);
                txn.is_refused().await;
                if txn.inner.mode() != Mode::Pipelined {
                    let _ = txn.read(txn.keys()).await;
                    let scan = txn.inner.scan(all_keys());
                    caller.read_all(scan, &txn.model, limits).await;
                    let _ = txn.read_snapshot(txn.snapshot()).await;
                }
            }
        }
    }
}

impl Txn {
    fn survivor(&self, object: Object) -> Option<Survivor> {
        Some(Survivor {
            object,
            model: self.model.clone(),
            // The deadline of `transact` ends with that call.
            limits: Limits {
                until: None,
                ..self.limits
            },
        })
    }

    /// May keep a clone, before the first step: a `transact` can be dropped during any of them.
    pub(super) fn keep_clone(&self, slot: &Slot) {
        let clone = self.caller.is_extra().then(|| self.inner.clone());
        *lock(slot) = clone.and_then(|clone| self.survivor(Object::Clone(clone)));
    }

    /// May keep a scan instead, after the last step.
    pub(super) async fn keep_scan(&self, slot: &Slot) {
        if self.inner.mode() == Mode::Pipelined || !self.caller.is_extra() {
            return;
        }
        if !self.caller.one_in(3) {
            let scan = self.inner.scan(all_keys());
            *lock(slot) = self.survivor(Object::Scan(Box::new(scan)));
            return;
        }
        let mut scan = self.inner.scan_for_update(all_keys());
        let since = self.model().mark();
        if let Ok(Some(row)) = call!(self, scan.try_next()).await {
            let (key, value) = row.into_parts();
            let seen = Seen::value(Some(value));
            self.saw(since, "scan_for_update", &key, seen, self.for_update());
            self.locked(&key);
            *lock(slot) = self.survivor(Object::ScanForUpdate(Box::new(scan)));
        }
    }

    /// Makes a call that needs an open transaction.
    async fn is_refused(&self) {
        let (txn, key, value) = (&self.inner, self.key(), self.value());
        let caller = Limited(&self.caller, mistaken(self.limits));
        let (name, result) = match (self.caller.below(4), txn.mode()) {
            (0, _) => ("put", call!(caller, txn.put(key, value)).await),
            (1, _) => ("delete", call!(caller, txn.delete(key)).await),
            (_, Mode::Pipelined) => ("get", call!(caller, txn.get(key)).await.map(drop)),
            (2, _) => {
                let found = call!(caller, txn.get_for_update(key)).await;
                ("get_for_update", found.map(drop))
            }
            _ => {
                let locked = call!(caller, txn.lock_keys([key]).into_future()).await;
                ("lock_keys", locked.map(drop))
            }
        };
        self.caller.expect_ended(name, &self.model, result);
    }
}

impl Caller {
    fn expect_ended<T>(&self, name: &str, model: &Mutex<Model>, result: Result<T>) {
        let found = match result {
            Err(Error::TransactionEnded) => return,
            Err(error) => error.to_string(),
            Ok(_) => "success".to_owned(),
        };
        let what = format!("`{name}` after its end: {found}");
        let violation = lock(model).violation("ended transaction still works", what);
        self.run.sim.report(violation);
    }

    /// Reads a scan of all keys, which has to see the last writes of its transaction.
    async fn read_all(&self, scan: Scan, model: &Mutex<Model>, limits: Limits) {
        let caller = Limited(self, limits);
        let Some(Ok(rows)) = self.maybe_drop(call!(caller, scan.into_vec())).await else {
            return;
        };
        let verdict = lock(model).saw_all("scan after the end", &rows);
        if let Err(violation) = verdict {
            self.run.sim.report(violation);
        }
    }
}

fn mistaken(limits: Limits) -> Limits {
    Limits {
        given: Given::Mistake,
        ..limits
    }
}

fn all_keys() -> KeyRange {
    KeyRange::prefix("combined/")
}
