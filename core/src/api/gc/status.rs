//! The state of garbage collection, for operators.

use super::Gc;
use crate::base::{Result, Timestamp};
use crate::call::counted;
use crate::pd::BarrierInfo;

/// The safe points and barriers in PD, from [`Gc::status`]. (client-go: `GCState`)
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GcStatus {
    /// PD's time, from which the age of the other timestamps follows.
    pub now: Timestamp,
    /// The [safe point for transactions](Gc::safe_point); zero before the first round.
    pub safe_point: Timestamp,
    /// The [safe point of the last complete round](Gc::collected_safe_point). If it is below
    /// `safe_point`, a round is running or has failed. With a worker, it should be no older than
    /// the retention time plus about fifteen minutes, and ten more after the worker's restart. PD
    /// does not record when a round ended.
    pub collected: Timestamp,
    /// The barriers of all processes, the lowest first. The open transactions of TiDB hold the safe
    /// point back, too, and are not listed.
    pub barriers: Vec<BarrierInfo>,
}

impl Gc {
    /// Returns the safe points and the barriers. It changes nothing in the cluster. (client-go:
    /// `GetGCState`)
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// for barrier in client.gc().status().await?.barriers {
    ///     println!("{} holds the safe point at {}", barrier.name, barrier.at);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// PD did not respond.
    ///
    /// # Dropping the future
    ///
    /// Harmless.
    pub async fn status(&self) -> Result<GcStatus> {
        let gc = self.collector.for_steps().with_one_deadline();
        let run = counted!(self.collector.handle, "gc_status", TSO_MS, |call| {
            let state = gc.state().await?;
            let now = gc.current_timestamp().await?;
            Ok(GcStatus {
                now,
                safe_point: state.txn_safe_point,
                collected: state.gc_safe_point,
                barriers: gc.handle.cluster.pd.gc_barriers(call, now).await?,
            })
        });
        run.await
    }
}
