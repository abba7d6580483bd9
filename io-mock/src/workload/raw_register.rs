//! Clients that read, write and delete a few raw keys, alone and in batches. In some runs all of
//! them use atomic writes and compare-and-swap.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tikv_core::{Key, RawClient, Result, Value};

use super::calls::{Caller, call, set};
use super::under_faults;
use crate::check::{CheckResult, Violation};
use crate::sim::survivors::AnyClient;
use crate::sim::{CoveragePoint, Fault, Sim, SimDriver, SimRng};

/// How often a write is repeated once no faults happen any more.
const ATTEMPTS_MAX: u32 = 5;
const KEYS: u64 = 12;

fn key(number: u64) -> Key {
    Key::from(format!("raw/{number:02}"))
}

/// Keys at which regions may start.
pub(super) fn split_keys() -> Vec<Bytes> {
    (0..KEYS).map(|number| key(number).into_bytes()).collect()
}

/// Runs the workload and all its checks.
///
/// # Errors
///
/// The first violation.
pub async fn run(sim: Sim) -> CheckResult {
    let rng = &mut sim.rng("raw register");
    let clients = sim.limit_clients(rng.range(1..=6) as u32);
    let calls = sim.limit_operations(rng.log_uniform(10..=80));
    under_faults(&sim, clients, |number| {
        Client::new(&sim, number).work(calls)
    })
    .await?;
    let check = sim.check();
    check.protocol_checks()?;
    check.raw_calls()
}

struct Client {
    sim: Sim,
    number: u32,
    raw: Option<(SimDriver, RawClient)>,
    /// The timeout of its calls.
    timeout: Option<Duration>,
    /// The random stream for compare-and-swap; `None` in runs without.
    swaps: Option<SimRng>,
    rng: SimRng,
    written: u64,
}

const RECONNECT: Duration = Duration::from_millis(200);
const POLLS_BEFORE_CRASH: u64 = 20;
/// Some clients have a timeout.
const TIMEOUT_MS: RangeInclusive<u64> = 10..=10_000;

impl Client {
    fn new(sim: &Sim, number: u32) -> Self {
        let rng = sim.rng(&format!("client {number}"));
        let swaps = sim.rng("swaps").bool();
        let mut patience = sim.rng(&format!("timeout of client {number}"));
        let millis = patience.log_uniform(TIMEOUT_MS);
        Client {
            sim: sim.clone(),
            number,
            raw: None,
            timeout: patience.bool().then_some(Duration::from_millis(millis)),
            swaps: swaps.then(|| sim.rng(&format!("swaps of client {number}"))),
            rng,
            written: 0,
        }
    }

    async fn work(mut self, calls: u64) -> CheckResult {
        for _ in 0..calls {
            if self.sim.should_inject(Fault::ClientCrash) {
                let polls = self.rng.below(POLLS_BEFORE_CRASH);
                let driver = self.connected().await.0;
                let sim = self.sim.clone();
                if let Some(verdict) = sim.cancel_after(polls, self.call()).await {
                    verdict?;
                }
                driver.crash();
                self.raw = None;
                sim.hit(CoveragePoint::ClientCrashed);
            } else {
                self.call().await?;
            }
            let pause = self
                .rng
                .duration(Duration::ZERO..=Duration::from_millis(40));
            self.sim.sleep(pause).await;
        }
        // After faults have ended, every call must succeed.
        self.sim.faults_ended().await;
        self.timeout = None;
        for number in 0..KEYS {
            let recovered = async {
                let mut attempts = ATTEMPTS_MAX;
                // An atomic write that meets an outdated route is not repeated by the client.
                while let Err(error) = self.put(key(number)).await {
                    attempts -= 1;
                    if !error.is_undetermined() || attempts == 0 {
                        return Err(error);
                    }
                    // A forwarded write to a store that has moved fails until the client asks PD
                    // for its address, after five health checks in 2.5 s.
                    self.sim.sleep(Duration::from_secs(3)).await;
                }
                self.get(key(number)).await
            };
            recovered.await.map_err(|error| {
                let detail = format!("client {} fails without faults: {error}", self.number);
                Violation::new("not live after faults ended", detail)
            })?;
        }
        Ok(())
    }

    async fn raw(&mut self) -> (Caller, RawClient) {
        let (driver, raw) = self.connected().await;
        (Caller::new(&self.sim, &driver, self.timeout), raw)
    }

    async fn connected(&mut self) -> (SimDriver, RawClient) {
        loop {
            if let Some((driver, raw)) = &self.raw {
                let raw = match self.timeout {
                    Some(timeout) => set!(self.sim, raw.with_timeout(timeout)),
                    None => raw.clone(),
                };
                return (driver.clone(), raw);
            }
            let driver = self.sim.driver();
            match self.sim.raw_client_on(&driver).await {
                Ok(raw) => {
                    let (survivor, config) =
                        (AnyClient::Raw(raw.clone()), self.sim.client_config());
                    self.sim.offer_survivor(survivor, &driver, &config);
                    let raw = match self.swaps {
                        Some(_) => set!(self.sim, raw.with_atomic()),
                        None => raw,
                    };
                    self.raw = Some((driver, raw));
                }
                Err(_) => self.sim.sleep(RECONNECT).await,
            }
        }
    }

