//! The calls of one client. Some have short timeouts, are dropped, or are not polled for a while.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tikv_core::{Committed, Error, Result, TransactionClient, TransactionOptions, Update};

use super::{Run, is_counter, key};
use crate::check::Violation;
use crate::check::linearizable::RegisterOp;
use crate::check::shared_commits::{CallEnd, count_of, unpadded};
use crate::sim::unpolled::Pause;
use crate::sim::{SimDriver, SimRng};
use crate::workload::calls::{Caller, call};
use crate::workload::errors::Given;
use crate::workload::settling::settle;
use crate::workload::txn_register::check_order;

/// `txn.max_entry_bytes` of the clients.
pub(super) const ENTRY_BYTES_MAX: usize = 140 << 10;
/// The sizes of large values. A group has room for one value of 70 KiB, a value of 130 KiB is
/// committed without a group, and the largest is refused.
const LARGE_SIZES: [usize; 4] = [70 << 10, 70 << 10, 130 << 10, ENTRY_BYTES_MAX];

/// The callers that share a client.
pub(super) struct Callers<'a> {
    run: &'a Run,
    driver: SimDriver,
    client: TransactionClient,
}

impl<'a> Callers<'a> {
    pub(super) fn new(run: &'a Run, driver: SimDriver, client: TransactionClient) -> Self {
        Callers {
            run,
            driver,
            client,
        }
    }

    /// Makes the calls of one caller in a round. Many are on the `busy` key.
    pub(super) async fn make_calls(&self, busy: u64, seed: u64) {
        let sim = &self.run.sim;
        let rng = &mut SimRng::stream(seed, "caller");
        for _ in 0..rng.range(1..=2) {
            if rng.bool() {
                sim.sleep(self.run.draw_time(rng, 4)).await;
            }

            // On a real cluster, the faults give most keys a region of their own.
            let any_key_one_in = if sim.on_real_cluster().is_some() {
                4
            } else {
                2
            };
            let number = if rng.below(any_key_one_in) == 0 {
                rng.below(self.run.keys)
            } else {
                busy
            };
            let mut call = self.begin_call(number);

            let timeout = if rng.below(3) == 0 {
                Some(self.run.draw_time(rng, 32) * 4)
            } else {
                None
            };
            let is_paused = rng.below(10) == 0;
            if let Some(timeout) = timeout {
                call.client = call.client.with_timeout(timeout);
            }
            call.caller = Caller::new(sim, &self.driver, timeout);

            if let Some(Err(Error::Undetermined(commit))) = self.drive(call, is_paused, rng).await
                && let Some(token) = commit.token()
                && rng.bool()
            {
                // The other calls of its group may still be waiting for this commit.
                let settler = (Caller::new(sim, &self.driver, None), self.client.clone());
                _ = settle(sim, &settler, commit.start_ts, token).await;
            }
        }
    }

    /// Polls a call. Returns `None` if it was dropped, or is never polled again.
    async fn drive(&self, call: KeyCall, is_paused: bool, rng: &mut SimRng) -> Option<Result<()>> {
        let sim = &self.run.sim;
        let time = self.run.draw_time(rng, 32);
        let mut call = Box::pin(call.run_random_operation(is_paused));
        if is_paused {
            // Both numbers are always drawn, so that recorded seeds keep their runs.
            let drawn_polls = rng.below(4);
            let polls = if rng.below(2) == 0 { 0 } else { drawn_polls };
            if let Some(ended) = sim.pause(Pause { polls, time }, &mut call).await {
                return Some(ended);
            }
            if sim.has_unpolled_futures() && rng.bool() {
                sim.keep(Box::new(call));
                return None;
            }
        }
        match rng.below(12) {
            0 => sim.within(time, call).await,
            _ => sim.maybe_cancel(call).await,
        }
    }

    /// Makes concurrent puts without timeouts.
    pub(super) async fn write_together(&self) -> Result<()> {
        let puts = (0..3).map(|_| self.begin_call(0).put());
        join_all(puts).await.into_iter().collect()
    }

