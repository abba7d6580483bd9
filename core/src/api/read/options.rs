//! The read options of snapshots, transactions and requests, each defined once. `$Timeout` is the
//! type of an attempt timeout. `replica::read_options` holds and checks the values. `setters!` in
//! `api::call_options` explains the columns.

macro_rules! read_options {
    ($form:ident $change:ident, $Timeout:ty) => {
        setters! { $form $change
            /// the replicas that serve reads. Default
            /// [`ReplicaRead::Leader`](crate::ReplicaRead::Leader) (client-go: `SetReplicaRead`).
            ///
            /// A lagging follower can use up the timeout of a call. With a shorter
            /// [attempt timeout](crate::Snapshot::with_attempt_timeout), other replicas are tried.
            ///
            /// ```
            /// # use tikv_core::{ReplicaRead, Snapshot};
            /// # fn example(snapshot: Snapshot) {
            /// // Reads in the local zone if a replica is there.
            /// let local = snapshot
            ///     .with_replica_read(ReplicaRead::Mixed)
            ///     .with_labels([("zone", "eu-1")]);
            /// # }
            /// ```
            #[doc(alias = "SetReplicaRead")]
            with_replica_read set_replica_read replica_read
            (replicas: crate::ReplicaRead) reads => reads.replicas = crate::replica::ReplicaChoice::Fixed(replicas);

            /// a function that selects the replicas for each request. Its argument is the number of
            /// keys that the request reads; for a page of a scan, its row limit. A follower must
            /// contact its leader first, which pays only for many keys
            /// (client-go: `SetReplicaReadAdjuster`).
            with_replica_read_by set_replica_read_by replica_read_by
            (choose: impl Fn(usize) -> crate::ReplicaRead + Send + Sync + 'static) reads => {
                reads.replicas = crate::replica::ReplicaChoice::ByKeys(Arc::new(choose));
            };

            /// the labels, as PD has them, of the stores that reads prefer.
            ///
            /// If no store with all of them can serve a read, another store does. Requires an
            /// option that allows reads from replicas other than the leader; otherwise reads fail
            /// as [invalid](crate::Error::InvalidArgument) (client-go: `SetMatchStoreLabels`).
            with_labels set_labels labels[K: Into<Arc<str>>, V: Into<Arc<str>>]
            (labels: impl IntoIterator<Item = (K, V)>) reads => reads.set_labels(labels);

            /// the ids of the stores that reads prefer, as for
            /// [labels](crate::Snapshot::with_labels). With both options, a store must match both
            /// (client-go: `WithMatchStores`).
            with_stores set_stores stores
            (ids: impl IntoIterator<Item = u64>) reads => reads.stores = ids.into_iter().collect();

            /// the stale-read option. Default off (client-go: `SetIsStalenessReadOnly`).
            ///
            /// Any replica that already has the data at the read's timestamp serves a stale read,
            /// without contacting the leader. If the first replica does not have it yet, or returns
            /// a lock, the read goes to the leader. Replicas are usually a few seconds behind, so
            /// this is for reads of the past, as with
            /// [`stale_snapshot`](crate::TransactionClient::stale_snapshot).
            /// In a transaction, stale reads [restrict writes](crate::Transaction#inexact-reads).
            with_stale_read set_stale_read stale_read
            (on: bool) reads => reads.stale_read = on;

            /// the wait, as a store estimates it, above which a read goes to another replica.
            ///
            /// If all replicas are that busy, the leader serves the read. Counted in whole
            /// milliseconds; zero, the default, turns it off
            /// (client-go: `SetLoadBasedReplicaReadThreshold`).
            with_busy_threshold set_busy_threshold busy_threshold
            (threshold: Duration) reads => reads.busy_threshold = threshold;

            /// the time, at least 1 ms, after which a read without a response goes to another
            /// replica. Default none (client-go: `SetKVReadTimeout`).
            ///
            /// If no replica responds in time, the read is retried with the client's configured
            /// timeouts. The timeout of the call bounds all attempts.
            with_attempt_timeout set_attempt_timeout attempt_timeout
            (timeout: $Timeout) reads => reads.attempt_timeout = timeout.into();

            /// the isolation level of reads. Default
            /// [`Isolation::Snapshot`](crate::Isolation::Snapshot) (client-go:
            /// `SetIsolationLevel`). In a transaction, `ReadCommitted`
            /// [restricts writes](crate::Transaction#inexact-reads).
            with_isolation set_isolation isolation
            (isolation: crate::Isolation) reads => reads.isolation = isolation;

            /// a task id for its reads. TiKV lowers the priority of a task as its requests use more
            /// time, so that large tasks do not delay small ones (client-go: `SetTaskID`).
            with_task_id set_task_id task_id
            (task: u64) reads => reads.task_id = task;

            /// the option to fill TiKV's block cache. Turn it off for large scans, so that
            /// they do not evict other data. Default on (client-go: `SetNotFillCache`).
            with_fill_cache set_fill_cache fill_cache
            (on: bool) reads => reads.skips_cache = !on;
        }
    };
}
