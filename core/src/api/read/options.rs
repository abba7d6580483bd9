//! The read options of a snapshot. `replica::read_options` holds those that select a replica.

use std::sync::Arc;
use std::time::Duration;

use super::snapshot::Snapshot;
use crate::call::CallOptions;
use crate::replica::{Isolation, ReplicaChoice, ReplicaRead};

/// Read options.
impl Snapshot {
    /// Returns a clone whose reads fail if they take longer than `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.timeout = Some(timeout))
    }

    /// Returns a clone that reads from these replicas. Default [`ReplicaRead::Leader`]
    /// (client-go: `SetReplicaRead`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Result, TransactionClient};
    /// # async fn example(client: TransactionClient) -> Result<()> {
    /// // The newest data, read in the local zone if a replica is there.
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

    /// Returns a clone that calls `choose` to select the replicas for each request.
    ///
    /// The argument is the number of keys that the request reads; for a page of a scan, its row
    /// limit (client-go: `SetReplicaReadAdjuster`).
    ///
    /// ```
    /// # use tikv_core::{ReplicaRead, Snapshot};
    /// # fn example(snapshot: Snapshot) {
    /// // A follower must contact its leader first, which pays only for many keys.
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

    /// Returns a clone whose reads prefer stores that have all of these labels in PD.
    ///
    /// If no such store can serve a read, another store does. Requires an option that allows reads
    /// from replicas other than the leader; otherwise reads fail as
    /// [invalid](crate::Error::InvalidArgument) (client-go: `SetMatchStoreLabels`).
    pub fn with_labels<K: Into<Arc<str>>, V: Into<Arc<str>>>(
        &self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.with(|call_options| call_options.reads.set_labels(labels))
    }

    /// Returns a clone with stale reads on or off.
    ///
    /// Any replica that already has the data at the snapshot's timestamp serves a stale read,
    /// without contacting the leader. If the first replica does not have it yet, the read goes to
    /// the leader. Replicas are usually a few seconds behind, so this is for snapshots of the past,
    /// such as those of [`stale_snapshot`](crate::TransactionClient::stale_snapshot). Default off
    /// (client-go: `SetIsStalenessReadOnly`).
    pub fn with_stale_read(&self, on: bool) -> Self {
        self.with(|call_options| call_options.reads.stale_read = on)
    }

    /// Returns a clone whose reads go to another replica if the first store estimates a wait of
    /// more than `threshold`.
    ///
    /// If all replicas are that busy, the leader serves the read. Counted in whole milliseconds;
    /// zero, the default, turns it off (client-go: `SetLoadBasedReplicaReadThreshold`).
    pub fn with_busy_threshold(&self, threshold: Duration) -> Self {
        self.with(|call_options| call_options.reads.busy_threshold = threshold)
    }

    /// Returns a clone whose reads go to another replica if one has not responded within `timeout`,
    /// which is at least 1 ms.
    ///
    /// If no replica responds in time, the read is retried with the client's configured timeouts.
    /// [`with_timeout`](Self::with_timeout) bounds the call as a whole
    /// (client-go: `SetKVReadTimeout`).
    pub fn with_attempt_timeout(&self, timeout: Duration) -> Self {
        self.with(|call_options| call_options.reads.attempt_timeout = Some(timeout))
    }

    /// Returns the timeout of [`with_attempt_timeout`](Self::with_attempt_timeout), if one is set
    /// (client-go: `GetKVReadTimeout`).
    pub fn attempt_timeout(&self) -> Option<Duration> {
        self.call_options.reads.attempt_timeout
    }

    /// Returns a clone with this isolation level. Default [`Isolation::Snapshot`]
    /// (client-go: `SetIsolationLevel`).
    pub fn with_isolation(&self, isolation: Isolation) -> Self {
        self.with(|call_options| call_options.set_isolation(isolation))
    }

    /// Returns a clone whose requests carry this task id.
    ///
    /// TiKV lowers the priority of a task as its requests use more time, so that large tasks do not
    /// delay small ones (client-go: `SetTaskID`).
    pub fn with_task_id(&self, task: u64) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.task_id = task))
    }

    /// Returns a clone whose reads, if `on`, fail with [`Error::Locked`](crate::Error::Locked) at a
    /// lock, without checking whether its transaction has ended. Default off.
    pub fn with_fail_on_locks(&self, on: bool) -> Self {
        self.with(|call_options| call_options.fails_on_locks = on)
    }

    /// Returns a clone with filling of TiKV's block cache on or off. Turn this off for large scans,
    /// so that they do not evict other data. Default on (client-go: `SetNotFillCache`).
    pub fn with_fill_cache(&self, on: bool) -> Self {
        self.with(|call_options| call_options.set_context(|context| context.not_fill_cache = !on))
    }

    fn with(&self, change: impl FnOnce(&mut CallOptions)) -> Self {
        let mut snapshot = self.clone();
        change(Arc::make_mut(&mut snapshot.call_options));
        snapshot
    }
}

call_options!(clone Snapshot);
