//! A client of the workload: its connections, and the errors that its calls may return.

use std::fmt::Debug;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tikv_core::{
    Committed, Error, ErrorKind, Key, KeyMode, ProtocolConfig, RawClient, Regions, Result,
    Transaction, TransactionClient,
};

use super::Task;
use super::data::{Data, Layout};
use crate::check::Violation;
use crate::sim::survivors::AnyClient;
use crate::sim::{Sim, SimDriver, SimRng};
use crate::workload::calls::{Caller, call, set, start};
use crate::workload::tuning;

/// Some clients have a timeout.
const TIMEOUT_MS: RangeInclusive<u64> = 10..=10_000;
/// How long `ready` waits, and how long `close` waits for background work.
const PATIENCE: Duration = Duration::from_secs(10);

/// A client. It connects when it needs to, and all its connections share one driver.
pub(super) struct Admin {
    pub(super) sim: Sim,
    pub(super) data: Arc<Data>,
    pub(super) number: u32,
    /// The number of its task, for keys and names that no late request of an earlier task has.
    pub(super) round: u64,
    pub(super) rng: SimRng,
    pub(super) timeout: Option<Duration>,
    pub(super) is_atomic: bool,
    /// The number of commits that may still send prewrites in the background.
    pub(super) unfinished_commits: u32,
    /// Whether it has options other than the defaults.
    pub(super) is_tuned: bool,
    pub(super) config: ProtocolConfig,
    driver: SimDriver,
    transactions: Option<TransactionClient>,
    without_keyspace: Option<TransactionClient>,
    raw: Option<RawClient>,
}

impl Admin {
    pub(super) fn new(data: &Arc<Data>, number: u32) -> Self {
        let sim = &data.sim;
        let mut rng = sim.rng(&format!("client {number}"));
        let timeout = Duration::from_millis(rng.log_uniform(TIMEOUT_MS));
        let mut config = sim.client_config();
        config.stores.max_in_flight = NonZeroU32::new(rng.below(4) as u32);
        let (driver, is_tuned) = (sim.driver(), tuning::is_tuned(sim.config().seed));
        if is_tuned {
            tuning::cluster(&mut config, &mut rng);
            tuning::transactions(&mut config, &mut rng);
            config.txn.lock_timeout = Duration::from_millis(rng.log_uniform(1..=2_000));
            driver.count_failures();
        }
        Admin {
            is_tuned,
            sim: sim.clone(),
            data: data.clone(),
            number,
            round: 0,
            timeout: rng.bool().then_some(timeout),
            is_atomic: rng.bool(),
            unfinished_commits: 0,
            rng,
            config,
            driver,
            transactions: None,
            without_keyspace: None,
            raw: None,
        }
    }

    pub(super) fn caller(&self) -> Caller {
        Caller::new(&self.sim, &self.driver, self.timeout)
    }

    /// The caller of calls whose timeout applies to each page or region.
    pub(super) fn caller_of_steps(&self) -> Caller {
        Caller::new(&self.sim, &self.driver, None)
    }

    fn connector(&self) -> Caller {
        Caller::new(&self.sim, &self.driver, Some(self.config.connect_timeout))
    }

    pub(super) async fn connect(&self, config: ProtocolConfig) -> Result<TransactionClient> {
        let (driver, pd) = (self.sim.share(&self.driver), self.sim.pd_endpoints());
        let caller = self.connector();
        call!(caller, TransactionClient::connect_on(driver, pd, config)).await
    }

    fn limited(&self, client: &TransactionClient) -> TransactionClient {
        let limited = self
            .timeout
            .map(|time| set!(self.sim, client.with_timeout(time)));
        limited.unwrap_or_else(|| client.clone())
    }

    pub(super) async fn transactions(&mut self) -> Result<TransactionClient> {
        let client = match self.transactions.clone() {
            Some(client) => client,
            None => {
                let client = self.connect(self.config.clone()).await?;
                let survivor = AnyClient::Transactional(client.clone());
                self.sim
                    .offer_survivor(survivor, &self.driver, &self.config);
                client
            }
        };
        self.transactions = Some(client.clone());
        Ok(self.limited(&client))
    }

    pub(super) async fn without_keyspace(&mut self) -> Result<TransactionClient> {
        let mut config = self.config.clone();
        config.keyspace = None;
        let client = match self.without_keyspace.clone() {
            Some(client) => client,
            None => self.connect(config).await?,
        };
        self.without_keyspace = Some(client.clone());
        Ok(self.limited(&client))
    }

    pub(super) async fn raw(&mut self) -> Result<RawClient> {
        let mut raw = match self.raw.clone() {
            Some(raw) => raw,
            None => {
                let (driver, pd) = (self.sim.share(&self.driver), self.sim.pd_endpoints());
                let (caller, config) = (self.connector(), self.config.clone());
                let raw = call!(caller, RawClient::connect_on(driver, pd, config)).await?;
                let survivor = AnyClient::Raw(raw.clone());
                self.sim
                    .offer_survivor(survivor, &self.driver, &self.config);
                raw
            }
        };
        self.raw = Some(raw.clone());
        if self.is_atomic {
            raw = set!(self.sim, raw.with_atomic());
        }
        let limited = self.timeout.map(|timeout| raw.with_timeout(timeout));
        Ok(limited.unwrap_or(raw))
    }

