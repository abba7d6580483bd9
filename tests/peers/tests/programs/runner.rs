//! Executes the programs of a case. This file is compiled twice: `api` is `tikv-client`, or the
//! layer.

use std::cell::RefCell;
use std::pin::pin;

use tokio::time::{Instant, sleep};

use super::api::transaction::Mutation;
use super::api::{
    CheckLevel, Error, Key, KvPair, Transaction, TransactionClient, TransactionOptions,
};
use crate::program::{Action, Call, Case, Program, ROWS, Row, Step, written_value};
use crate::rule::{self, Ending, Failure, Record, Refusal, Run};
use crate::schedule::{Scheduler, TICK, Wait};
use crate::servers::{Servers, row_of};

pub async fn run(case: &Case, servers: &Servers, client: &TransactionClient) -> Run {
    servers.begin_case();
    let scheduler = Scheduler::new(case.programs.len());
    let runner = |(index, program): (usize, _)| Runner {
        index,
        program,
        client,
        servers,
        scheduler: &scheduler,
        record: RefCell::default(),
    };
    let programs = case.programs.iter().map(|it| &**it);
    let runners = Vec::from_iter(programs.enumerate().map(runner));
    let programs = async {
        let running = runners.iter().map(Runner::run);
        // The transactions that they keep stay in scope until all have ended.
        let _kept = futures_util::future::join_all(running).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = programs => {}
        () = scheduler.run(&case.schedule) => {}
    }
    if let Some(arrival) = servers.arrival() {
        while Instant::now() < arrival + 10 * TICK {
            sleep(TICK).await;
        }
    }
    Run {
        records: runners.iter().map(|it| it.record.take()).collect(),
        data: servers.data(),
        has_waited: scheduler.has_waited.get(),
        log: scheduler.log.take(),
    }
}

struct Runner<'a> {
    index: usize,
    program: &'a Program,
    client: &'a TransactionClient,
    servers: &'a Servers,
    scheduler: &'a Scheduler,
    record: RefCell<Record>,
}

/// The reason for which an attempt stops before its last step.
enum Stop {
    /// It rolls back in this slot, and then ends, or begins again.
    RollBack(usize, Option<Ending>),
    /// It begins again without a rollback.
    Restart,
}

