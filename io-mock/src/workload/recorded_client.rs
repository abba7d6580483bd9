//! A client whose calls are recorded in the history, with the results that they returned.

use std::future::Future;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::time::Duration;

use tikv_core::{
    Error, Key, KeyRange, Mode, ProtocolConfig, Result, Snapshot, Timestamp, TransactionClient,
    TransactionOptions, Value,
};

use super::calls::{Caller, call, set};
use super::recorded_transaction::{RecordedTransaction, close_under};
use super::tuning::draw_timeout;
use crate::check::{CheckResult, Violation};
use crate::cluster::key::encode;
use crate::cluster::version::Feature;
use crate::sim::survivors::AnyClient;
use crate::sim::{CoveragePoint, Fault, Sim, SimDriver, SimRng};

/// A client that records its operations for the checkers. After a crash it reconnects as a new
/// client.
pub struct RecordedClient {
    sim: Sim,
    number: u32,
    client: Option<(SimDriver, TransactionClient)>,
    /// A snapshot of the latest version, kept as long as the client.
    latest: Option<Snapshot>,
    /// The timeout of its calls.
    timeout: Option<Duration>,
    /// Its options, if they are not those of the run. It then has metrics, too.
    tuned: Option<Box<ProtocolConfig>>,
    /// The random stream of the client.
    pub rng: SimRng,
}

/// A boxed future of a client's work.
pub type BoxedWork<'a> = Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;

/// A crashing client is polled at most so often.
const POLLS_BEFORE_CRASH: u64 = 40;
/// When a client is closed during a call.
const CLOSED_AFTER_MICROS: RangeInclusive<u64> = 100..=1_000_000;
/// The longest time that a request may take: the default of `RequestConfig::range_timeout`.
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// More conflicts in a row than are plausible.
const CONFLICTS_MAX: u32 = 100;
/// More locks than any transaction has.
const READS_MAX: usize = 64;
/// The time in which a lock is resolved after a read has found it.
const PUT_RIGHT: Duration = Duration::from_secs(5);
/// How long pessimistic transactions wait for locks.
const LOCK_TIMEOUT_MS: RangeInclusive<u64> = 1..=5_000;
const LOCK_TIMEOUT_MAX: Duration = Duration::from_millis(*LOCK_TIMEOUT_MS.end());
/// The longest wait for all servers.
const READY_MAX: Duration = Duration::from_secs(3);
/// The pause between attempts to connect.
const RECONNECT: Duration = Duration::from_millis(200);

impl RecordedClient {
    /// Creates the client with this number.
    pub fn new(sim: &Sim, number: u32) -> Self {
        let mut rng = sim.rng(&format!("client {number}"));
        let timeout = draw_timeout(sim, &mut rng);
        RecordedClient {
            sim: sim.clone(),
            number,
            client: None,
            latest: None,
            timeout,
            tuned: None,
            rng,
        }
    }

    /// Creates the client with this number, without a timeout.
    pub fn without_timeout(sim: &Sim, number: u32) -> Self {
        RecordedClient {
            timeout: None,
            ..RecordedClient::new(sim, number)
        }
    }

    /// Makes later connections with these options, and with metrics.
    pub(super) fn tune(&mut self, config: ProtocolConfig) {
        self.tuned = Some(Box::new(config));
    }

    /// The number of the client.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The simulation.
    pub fn sim(&self) -> &Sim {
        &self.sim
    }

    /// Connects if necessary and returns the client.
    pub async fn client(&mut self) -> TransactionClient {
        self.connected().await.1
    }

    /// Connects if necessary and returns the client, without a timeout, and its driver.
    pub(super) async fn connected(&mut self) -> (SimDriver, TransactionClient) {
        loop {
            if let Some((driver, client)) = &self.client
                && driver.is_open()
            {
                return (driver.clone(), client.clone());
            }
            let driver = self.sim.driver();
            let config = self.tuned.as_deref().cloned();
            let config = config.inspect(|_| driver.count_failures());
            let config = config.unwrap_or_else(|| self.sim.client_config());
            let (shared, pd) = (self.sim.share(&driver), self.sim.pd_endpoints());
            match TransactionClient::connect_on(shared, pd, config.clone()).await {
                Ok(client) => {
                    let (driver, client) = match self.pair() {
                        Some(pair) => self.sim.shared_clients.open_or(pair, (driver, client)),
                        None => (driver, client),
                    };
                    let survivor = AnyClient::Transactional(client.clone());
                    self.sim.offer_survivor(survivor, &driver, &config);
                    self.latest = Some(client.snapshot_at(Timestamp::MAX));
                    self.client = Some((driver, client));
                }
                // PD may be unreachable, but not for ever.
                Err(_) => self.sim.sleep(RECONNECT).await,
            }
        }
    }