    /// Makes one call, which may fail.
    async fn call(&mut self) -> CheckResult {
        let sim = self.sim.clone();
        let key = key(self.rng.below(KEYS));
        if self.swaps.as_mut().is_some_and(|swaps| swaps.below(4) > 0) {
            return self.swap(key).await;
        }
        match self.rng.below(8) {
            0 => drop(self.delete(key).await),
            1 => drop(self.batch_put().await),
            2..=4 => drop(self.put(key).await),
            _ => drop(sim.maybe_cancel(self.get(key)).await),
        }
        Ok(())
    }

    /// Replaces the value of a key, or deletes it, unless another client is faster.
    async fn swap(&mut self, key: Key) -> CheckResult {
        let (caller, raw) = self.raw().await;
        let Ok(from) = call!(caller, raw.get(key.clone())).await else {
            return Ok(());
        };
        let from = from.map(Value::from);
        let deletes =
            from.is_some() && self.swaps.as_mut().is_some_and(|swaps| swaps.below(4) == 0);
        let to = (!deletes).then(|| self.value());
        let now = self.sim.now();
        let id = {
            let (key, from, to) = (key.clone(), from.clone(), to.clone());
            self.sim
                .history()
                .lock()
                .raw_swap(self.number, now, key, from, to)
        };
        let call = async {
            match to.clone() {
                Some(to) => call!(caller, raw.compare_and_swap(key, from.clone(), to)).await,
                None => {
                    let from = from.clone().unwrap_or_default();
                    call!(caller, raw.compare_and_delete(key, from)).await
                }
            }
        };
        let Some(Ok(swap)) = self.sim.maybe_cancel(call).await else {
            return Ok(());
        };
        let now = self.sim.now();
        if swap.swapped {
            self.sim.history().lock().raw_write_ok(id, now);
            return Ok(());
        }
        let held = swap.previous.map(Value::from);
        if held == from || (to.is_some() && held == to) {
            let detail = format!(
                "client {} could not replace {from:?} by {to:?} because of {held:?}",
                self.number
            );
            return Err(Violation::new("CAS applied but reported refused", detail));
        }
        self.sim.history().lock().raw_swap_refused(id, now, held);
        Ok(())
    }

    fn value(&mut self) -> Value {
        self.written += 1;
        match (self.number, self.written) {
            // Only once: the checks tell writes apart by their values.
            (1, 2) => Value::default(),
            (number, written) => format!("{number}.{written}").into(),
        }
    }

    async fn get(&mut self, key: Key) -> Result<()> {
        let (caller, raw) = self.raw().await;
        let invoked = self.sim.now();
        let value = call!(caller, raw.get(key.clone())).await?;
        let value = value.map(Value::from);
        let now = self.sim.now();
        self.sim
            .history()
            .lock()
            .raw_read(self.number, invoked, now, key, value);
        Ok(())
    }

    async fn put(&mut self, key: Key) -> Result<()> {
        let (caller, raw) = self.raw().await;
        let value = self.value();
        self.write(
            vec![(key.clone(), Some(value.clone()))],
            call!(caller, raw.put(key, value)),
        )
        .await
    }

    async fn delete(&mut self, key: Key) -> Result<()> {
        let (caller, raw) = self.raw().await;
        self.write(vec![(key.clone(), None)], call!(caller, raw.delete(key)))
            .await
    }

    async fn batch_put(&mut self) -> Result<()> {
        let (caller, raw) = self.raw().await;
        // Each key once: TiKV writes only the last of several values for a key.
        let first = self.rng.below(KEYS);
        let count = self.rng.range(1..=KEYS / 2);
        let pairs: Vec<(Key, Value)> = (0..count)
            .map(|n| (key((first + n) % KEYS), self.value()))
            .collect();
        let writes = pairs
            .iter()
            .map(|(key, value)| (key.clone(), Some(value.clone())))
            .collect();
        self.write(writes, call!(caller, raw.batch_put(pairs)))
            .await
    }

    /// Makes a write call and records it.
    async fn write(
        &mut self,
        writes: Vec<(Key, Option<Value>)>,
        call: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let invoked = self.sim.now();
        let mut ids = Vec::new();
        for (key, value) in writes {
            ids.push(
                self.sim
                    .history()
                    .lock()
                    .raw_write(self.number, invoked, key, value),
            );
        }
        let Some(result) = self.sim.maybe_cancel(call).await else {
            return Ok(());
        };
        result?;
        let now = self.sim.now();
        for id in ids {
            self.sim.history().lock().raw_write_ok(id, now);
        }
        Ok(())
    }
}