impl Runner<'_> {
    /// Returns the transactions that the program has kept.
    async fn run(&self) -> Vec<Transaction> {
        let mut kept = Vec::new();
        let ending = loop {
            let mut txn = self.begin().await;
            let (slot, ending) = match self.attempt(&mut txn).await {
                Ok(ending) => break ending,
                Err(Stop::RollBack(slot, ending)) => (slot, ending),
                Err(Stop::Restart) => {
                    kept.push(txn);
                    continue;
                }
            };
            self.scheduler.turn(self.index, slot).await;
            match (self.call(&mut txn, Call::Rollback).await, ending) {
                (Ok(()), Some(ending)) => break ending,
                (Ok(()), None) => {}
                (Err(Refusal::Committed), _) => break Ending::Committed,
                (Err(_), _) => break Ending::Failed,
            }
        };
        let mut record = self.record.borrow_mut();
        record.outcome.ending = ending;
        record.ended = Some(self.scheduler.next_event());
        self.scheduler.on_end(self.index);
        kept
    }

    async fn begin(&self) -> Transaction {
        let mut options = match self.program.is_pessimistic {
            true => TransactionOptions::new_pessimistic(),
            false => TransactionOptions::new_optimistic(),
        };
        if self.program.is_async {
            options = options.use_async_commit();
        }
        if self.program.is_one_pc {
            options = options.try_one_pc();
        }
        self.scheduler.turn(self.index, 0).await;
        let event = self.scheduler.next_event();
        self.record.borrow_mut().on_begin(event);
        self.scheduler.on_call(self.index, Wait::InServer);
        let options = options.drop_check(CheckLevel::None);
        let txn = self.client.begin_with_options(options).await.unwrap();
        self.scheduler.on_return(self.index, format_args!("begins"));
        txn
    }

    async fn attempt(&self, txn: &mut Transaction) -> Result<Ending, Stop> {
        let (mut next_slot, mut dropped) = (0, None);
        for step in &self.program.steps {
            let slot = next_slot;
            next_slot += step.slots();
            let call = match (step.action, dropped) {
                (Action::Call(Call::Begin), _) => continue,
                (Action::Call(call), _) | (Action::Again, Some(call)) => call,
                (Action::Again | Action::GiveUp | Action::Restart, None) => continue,
                (Action::GiveUp, _) => return Err(Stop::RollBack(slot, Some(Ending::GaveUp))),
                (Action::Restart, _) => {
                    self.scheduler.turn(self.index, slot).await;
                    return Err(Stop::Restart);
                }
                (Action::Act, _) => {
                    self.record.borrow_mut().outcome.act();
                    continue;
                }
                (branch, _) => {
                    let reads = &self.record.borrow().outcome.reads;
                    if rule::ends_at(branch, self.index, self.program, reads) {
                        return Err(Stop::RollBack(slot, Some(Ending::RolledBack)));
                    }
                    continue;
                }
            };
            let is_done = self.step(txn, step, call, slot).await?;
            dropped = Some(call).filter(|_| !is_done);
            match call {
                Call::Commit if is_done => return Ok(Ending::Committed),
                Call::Rollback => return Ok(Ending::RolledBack),
                _ => {}
            }
        }
        panic!("{} has no end", self.program.text)
    }

    /// Makes a call, and handles its errors as programs for `tikv-client` do. Returns `false` if
    /// the call was dropped.
    async fn step(
        &self,
        txn: &mut Transaction,
        step: &Step,
        call: Call,
        slot: usize,
    ) -> Result<bool, Stop> {
        let is_pessimistic = self.program.is_pessimistic;
        let retries_call = self.program.retries_call;
        loop {
            self.scheduler.turn(self.index, slot).await;
            let ending = match self.disturbed_call(txn, step, call, slot + 1).await {
                None => return Ok(false),
                Some(Ok(())) => return Ok(true),
                Some(Err(Refusal::Exists)) if is_pessimistic && call != Call::Commit => {
                    self.record.borrow_mut().outcome.on_duplicate();
                    return Ok(true);
                }
                Some(Err(Refusal::Exists)) => Some(Ending::Duplicate),
                Some(Err(Refusal::NoPrimary)) if call != Call::Commit => continue,
                Some(Err(Refusal::Other)) => Some(Ending::Failed),
                Some(Err(_)) if retries_call && call == Call::Commit => Some(Ending::Failed),
                Some(Err(Refusal::Conflict | Refusal::Locked)) if retries_call => continue,
                Some(Err(_)) => None,
            };
            return Err(Stop::RollBack(slot, ending));
        }
    }

    /// Makes a call that may be slow until `last_slot`, or be dropped then.
    async fn disturbed_call(
        &self,
        txn: &mut Transaction,
        step: &Step,
        call: Call,
        last_slot: usize,
    ) -> Option<Result<(), Refusal>> {
        if step.slots() == 1 || self.scheduler.is_open(self.index, last_slot) {
            return Some(self.call(txn, call).await);
        }
        let end_delay = || {
            if step.slow.is_some() {
                self.servers.delay(None);
            }
        };
        if step.slow.is_some() {
            self.servers.delay(step.slow);
        }
        let mut running = pin!(self.call(txn, call));
        let result = tokio::select! {
            biased;
            result = &mut running => Some(result),
            () = self.scheduler.turn(self.index, last_slot) => None,
        };
        end_delay();
        if result.is_some() {
            return result;
        }
        if step.is_dropped {
            let text = format_args!("{call:?} is dropped");
            self.scheduler.on_return(self.index, text);
            self.scheduler.on_release();
            return None;
        }
        if let Some(arrival) = self.servers.arrival() {
            self.scheduler.wait_for_request(arrival);
        }
        Some(running.await)
    }

    async fn call(&self, txn: &mut Transaction, call: Call) -> Result<(), Refusal> {
        let locked = match self.program.is_pessimistic {
            true => call.locks(),
            false => &[],
        };
        let wait = match locked {
            [] => Wait::WithBackoff,
            _ => Wait::InServer,
        };
        self.scheduler.on_call(self.index, wait);
        let result = self.execute(txn, call).await;
        let text = format_args!("{call:?}: {result:?}");
        self.scheduler.on_return(self.index, text);
        if result.is_err() || matches!(call, Call::Commit | Call::Rollback) {
            self.scheduler.on_release();
        }

        let mut record = self.record.borrow_mut();
        match result {
            Ok(read) => {
                record.outcome.reads.extend(read);
                record.on_locked(locked, self.scheduler.next_event());
                Ok(())
            }
            Err(error) => {
                let (form, refusal) = describe(&error);
                record.failures.push(Failure { call, form });
                Err(refusal)
            }
        }
    }

    /// Reads another key, as other users of a store do. On a store without any reads, an async
    /// or one-phase commit of `tikv-client` gets a timestamp below transactions that began before
    /// it, and those see it. The layer has released a stricter order.
    async fn read_as_bystander(&self) -> Result<(), Box<Error>> {
        let now = self.client.current_timestamp().await?;
        let mut snapshot = self.client.snapshot(now, Default::default());
        snapshot.get(String::from("other")).await?;
        Ok(())
    }

    /// Returns the result of a read, as [`rule::rows_text`] formats it.
    async fn execute(
        &self,
        txn: &mut Transaction,
        call: Call,
    ) -> Result<Option<String>, Box<Error>> {
        let key = |row| Key::from(self.servers.key(row));
        let (both, range) = (ROWS.map(key), key(Row::X)..=key(Row::Y));
        let value = written_value(self.index, &self.record.borrow().outcome.reads);
        let snapshot = |txn: &Transaction| {
            let options = TransactionOptions::new_optimistic();
            self.client.snapshot(txn.start_timestamp(), options)
        };
        let one = |row, value: Option<_>| pairs(value.map(|it| KvPair(key(row), it)));
        if call == Call::Commit && (self.program.is_async || self.program.is_one_pc) {
            self.read_as_bystander().await?;
        }
        Ok(match call {
            Call::Get(row) => one(row, txn.get(key(row)).await?),
            Call::KeyExists(row) => keys(txn.key_exists(key(row)).await?.then(|| key(row))),
            Call::BatchGet => pairs(txn.batch_get(both).await?),
            Call::Scan => pairs(txn.scan(range, 2).await?),
            Call::ScanKeys => keys(txn.scan_keys(range, 2).await?),
            Call::ScanReverse => pairs(txn.scan_reverse(range, 1).await?),
            Call::ScanKeysReverse => keys(txn.scan_keys_reverse(range, 1).await?),
            Call::SnapshotGet(row) => one(row, snapshot(txn).get(key(row)).await?),
            Call::SnapshotScan => pairs(snapshot(txn).scan(range, 2).await?),
            Call::GetForUpdate(row) => one(row, txn.get_for_update(key(row)).await?),
            Call::BatchGetForUpdate => pairs(txn.batch_get_for_update(both).await?),
            Call::Lock(row) => nothing(txn.lock_keys([key(row)]).await?),
            Call::LockBoth => nothing(txn.lock_keys(both).await?),
            Call::Put(row) => nothing(txn.put(key(row), value).await?),
            Call::Insert(row) => nothing(txn.insert(key(row), value).await?),
            Call::Delete(row) => nothing(txn.delete(key(row)).await?),
            Call::BatchMutate => {
                let [x, y] = both;
                let writes = [Mutation::Delete(x), Mutation::Put(y, value.into())];
                nothing(txn.batch_mutate(writes).await?)
            }
            Call::Commit => nothing(txn.commit().await?),
            Call::Rollback => nothing(txn.rollback().await?),
            Call::Begin => unreachable!("`begin` makes this call"),
        })
    }
}