    /// The number of the pair of tasks that share this client, on a real cluster.
    fn pair(&self) -> Option<u32> {
        let tasks = self.sim.on_real_cluster()?.clients;
        (1..=tasks)
            .contains(&self.number)
            .then(|| self.number % tasks.div_ceil(2))
    }

    fn is_closed(&self) -> bool {
        self.client.as_ref().is_some_and(|it| !it.0.is_open())
    }

    /// Connects if necessary and returns the client with its timeout, for calls that are not
    /// recorded.
    pub(super) async fn with_own_timeout(&mut self) -> (Caller, TransactionClient) {
        let (driver, mut client) = self.connected().await;
        if let Some(timeout) = self.timeout {
            client = client.with_timeout(timeout);
        }
        (Caller::new(&self.sim, &driver, self.timeout), client)
    }

    /// Starts an optimistic transaction.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    pub async fn begin(&mut self) -> Result<RecordedTransaction> {
        let options = TransactionOptions::optimistic();
        self.begin_with(Mode::Optimistic, options).await
    }

    /// Starts an optimistic or a pessimistic transaction, chosen at random.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    pub async fn begin_any(&mut self) -> Result<RecordedTransaction> {
        match self.rng.below(3) {
            0 => self.begin_pessimistic().await,
            _ => self.begin().await,
        }
    }

    /// Starts a pessimistic transaction.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    pub async fn begin_pessimistic(&mut self) -> Result<RecordedTransaction> {
        // TiKV finds no deadlock with an optimistic transaction: one of them has to give up.
        let wait = Duration::from_millis(self.rng.log_uniform(LOCK_TIMEOUT_MS));
        let options = TransactionOptions::pessimistic();
        let options = set!(self.sim, options.lock_timeout(wait));
        self.begin_with(Mode::Pessimistic, options).await
    }

    /// Starts a pipelined transaction, or an optimistic one while a store lacks them.
    ///
    /// # Errors
    ///
    /// PD returned no timestamp in time.
    pub async fn begin_pipelined(&mut self) -> Result<RecordedTransaction> {
        let options = TransactionOptions::pipelined();
        match self.begin_with(Mode::Pipelined, options).await {
            Err(Error::Unsupported(_)) => self.begin().await,
            begun => begun,
        }
    }

    async fn begin_with(
        &mut self,
        mode: Mode,
        options: TransactionOptions,
    ) -> Result<RecordedTransaction> {
        let (driver, mut client) = self.connected().await;
        if let Some(timeout) = self.timeout {
            client = client.with_timeout(timeout);
        }
        let id = self.sim.history().lock().begin(self.number, self.sim.now());
        let options = self.sim.draw(|rng| {
            let options = options.async_commit(rng.bool());
            options.one_pc(rng.bool())
        });
        let caller = Caller::new(&self.sim, &driver, self.timeout).given(mode);
        let inner = call!(caller, client.begin_with(options)).await?;
        let start_ts = inner.start_timestamp();
        self.sim.history().lock().began(id, start_ts);
        self.sim.note_timestamp(driver.client_id(), start_ts);
        if inner.mode() == Mode::Pessimistic {
            self.sim.history().lock().mark_pessimistic(id);
        }
        Ok(RecordedTransaction::new(
            &self.sim, driver, caller, id, inner,
        ))
    }

    /// Reads the latest versions of keys, one after the other.
    ///
    /// # Errors
    ///
    /// As [`Snapshot::get`].
    pub async fn read_latest(&mut self, keys: &[Key]) -> Result<()> {
        self.client().await;
        let Some(latest) = self.latest.clone() else {
            return Ok(());
        };
        let caller = Caller::without_timeout(&self.sim);
        for key in keys {
            read_latest(&self.sim, &caller, self.number, &latest, key).await?;
        }
        Ok(())
    }

    /// Waits a short time for all servers.
    pub async fn ready(&mut self) {
        let time = self.rng.duration(Duration::ZERO..=READY_MAX);
        let (driver, client) = self.connected().await;
        let caller = Caller::new(&self.sim, &driver, Some(time));
        // Fails in most cases while faults happen.
        let _ = call!(caller, client.ready(time)).await;
    }

    /// Runs `work`, during which the client may crash or be closed. A crash drops the work. Closing
    /// the client makes its calls fail.
    pub async fn run_or_crash<'a, F, Fut>(&'a mut self, work: F)
    where
        F: FnOnce(&'a mut RecordedClient) -> Fut,
        Fut: Future<Output = ()>,
    {
        if !self.sim.should_inject(Fault::ClientCrash) {
            return work(self).await;
        }
        let sim = self.sim.clone();
        let driver = self.connected().await.0;
        if self.rng.bool() {
            let time = Duration::from_micros(self.rng.log_uniform(CLOSED_AFTER_MICROS));
            return close_under(&sim, &driver, time, work(self)).await;
        }
        let polls = self.rng.below(POLLS_BEFORE_CRASH);
        let ended = sim.cancel_after(polls, work(self)).await;
        driver.crash();
        sim.hit(CoveragePoint::ClientCrashed);
        sim.log(|| format!("{} crashes ({ended:?})", driver.client_id()));
    }

    /// Waits until faults have ended. Then `work` must succeed, possibly after some conflicts.
    ///
    /// # Errors
    ///
    /// It fails for another reason, or has too many conflicts.
    pub async fn must_succeed_after_faults<F>(&mut self, mut work: F) -> CheckResult
    where
        F: for<'a> FnMut(&'a mut RecordedClient) -> BoxedWork<'a>,
    {
        self.sim.faults_ended().await;
        self.timeout = None;
        let all_answered = self.sim.now() + ATTEMPT_MAX;
        let mut conflicts = 0;
        while conflicts < CONFLICTS_MAX {
            let began = self.sim.now();
            match work(self).await {
                Ok(()) => return Ok(()),
                // The other task has completed a crash that it began during the faults.
                Err(_) if self.pair().is_some() && self.is_closed() => conflicts += 1,
                // A pessimistic transaction may wait for a short time only.
                Err(Error::Locked(lock)) if lock.waited <= LOCK_TIMEOUT_MAX * 2 => {
                    self.think().await
                }
                // The lock's owner may be waiting for a response that was lost before the faults
                // ended.
                Err(Error::Locked(_)) if began < all_answered => conflicts += 1,
                Err(error) if error.is_retryable() => {
                    conflicts += 1;
                    self.think().await;
                }
                Err(error) => {
                    let detail = format!("client {} fails without faults: {error}", self.number);
                    return Err(Violation::new("not live after faults ended", detail));
                }
            }
        }
        let detail = format!("client {} has too many conflicts", self.number);
        Err(Violation::new("not live after faults ended", detail))
    }

    /// Reads a range until no lock is left in it, after faults have ended.
    ///
    /// Each read resolves at least one lock of each transaction. It may skip the others, since it
    /// knows their status.
    ///
    /// # Errors
    ///
    /// A read failed, or a lock is left.
    pub async fn resolve_all_locks(&mut self, range: &KeyRange) -> Result<(), Violation> {
        let mut reads = READS_MAX;
        loop {
            let txn = self.begin().await?;
            txn.scan(range, usize::MAX, false, 256).await?;
            txn.rollback().await?;
            // Locks are resolved in the background.
            self.sim.sleep(PUT_RIGHT).await;
            let verdict = self.sim.check().no_leftover_locks(range);
            if verdict.is_ok() || reads == 0 {
                return verdict;
            }
            reads -= 1;
            self.lock_what_reads_ignore(range).await?;
        }
    }

    /// Locks the keys with left locks that reads do not wait for, which resolves these.
    async fn lock_what_reads_ignore(&mut self, range: &KeyRange) -> Result<()> {
        let check = self.sim.check();
        let left = check.ground_truth().locks.iter();
        let left = left.filter(|lock| !lock.blocks_reads && range.contains(&lock.key));
        let keys: Vec<Key> = left.map(|lock| lock.key.clone()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        let (client, caller) = (self.client().await, Caller::without_timeout(&self.sim));
        let txn = call!(caller, client.begin_pessimistic()).await?;
        call!(caller, txn.lock_keys(keys)).await?;
        call!(caller, txn.rollback()).await
    }

    /// Sleeps for a short think time between operations.
    pub async fn think(&mut self) {
        let time = self
            .rng
            .duration(Duration::ZERO..=Duration::from_millis(60));
        self.sim.sleep(time).await;
    }
}

/// Reads the latest version of a key, and records it unless a store is known to return an older
/// one.
pub(super) async fn read_latest(
    sim: &Sim,
    caller: &Caller,
    client: u32,
    latest: &Snapshot,
    key: &Key,
) -> Result<()> {
    // Such a store misses a one-phase commit that it has acknowledged and not applied yet.
    let may_be_stale = !sim
        .oldest_store_version()
        .has(Feature::LatestReadWaitsForOnePhase)
        && sim.config().faults.faults().contains(Fault::AsyncApply)
        && sim.with_cluster(|cluster, _| {
            let region = cluster.regions().find(&encode(key));
            region.is_some_and(|region| !region.unapplied_writes.is_empty())
        });
    let invoked = sim.now();
    let value = call!(caller, latest.get(key.clone())).await?;
    let value = value.map(Value::from);
    if !may_be_stale {
        let mut history = sim.history().lock();
        history.read_latest(client, invoked, key.clone(), value);
    }
    Ok(())
}
