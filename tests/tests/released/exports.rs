//! The names that the crates re-export from each other. `.ci/semver` checks an item only in the crate that defines it.
#![expect(unused_imports, reason = "the test is that this file compiles")]

mod of_tikv {
    use tikv::config::{
        CircuitBreaker, OracleConfig, PdConfig, RegionConfig, RequestConfig, StoreConfig, TxnConfig,
    };
    use tikv::gc::{Barrier, Gc, GcReport, GcRun, GcWorker};
    use tikv::regions::{
        Engine, Liveness, Peer, Progress, RangeTask, Region, RegionEpoch, Regions, Split, Store,
    };
    use tikv::request::{
        Command, PdRequest, Replies, Reply, Request, Response, TikvRequest, proto,
    };
    use tikv::{
        AssertionLevel, Burstable, Checksum, Closed, ColumnFamily, CommitMode, Committed,
        DiskFullPolicy, Endpoints, Error, ErrorKind, FairLocking, Isolation, JoinHandle, Key,
        KeyMode, KeyRange, Keyspace, KeyspaceInfo, KvPair, Lock, LockKeys, LockScan, LockedKey,
        LockedKeys, Locks, Mode, Oracle, Page, PageIter, Pd, Priority, RawClient, ReplicaRead,
        RequestSource, ResolveLocks, ResolvedLocks, ResolvingLock, ResourceGroup, Result, Runtime,
        Savepoint, Scan, ScanForUpdate, Snapshot, Swap, Timestamp, TraceContext, Transaction,
        TransactionClient, TransactionOptions, Ttl, TxnStatus, Value, buffer, codec, error,
        interceptor, redact_keys,
    };

    // `Driver` and `Stats` each stand for a whole module that is re-exported with `*`.
    use tikv::driver::{Driver, ProtocolConfig};
    use tikv::stats::Stats;
}

mod of_tikv_core {
    use tikv_core::wire::proto;
}

mod of_tikv_mock {
    use tikv_mock::{
        Error, Key, KeyRange, ProtocolConfig, RawClient, Result, Runtime, Timestamp, Transaction,
        TransactionClient, Value,
    };
}