fn nothing<T>(_: T) -> Option<String> {
    None
}

fn pairs(pairs: impl IntoIterator<Item = KvPair>) -> Option<String> {
    let row = |KvPair(key, value)| (row_of(&Vec::from(key)), String::from_utf8(value).ok());
    Some(rule::rows_text(pairs.into_iter().map(row)))
}

fn keys(keys: impl IntoIterator<Item = Key>) -> Option<String> {
    let row = |key| (row_of(&Vec::from(key)), None);
    Some(rule::rows_text(keys.into_iter().map(row)))
}

/// Returns the variants of an error with the field that is set, and its meaning to a program.
fn describe(error: &Error) -> (String, Refusal) {
    let wrap = |name: &str, inner: &Error| {
        let (form, refusal) = describe(inner);
        (format!("{name}({form})"), refusal)
    };
    let (form, refusal) = match error {
        Error::PessimisticLockError { inner, .. } => return wrap("Lock", inner),
        Error::MultipleKeyErrors(all) => return wrap("Multiple", &all[0]),
        Error::ExtractedErrors(all) => return wrap("Extracted", &all[0]),
        Error::UndeterminedError(inner) => return wrap("Undetermined", inner),
        Error::KeyError(it) if it.conflict.is_some() => ("conflict", Refusal::Conflict),
        Error::KeyError(it) if it.deadlock.is_some() => ("deadlock", Refusal::Deadlock),
        Error::KeyError(it) if it.already_exist.is_some() => ("exists", Refusal::Exists),
        Error::KeyError(it) if it.abort.contains("Committed") => ("committed", Refusal::Committed),
        Error::KeyError(it) if it.txn_not_found.is_some() => ("not found", Refusal::NoPrimary),
        Error::DuplicateKeyInsertion => ("Duplicate", Refusal::Exists),
        Error::ResolveLockError(_) => ("ResolveLock", Refusal::Locked),
        other => {
            let text = format!("{other:?}").replace(char::is_numeric, "");
            return (text, Refusal::Other);
        }
    };
    (form.into(), refusal)
}
