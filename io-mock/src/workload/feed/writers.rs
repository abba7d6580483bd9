//! Clients that write in every commit mode, and that may crash at any step of a commit.

use std::time::Duration;

use tikv_core::{Key, Mode, Result, Value};

use super::{Plan, keys, sleep_under_faults};
use crate::sim::{CoveragePoint, Fault};
use crate::workload::recorded_client::RecordedClient;
use crate::workload::recorded_transaction::RecordedTransaction;

/// The longest value that a lock or a write record contains.
const SHORT_VALUE_MAX: u64 = 255;
/// The longest pause after a flush. It lets a scan begin between two writes of one key.
const FLUSH_PAUSE_MS_MAX: u64 = 1_500;
/// A commit of a few keys takes about so many messages.
const MESSAGES_OF_COMMIT: u32 = 10;

/// Runs transactions while faults last. It resolves no locks afterwards: that is left to the feeds.
pub(super) async fn run(client: RecordedClient, plan: Plan) {
    let sim = client.sim().clone();
    let mut writer = Writer {
        client,
        values: 0,
        plan,
    };
    let transactions = writer.plan.transactions;
    let pause = sim.config().fault_duration / transactions.max(1) as u32;
    let may_crash = sim.config().faults.faults().contains(Fault::ClientCrash);
    for left in (0..transactions).rev() {
        let time = writer.client.rng.duration_with_mean(pause);
        let is_last = !sleep_under_faults(&sim, writer.plan.faults_end, time).await || left == 0;
        let one_in = if is_last { 2 } else { 12 };
        let crashes = may_crash && writer.client.rng.below(one_in) == 0;
        // It may fail; the next one tries something else.
        let _ = writer.transact(crashes).await;
        if is_last {
            break;
        } else if writer.plan.keys.has_raw_prefix && writer.client.rng.below(8) == 0 {
            let _ = writer.write_raw_prefix().await;
        } else if writer.client.rng.below(4) == 0 {
            let _ = writer.commit_and_fail().await;
        }
    }
}

struct Writer {
    client: RecordedClient,
    /// The number of values so far, which makes each one unique.
    values: u64,
    plan: Plan,
}

impl Writer {
    async fn transact(&mut self, crashes: bool) -> Result<()> {
        let sim = self.client.sim().clone();
        let driver = self.client.connected().await.0;
        let txn = match self.client.rng.below(100) < self.plan.pipelined_percent {
            true => self.client.begin_pipelined().await?,
            false => self.client.begin_any().await?,
        };
        let count = self.client.rng.log_uniform(1..=self.plan.keys_per_txn);
        let keys = (0..count).map(|_| self.plan.keys.pick(&mut self.client.rng));
        let keys = Vec::from_iter(keys);
        self.change(&txn, &keys).await?;
        if txn.inner().mode() == Mode::Pipelined {
            self.rewrite(&txn, &keys).await?;
        }
        if self.client.rng.below(10) == 0 {
            return txn.rollback().await;
        } else if !crashes {
            return txn.commit().await;
        }
        let longest = sim.config().latency.typical * MESSAGES_OF_COMMIT;
        let time = self.client.rng.duration(Duration::ZERO..=longest);
        let ended = sim.within(time, txn.commit()).await;
        driver.crash();
        sim.hit(CoveragePoint::ClientCrashed);
        sim.log(|| format!("{} crashes ({ended:?})", driver.client_id()));
        Ok(())
    }

    /// Commits two keys, and at once tries to insert the first and to write the second again. That
    /// rolls back a secondary key which has a commit just before the start timestamp.
    async fn commit_and_fail(&mut self) -> Result<()> {
        let mut keys = [(); 2].map(|()| self.plan.keys.pick(&mut self.client.rng));
        keys.sort();
        for must_fail in [false, true] {
            let txn = self.client.begin_any().await?;
            match must_fail {
                true => txn.insert(&keys[0], self.value(&txn)).await?,
                false => txn.put(&keys[0], self.value(&txn)).await?,
            }
            txn.put(&keys[1], self.value(&txn)).await?;
            txn.commit().await?;
        }
        Ok(())
    }

    /// Writes keys that begin with `r` so often that a feed in their region has to split it.
    async fn write_raw_prefix(&mut self) -> Result<()> {
        for key in keys::with_raw_prefix().chain(keys::with_raw_prefix()) {
            let txn = self.client.begin_any().await?;
            txn.put(&key, self.value(&txn)).await?;
            txn.commit().await?;
            self.client.think().await;
        }
        Ok(())
    }

    async fn change(&mut self, txn: &RecordedTransaction, keys: &[Key]) -> Result<()> {
        for key in keys {
            match self.client.rng.below(8) {
                0 => txn.delete(key).await?,
                1 if txn.inner().mode() != Mode::Pipelined => txn.lock(key).await?,
                _ => txn.put(key, self.value(txn)).await?,
            }
        }
        Ok(())
    }

    /// Flushes the keys of a pipelined transaction, and writes them again.
    async fn rewrite(&mut self, txn: &RecordedTransaction, keys: &[Key]) -> Result<()> {
        for _ in 0..self.client.rng.below(4) {
            txn.flush().await?;
            let millis = self.client.rng.log_uniform(10..=FLUSH_PAUSE_MS_MAX);
            self.client.sim().sleep(Duration::from_millis(millis)).await;
            self.change(txn, keys).await?;
        }
        Ok(())
    }

    fn value(&mut self, txn: &RecordedTransaction) -> Value {
        self.values += 1;
        let unique = format!("{}.{}", self.client.number(), self.values);
        let rng = &mut self.client.rng;
        let len = match rng.below(8) {
            // Pipelined transactions refuse them.
            0 if txn.inner().mode() != Mode::Pipelined => return "".into(),
            1 => SHORT_VALUE_MAX + rng.below(2),
            2 => rng.range(SHORT_VALUE_MAX..=2 * SHORT_VALUE_MAX),
            _ => 0,
        };
        format!("{unique:-<len$}", len = len as usize).into()
    }
}