    pub(super) async fn read_all(&self) -> Result<()> {
        for number in 0..self.run.keys {
            self.begin_call(number).get().await?;
        }
        Ok(())
    }

    /// Records the start of a call.
    fn begin_call(&self, number: u64) -> KeyCall {
        let run = self.run;
        let sim = &self.run.sim;
        KeyCall {
            run: run.clone(),
            caller: Caller::new(sim, &self.driver, None),
            client: self.client.clone(),
            number,
            index: run.log().begin(key(number), sim.now()),
            size: 0,
        }
    }
}

impl Run {
    /// Draws a duration between 1/8 and `writes` times the duration of a write.
    fn draw_time(&self, rng: &mut SimRng, writes: u64) -> Duration {
        self.write_time * rng.log_uniform(8..=writes * 64) as u32 / 64
    }
}

/// One call on one key.
struct KeyCall {
    run: Run,
    caller: Caller,
    client: TransactionClient,
    /// The number of its key.
    number: u64,
    /// Its index in the log.
    index: usize,
    /// The size to which its values are padded.
    size: usize,
}

impl KeyCall {
    async fn run_random_operation(mut self, is_paused: bool) -> Result<()> {
        let kind = self.below(16);
        let is_register = !is_counter(self.number);
        match kind {
            0 | 1 => return self.get().await,
            2 if !is_paused => return self.write_under_lock().await,
            3 if is_register => return self.delete().await,
            _ => {}
        }

        let large_one_in = if self.run.sim.on_real_cluster().is_some() {
            60
        } else {
            6
        };
        if self.run.has_large_values && self.below(large_one_in) == 0 {
            self.size = LARGE_SIZES[self.below(LARGE_SIZES.len() as u64) as usize];
        }
        if self.size == ENTRY_BYTES_MAX {
            self.caller = self.caller.given(Given::OversizedValue);
        }

        match kind {
            4..8 if is_register => self.put().await,
            _ => self.update().await,
        }
    }

    async fn get(self) -> Result<()> {
        let client = &self.client;
        let found = call!(self.caller, client.get(key(self.number))).await?;
        self.record_operation(RegisterOp::Read(found.as_deref().map(unpadded)));
        self.end(CallEnd::Read);
        Ok(())
    }

    async fn put(self) -> Result<()> {
        let client = &self.client;
        let value = self.new_value(None);
        self.record_operation(RegisterOp::Write(Some(unpadded(&value))));
        let result = call!(self.caller, client.put(key(self.number), value)).await;
        if result.is_ok() && self.size == ENTRY_BYTES_MAX {
            self.report("oversized value accepted", format!("{result:?}"));
        }
        self.end_write(result)
    }

    async fn delete(self) -> Result<()> {
        let client = &self.client;
        self.record_operation(RegisterOp::Write(None));
        self.end_write(call!(self.caller, client.delete(key(self.number))).await)
    }

