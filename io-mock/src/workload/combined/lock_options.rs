//! The options of a transaction that decide how it keeps its locks and treats those of others.
//!
//! They change no result that the model knows, so their effect is checked on the requests.

use tikv_core::interceptor::{InterceptedRequest, Interceptor};
use tikv_core::wire::Command;
use tikv_core::{Mode, Result, Transaction, TransactionOptions};

use super::caller::Caller;
use crate::check::Violation;
use crate::sim::Sim;
use crate::workload::calls::set;

/// The requests that the options of a transaction forbid.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Forbidden {
    heartbeats: bool,
    /// Those that ask whether another transaction has ended.
    status_checks: bool,
}

impl Caller {
    /// Sometimes adds options that are valid for the mode, and for `transact` if it is managed.
    pub(super) fn add_lock_options(
        &self,
        mut options: TransactionOptions,
        mode: Mode,
        is_managed: bool,
    ) -> (TransactionOptions, Forbidden) {
        let (sim, mut forbidden) = (&self.run.sim, Forbidden::default());
        // In a run without faults, no lock may expire.
        if mode != Mode::Pipelined && !sim.is_fault_free() && self.is_extra() {
            options = set!(sim, options.heartbeats(false));
            forbidden.heartbeats = true;
        }
        if !is_managed && self.is_extra() {
            options = set!(sim, options.fail_on_locks(true));
            forbidden.status_checks = true;
        }
        if self.is_extra() {
            let wait = self.draw(|rng, mix| mix.lock_timeout(rng));
            options = set!(sim, options.commit_lock_timeout(wait));
        }
        if mode == Mode::Pessimistic && self.is_extra() {
            options = set!(sim, options.fail_on_expired_locks(true));
        }
        if mode == Mode::Pipelined && self.is_extra() {
            let (requests, regions) = (1 + self.below(3) as usize, 1 + self.below(3) as usize);
            let ratio = self.below(4) as f64 / 8.0;
            options = set!(sim, options.flush_concurrency(requests));
            options = set!(sim, options.resolve_concurrency(regions));
            options = set!(sim, options.write_throttle(ratio));
        }
        (options, forbidden)
    }
}

impl Forbidden {
    /// Reports each such request of a transaction.
    pub(super) fn watch(self, sim: &Sim, txn: &Transaction) {
        if self.heartbeats || self.status_checks {
            txn.add_interceptor(Watcher {
                sim: sim.clone(),
                start_ts: txn.start_timestamp().as_u64(),
                forbidden: self,
            });
        }
    }
}

struct Watcher {
    sim: Sim,
    start_ts: u64,
    forbidden: Forbidden,
}

impl Interceptor for Watcher {
    fn before_request(&self, request: &mut InterceptedRequest<'_>) -> Result<()> {
        let is_forbidden = match request.message() {
            Command::TxnHeartBeat(_) => self.forbidden.heartbeats,
            Command::CheckTxnStatus(check) => {
                self.forbidden.status_checks && check.lock_ts != self.start_ts
            }
            _ => false,
        };
        if is_forbidden {
            let (start_ts, command) = (self.start_ts, request.info.command);
            let detail = format!(
                "transaction {start_ts} sends {command}: {:?}",
                self.forbidden
            );
            self.sim.report(Violation::new("option ignored", detail));
        }
        Ok(())
    }
}