    /// A key that no other task has. It is in the regions of the jobs of client `number`, and
    /// outside of their range.
    pub(super) fn new_key(&self, number: u64) -> Key {
        Key::from(format!("job/{number}.{}.{}", self.number, self.round))
    }

    /// Commits. After an error, the commit may go on in the background.
    pub(super) async fn commit(&mut self, txn: Transaction) -> Result<Committed> {
        let caller = self.caller();
        self.unfinished_commits += 1;
        let committed = call!(caller, txn.commit()).await?;
        self.unfinished_commits -= 1;
        Ok(committed)
    }

    /// Closes a client that a task has connected for itself.
    pub(super) async fn close(&self, client: &TransactionClient) {
        client.clone().close(PATIENCE).await;
    }

    /// One of the kinds of data that the cluster has.
    fn some_mode(&mut self) -> KeyMode {
        match self.data.layout {
            Layout::OnlyRaw => KeyMode::Raw,
            Layout::Keyspaces if self.rng.bool() => KeyMode::Raw,
            Layout::Keyspaces | Layout::OnlyTransactions => KeyMode::Txn,
        }
    }

    /// The regions of raw data or of transactions.
    pub(super) async fn regions(&mut self) -> Result<(KeyMode, Regions)> {
        Ok(match self.some_mode() {
            KeyMode::Raw => (KeyMode::Raw, self.raw().await?.regions()),
            KeyMode::Txn => (KeyMode::Txn, self.transactions().await?.regions()),
        })
    }

    /// Waits for all servers, and closes a client. Its clones must be closed, too.
    pub(super) async fn reconnect(&mut self) -> Result<()> {
        let caller = Caller::new(&self.sim, &self.driver, Some(PATIENCE));
        let regions = match self.some_mode() {
            KeyMode::Raw => {
                let (raw, regions) = self.raw().await.map(|raw| (raw.clone(), raw.regions()))?;
                call!(caller, raw.ready(PATIENCE)).await?;
                self.raw = None;
                start!(self.sim, raw.close(PATIENCE)).await;
                regions
            }
            KeyMode::Txn => {
                let client = self.transactions().await?;
                let regions = client.regions();
                call!(caller, client.ready(PATIENCE)).await?;
                self.transactions = None;
                start!(self.sim, client.close(PATIENCE)).await;
                regions
            }
        };
        let later = regions.stores().await.err();
        self.expect("a call after `close`", later, Some(Error::Closed));
        Ok(())
    }

    /// Reports an error that no fault explains.
    pub(super) fn check_error(&self, task: Task, error: &Error) {
        let rule = match error {
            Error::TooManyRequests { .. } if self.unfinished_commits == 0 => {
                "one call exceeds max_in_flight"
            }
            Error::InvalidArgument { .. } | Error::Protocol { .. } => "unexpected error",
            _ => return,
        };
        let detail = format!("{task:?} of client {}: {error}", self.number);
        self.sim.report(Violation::new(rule, detail));
    }

    /// Reports a result that is not the expected one.
    pub(super) fn expect<T: PartialEq + Debug>(&self, what: &str, found: T, expected: T) {
        self.require(found == expected, || {
            format!("{what} gave {found:?}, not {expected:?}")
        });
    }

    /// Reports the result of a call that the cluster can't serve, unless that or a fault has made
    /// it fail.
    pub(super) fn expect_aborted<T: Debug>(&self, what: &str, result: Result<T>) {
        let is_right = result
            .as_ref()
            .is_err_and(|error| matches!(error, Error::Aborted { .. }) || self.may_be_fault(error));
        self.require(is_right, || format!("{what} gave {result:?}"));
    }

    /// Whether a fault or a limit of this client can have caused an error.
    pub(super) fn may_be_fault(&self, error: &Error) -> bool {
        match error {
            // A request to a store is sent once, and its deadline is a failure of that store.
            Error::DeadlineExceeded(_) | Error::Transport(_) if self.timeout.is_some() => true,
            Error::Undetermined(it) if matches!(it.cause, Error::DeadlineExceeded(_)) => {
                self.may_be_fault(&it.cause)
            }
            Error::TooManyRequests { .. } => self.unfinished_commits > 0,
            _ if self.sim.is_fault_free() => false,
            _ => {
                let kinds = [ErrorKind::Server, ErrorKind::Undetermined];
                error.is_temporary() || kinds.contains(&error.kind())
            }
        }
    }

    /// Reports a wrong result unless a condition holds.
    pub(super) fn require(&self, holds: bool, detail: impl FnOnce() -> String) {
        if !holds {
            let now = self.sim.now().as_millis();
            let detail = format!("client {} at {now} ms: {}", self.number, detail());
            self.sim.report(Violation::new("wrong result", detail));
        }
    }
}
