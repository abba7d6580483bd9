//! The read options of a snapshot. `replica::read_options` holds those that select a replica.

use std::sync::Arc;
use std::time::Duration;

use super::snapshot::Snapshot;
use crate::call::CallOptions;
use crate::replica::{Isolation, ReplicaChoice, ReplicaRead};

/// Read options.
impl Snapshot {
    /// Returns the same snapshot, whose reads fail if they take longer than `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    /// Returns the same snapshot, read from these replicas. Default [`ReplicaRead::Leader`]
    /// (client-go: `SetReplicaRead`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Result, TransactionClient};
    /// # async fn example(client: TransactionClient) -> Result<()> {
    /// // The newest data, read in the own zone if a replica is there.
    /// let snapshot = client
    ///     .snapshot()
    ///     .await?
    ///     .with_replica_read(ReplicaRead::Mixed)
    ///     .with_labels([("zone", "eu-1")]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A lagging follower can use up the timeout of a call. With a shorter
    /// [`with_attempt_timeout`](Self::with_attempt_timeout), other replicas are tried.
    pub fn with_replica_read(&self, replicas: ReplicaRead) -> Self {
        self.with(|call_options| call_options.reads.replicas = ReplicaChoice::Fixed(replicas))
    }

    /// Returns the same snapshot, for each of whose requests `choose` says which replicas to read. Its
    /// argument is the number of keys that the request reads; for a page of a scan, the most rows that
    /// it can have (client-go: `SetReplicaReadAdjuster`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Snapshot};
    /// # fn example(snapshot: Snapshot) {
    /// // A follower has to ask its leader, which is worth it for many keys only.
    /// let snapshot = snapshot.with_replica_read_by(|keys| match keys {
    ///     0..100 => ReplicaRead::Leader,
    ///     _ => ReplicaRead::Mixed,
    /// });
    /// # }
    /// ```
    pub fn with_replica_read_by(
        &self,
        choose: impl Fn(usize) -> ReplicaRead + Send + Sync + 'static,
    ) -> Self {
        self.with(|call_options| {
            call_options.reads.replicas = ReplicaChoice::ByKeys(Arc::new(choose))
        })
    }

    /// Returns the same snapshot, whose reads prefer stores that have all of these labels in PD. Where no
    /// such store can answer, others do. Requires an option that allows reads from replicas other than the leader;
    /// otherwise reads fail as [invalid](crate::Error::InvalidArgument) (client-go: `SetMatchStoreLabels`).
    pub fn with_labels<K: Into<Arc<str>>, V: Into<Arc<str>>>(
        &self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.with(|call_options| call_options.reads.set_labels(labels))
    }

    /// Returns the same snapshot, read from any replica that has the data of its timestamp already,
    /// without contacting the leader. If the first replica does not have it yet, the leader is asked.
    /// Replicas are mostly a few seconds behind, so this is for snapshots of the past, such as those of
    /// [`stale_snapshot`](crate::TransactionClient::stale_snapshot). Default off
    /// (client-go: `SetIsStalenessReadOnly`).
    pub fn with_stale_read(&self, on: bool) -> Self {
        self.with(|call_options| call_options.reads.stale_read = on)
    }

    /// Returns the same snapshot, whose reads go to another replica if they would wait for longer than
    /// `threshold` at the first, by the estimate of its store; if they would everywhere, the leader
    /// is read. Counted in whole milliseconds; zero, the default, is for never
    /// (client-go: `SetLoadBasedReplicaReadThreshold`).
    pub fn with_busy_threshold(&self, threshold: Duration) -> Self {
        self.with(|call_options| call_options.reads.busy_threshold = threshold)
    }

    /// Returns the same snapshot, whose reads are sent to another replica if the first has not
    /// answered within `timeout`, at least 1 ms. If none has, they are sent again, with the timeouts of
    /// the client's options. [`with_timeout`](Self::with_timeout) bounds the call as a whole
    /// (client-go: `SetKVReadTimeout`).
    pub fn with_attempt_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.reads.attempt_timeout = Some(timeout))
    }

    /// Returns the same snapshot with this isolation level.
    /// Default [`Isolation::Snapshot`] (client-go: `SetIsolationLevel`).
    pub fn with_isolation(&self, isolation: Isolation) -> Self {
        self.with(|call_options| call_options.set_isolation(isolation))
    }

    /// Returns the same snapshot, whose requests belong to this task. The more time the requests of a
    /// task have taken in TiKV, the later it executes the next ones, so that large tasks do not delay
    /// small ones (client-go: `SetTaskID`).
    pub fn with_task_id(&self, task: u64) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.task_id = task))
    }

    /// Returns the same snapshot, and sets whether its reads fill TiKV's block cache. Turn this off for large scans, so
    /// that they do not evict other data. Default on (client-go: `SetNotFillCache`).
    pub fn with_fill_cache(&self, on: bool) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.not_fill_cache = !on))
    }

    fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut snapshot = self.clone();
        change(Arc::make_mut(&mut snapshot.call_options));
        snapshot
    }
}