    /// Calls `update` or `try_update` with a closure that draws a new decision in each run. Checks
    /// that the result matches the last run.
    async fn update(self) -> Result<()> {
        let client = &self.client;
        let key = key(self.number);
        let may_fail = self.below(2) == 0;
        let refusal = Error::KeyExists { key: key.clone() };
        let mut last_run = None;
        let mut change = |old: Option<Bytes>| {
            let (decision, new) = match self.below(10) {
                0 if may_fail => (Err(refusal.clone()), old.clone()),
                0 | 1 => (Ok(Update::Keep), old.clone()),
                2 if !is_counter(self.number) => (Ok(Update::Delete), None),
                _ => {
                    let value = self.new_value(old.as_deref());
                    (Ok(Update::put(value.clone())), Some(value))
                }
            };
            self.record_operation(match decision {
                Ok(Update::Keep) | Err(_) => RegisterOp::Read(old.as_deref().map(unpadded)),
                Ok(_) => swap(old.as_deref(), new.as_deref()),
            });
            last_run = Some((old, new, decision.clone()));
            decision
        };

        let result = if may_fail {
            call!(self.caller, client.try_update(&key, change)).await
        } else {
            let change = |old| change(old).unwrap_or(Update::Keep);
            call!(self.caller, client.update(&key, change)).await
        };

        let matches_last_run = match (&result, &last_run) {
            (Ok(updated), Some((old, new, Ok(decision)))) => {
                (&updated.previous, &updated.value) == (old, new)
                    && updated.committed.commit_ts.is_none() == (*decision == Update::Keep)
                    && !matches!(decision, Update::Put(value) if value.len() >= ENTRY_BYTES_MAX)
            }
            (Ok(_), _) => false,
            (Err(error), _) => *error != refusal || matches!(last_run, Some((.., Err(_)))),
        };
        if !matches_last_run {
            self.report(
                "wrong result of an update",
                format!("{result:?} after {last_run:?}"),
            );
        }

        match result.map(|updated| updated.committed) {
            Ok(Committed {
                commit_ts: None, ..
            }) => self.end(CallEnd::Read),
            Err(error) if error == refusal => self.end(CallEnd::Read),
            result => return self.end_write(result),
        }
        Ok(())
    }

    /// Keeps the key locked for a while, in a transaction of any commit mode.
    async fn write_under_lock(self) -> Result<()> {
        let sim = &self.run.sim;
        let client = &self.client;
        let key = key(self.number);
        let options = TransactionOptions::pessimistic().lock_timeout(Duration::from_secs(1));
        let options = sim.draw(|rng| options.async_commit(rng.bool()).one_pc(rng.bool()));
        let txn = call!(self.caller, client.begin_with(options)).await?;
        let old = call!(self.caller, txn.get_for_update(&key)).await?;
        sim.sleep(sim.draw(|rng| self.run.draw_time(rng, 8))).await;
        let value = self.new_value(old.as_deref());
        call!(self.caller, txn.put(&key, value.clone())).await?;
        self.record_operation(swap(old.as_deref(), Some(&value)));
        self.end_write(call!(self.caller, txn.commit()).await)
    }

    /// A unique value whose count is one above that of `old`.
    fn new_value(&self, old: Option<&[u8]>) -> Bytes {
        let text = format!("{}/{}", count_of(old) + 1, self.run.log().unique_number());
        let padding = " ".repeat(self.size.saturating_sub(text.len()));
        Bytes::from(text + &padding)
    }

    fn end_write(&self, result: Result<Committed>) -> Result<()> {
        self.end(match &result {
            Ok(committed) => {
                let before = self.run.log().acknowledged_before(self.index);
                check_order(&self.run.sim, *committed, before);
                CallEnd::Committed(committed.commit_ts.unwrap_or_default())
            }
            Err(Error::Undetermined(commit)) => CallEnd::Undetermined(commit.start_ts),
            Err(_) => CallEnd::Failed,
        });
        result.map(drop)
    }

    fn record_operation(&self, operation: RegisterOp) {
        self.run
            .sim
            .log(|| format!("call {} on key {}: {operation:?}", self.index, self.number));
        self.run.log().decide(self.index, operation);
    }

    fn end(&self, end: CallEnd) {
        self.run
            .sim
            .log(|| format!("call {} ends: {end:?}", self.index));
        self.run.log().end(self.index, end, self.run.sim.now());
    }

    fn report(&self, rule: &'static str, detail: String) {
        self.run.sim.report(Violation::new(rule, detail));
    }

    fn below(&self, bound: u64) -> u64 {
        self.run.sim.draw(|rng| rng.below(bound))
    }
}

fn swap(from: Option<&[u8]>, to: Option<&[u8]>) -> RegisterOp {
    RegisterOp::Swap {
        from: from.map(unpadded),
        to: to.map(unpadded),
        swapped: true,
    }
}
