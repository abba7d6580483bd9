//! The paths of all public items and re-exports of the releases `764d7d0` to 0.1.4.
//!
//! `.ci/semver` checks an item only in the crate that defines it.
//!
//! Each path has its own scope, since names repeat.
#![expect(unused_imports, reason = "the test is that this file compiles")]
#![allow(deprecated, reason = "a deprecated name must stay, too")]

mod of_tikv {
    /// Most of these are hidden in the documentation. None may cause a warning.
    #[deny(deprecated)]
    mod root {
        use tikv::{
            AssertionLevel, Burstable, Checksum, Closed, ColumnFamily, CommitMode, CommitToken,
            Committed, Config, Connector, DiskFullPolicy, Endpoints, Error, ErrorKind, FairLocking,
            HttpRequest, HttpResponse, Isolation, JoinHandle, Key, KeyMode, KeyRange, Keyspace,
            KeyspaceCodec, KeyspaceInfo, KvPair, Lock, LockKeys, LockScan, LockedKey, LockedKeys,
            Locks, MetadataChange, MetricsConfig, MinResolved, Mode, Oracle, Outcome, Page,
            PageIter, Pd, Priority, RawClient, ReplicaRead, RequestSource, ResolveLocks,
            ResolvedLocks, ResolvingLock, ResourceGroup, Result, Runtime, SafePointChange,
            Savepoint, Scan, ScanForUpdate, Snapshot, Swap, Timestamp, Tls, TraceContext,
            TraceFlags, Transaction, TransactionClient, TransactionOptions, Ttl, TxnStatus, Update,
            Updated, Value, Watch, connect, connect_raw, redact_keys, transact_fn,
        };
    }

    mod transaction {
        use tikv::transaction::{
            AssertionLevel, CommitMode, DiskFullPolicy, FairLocking, LockKeys, LockedKey,
            LockedKeys, Mode, Savepoint, ScanForUpdate,
        };
    }

    mod read {
        use tikv::read::{Isolation, Page, PageIter, ReplicaRead};
    }

    mod raw {
        use tikv::raw::{Checksum, ColumnFamily, Swap, Ttl};
    }

    mod keyspace {
        use tikv::keyspace::{KeyMode, Keyspace, KeyspaceCodec};
    }

    mod pd {
        use tikv::pd::{
            Burstable, HttpRequest, HttpResponse, KeyspaceInfo, MetadataChange, MinResolved,
            Oracle, Pd, ResourceGroup, SafePointChange, Watch,
        };
    }

    mod locks {
        use tikv::locks::{
            Lock, LockScan, Locks, ResolveLocks, ResolvedLocks, ResolvingLock, TxnStatus,
        };
    }

    mod runtime {
        use tikv::runtime::{JoinHandle, Runtime};
    }

    mod feed {
        use tikv::feed::{Change, ChangeBatch, ChangeFeed, WatchRange};
    }

    mod backoff {
        use tikv::backoff::{Backoff, BackoffKind};
    }

    mod blocking {
        use tikv::blocking::{Wait, batches, block_on, connect, connect_raw, rows};
    }

    mod buffer {
        use tikv::buffer::{
            Assertion, BufferSnapshot, Buffered, Checkpoint, Cursor, Direction, Entry, FlagOp,
            Handle, History, Iter, IterAt, KEY_SIZE_MAX, KeyFlags, MemBuffer, StageEntries,
            StageHandle, VALUE_SIZE_MAX, Write,
        };
    }

    mod buffer_merge {
        use tikv::buffer::merge::{Overlay, merge, merge_writes, overlay, overlay_batch};
    }

    mod codec {
        use tikv::codec::{
            DecodeError, decode, decode_comparable_uvarint, decode_comparable_varint, decode_int,
            decode_int_desc, decode_prefix, decode_uint, decode_uint_desc, decode_uvarint,
            decode_varint, encode, encode_comparable_uvarint, encode_comparable_varint, encode_int,
            encode_int_desc, encode_uint, encode_uint_desc, encode_uvarint, encode_varint,
            encoded_len,
        };
    }

    mod config {
        use tikv::config::{
            CircuitBreaker, Compression, Config, GrpcConfig, MetricsConfig, OracleConfig,
            PageSizing, PdConfig, RegionConfig, RequestConfig, StoreConfig, TxnConfig,
            deserialize_duration, deserialize_size, duration_warning,
        };
    }

    mod connector {
        use tikv::connector::{Connector, Headers, Target};
    }

    mod driver {
        use tikv::driver::{
            Action, AdminMeasure, AttemptContext, BackoffKind, CallResult, ClusterState, Driver,
            EndedCall, EndedRequest, Endpoint, Event, FeedMeasure, HttpCall, Instant, Io, Measure,
            Payload, ProtocolConfig, ReadFrom, Received, Reply, RequestContext, RequestSender,
            RequestStream, Responder, ResponseStream, RoutingMeasure, Rpc, SlowCallWatch, Span,
            SpillFile, StoreReading, Task, Ticket, TokioDriver, TraceCategories, TraceEvent,
            TransportError, TsoGroup, TsoRequest, TxnMeasure, WaitReason, Why,
        };
    }

    mod error {
        use tikv::error::{
            AssertionFailed, BackoffKind, ConflictReason, DeadlineExceeded, Deadlock, Error,
            ErrorKind, Escaped, Feature, LockType, Locked, RegionRefusal, RequestFailure, Result,
            TransportError, Unavailable, Undetermined, Unsupported, WaitFor, Why, WriteConflict,
            needs_escape,
        };
    }

    mod gc {
        use tikv::gc::{Barrier, BarrierInfo, Gc, GcReport, GcRun, GcStatus, GcWorker};
    }

    mod interceptor {
        use tikv::interceptor::{InterceptedRequest, Interceptor, RequestInfo, ResponseInfo};
    }

    mod regions {
        use tikv::regions::{
            Engine, Liveness, Peer, Progress, RangeTask, Region, RegionEpoch, Regions, Split,
            Store, StoreState,
        };
    }

    mod request {
        use tikv::request::{
            Command, PdRequest, Priority, Replies, Reply, Request, RequestSource, Response,
            TikvRequest, TraceContext, TraceFlags, proto,
        };
    }

    mod request_proto {
        use tikv::request::proto::{
            apipb, cdcpb, coprocessor, deadlock, debugpb, disaggregated, encryptionpb, eraftpb,
            errorpb, keyspacepb, kvrpcpb, meta_storagepb, metapb, mpp, pdpb, raft_serverpb,
            replication_modepb, resource_manager, routerpb, tikvpb, tracepb, tsopb,
        };
    }

    mod stats {
        use tikv::stats::{
            CommitStats, FailedAttempt, IoStats, LockStats, ReadPoolStats, ReadStats,
            ReplicaFailures, RequestUnits, ScanStats, ServerStats, ServerTime, SlowestRequest,
            Spread, StageStats, Stats, StatsReport, Tally, Traffic, UnitCounters, UnitWeights,
            WriteStats, ZoneTraffic,
        };
    }
}

mod of_tikv_core {
    mod root {
        use tikv_core::{
            AssertionLevel, Backoff, Barrier, BarrierInfo, Burstable, Change, ChangeBatch,
            ChangeFeed, Checksum, CircuitBreaker, Closed, ColumnFamily, CommitMode, CommitToken,
            Committed, DiskFullPolicy, Endpoints, Engine, Error, ErrorKind, FairLocking, Gc,
            GcReport, GcRun, GcStatus, GcWorker, HttpRequest, HttpResponse, Isolation, JoinHandle,
            Key, KeyMode, KeyRange, Keyspace, KeyspaceCodec, KeyspaceInfo, KvPair, Liveness, Lock,
            LockKeys, LockScan, LockedKey, LockedKeys, Locks, MetadataChange, MinResolved, Mode,
            Oracle, Outcome, Page, PageIter, Pd, Peer, Priority, Progress, ProtocolConfig,
            RangeTask, RawClient, Region, RegionEpoch, Regions, ReplicaRead, Replies, Reply,
            Request, RequestSource, ResolveLocks, ResolvedLocks, ResolvingLock, ResourceGroup,
            Result, Runtime, SafePointChange, Savepoint, Scan, ScanForUpdate, Snapshot, Split,
            Store, StoreState, Swap, Timestamp, TraceContext, TraceFlags, Transaction,
            TransactionClient, TransactionOptions, Ttl, TxnStatus, Update, Updated, Value, Watch,
            WatchRange, redact_keys, transact_fn,
        };
    }

    mod batch_commands_frame {
        use tikv_core::batch_commands::frame::{
            Answer, EncodedResponse, FrameError, HealthFeedback, Item, RequestFrame, SplitFrame,
            SplitRequest, build_response, encode_part, split_request, split_response,
        };
    }

    mod batch_commands_mux {
        use tikv_core::batch_commands::mux::{
            Cancelled, ConnectionReading, ConnectionStatus, Done, Entry, Link, Mux, MuxConfig,
            MuxStats, PRIORITY_HIGH, Pending, Rejected, Silence, Ticket,
        };
    }

    mod codec {
        use tikv_core::codec::{
            DecodeError, decode, decode_comparable_uvarint, decode_comparable_varint, decode_int,
            decode_int_desc, decode_prefix, decode_uint, decode_uint_desc, decode_uvarint,
            decode_varint, encode, encode_comparable_uvarint, encode_comparable_varint, encode_int,
            encode_int_desc, encode_uint, encode_uint_desc, encode_uvarint, encode_varint,
            encoded_len,
        };
    }

    mod config {
        use tikv_core::config::{
            CircuitBreaker, OracleConfig, PageSizing, PdConfig, Priority, ProtocolConfig,
            RegionConfig, RequestConfig, StoreConfig, TxnConfig, deserialize_duration,
            deserialize_size, duration_warning,
        };
    }

    mod driver {
        use tikv_core::driver::{
            Action, AdminMeasure, AttemptContext, BackoffKind, CallResult, ClusterState, Driver,
            EndedCall, EndedRequest, Endpoint, Event, FeedMeasure, HttpCall, Instant, Io, Measure,
            Payload, ReadFrom, Received, Reply, RequestContext, RequestSender, RequestStream,
            Responder, ResponseStream, RoutingMeasure, Rpc, SlowCallWatch, Span, SpillFile,
            StoreReading, Task, Ticket, TraceCategories, TraceEvent, TransportError, TsoGroup,
            TsoRequest, TxnMeasure, WaitReason, Why,
        };
    }

    mod error {
        use tikv_core::error::{
            AssertionFailed, BackoffKind, ConflictReason, DeadlineExceeded, Deadlock, Error,
            ErrorKind, Escaped, Feature, LockType, Locked, RegionRefusal, RequestFailure, Result,
            TransportError, Unavailable, Undetermined, Unsupported, WaitFor, Why, WriteConflict,
            needs_escape,
        };
    }

    mod interceptor {
        use tikv_core::interceptor::{InterceptedRequest, Interceptor, RequestInfo, ResponseInfo};
    }

    mod stats {
        use tikv_core::stats::{
            CommitStats, FailedAttempt, LockStats, ReadPoolStats, ReadStats, ReplicaFailures,
            RequestUnits, ScanStats, ServerStats, ServerTime, SlowestRequest, Spread, StageStats,
            Stats, StatsReport, Tally, Traffic, UnitCounters, UnitWeights, WriteStats, ZoneTraffic,
        };
    }

    mod tso {
        use tikv_core::tso::{
            TsoBatch, TsoBatcher, TsoConfig, TsoDone, TsoError, TsoGrant, TsoRejected, TsoTicket,
        };
    }

    mod txn_buffer {
        use tikv_core::txn::buffer::{
            Assertion, BufferSnapshot, Buffered, Checkpoint, Cursor, Direction, Entry, FlagOp,
            Handle, History, Iter, IterAt, KEY_SIZE_MAX, KeyFlags, MemBuffer, StageEntries,
            StageHandle, VALUE_SIZE_MAX, Write,
        };
    }

    mod txn_buffer_merge {
        use tikv_core::txn::buffer::merge::{Overlay, merge, merge_writes, overlay, overlay_batch};
    }

    mod wire {
        use tikv_core::wire::{
            Command, EtcdRangeRequest, EtcdRangeResponse, EtcdWatchRequest, EtcdWatchResponse,
            FromRegionError, HealthCheckRequest, HealthCheckResponse, HttpRequest, HttpResponse,
            PdRequest, RegionResponse, Response, ServingStatus, TikvRequest, encode_request, proto,
        };
    }

    mod wire_proto {
        use tikv_core::wire::proto::{
            apipb, cdcpb, coprocessor, deadlock, debugpb, disaggregated, encryptionpb, eraftpb,
            errorpb, keyspacepb, kvrpcpb, meta_storagepb, metapb, mpp, pdpb, raft_serverpb,
            replication_modepb, resource_manager, routerpb, tikvpb, tracepb, tsopb,
        };
    }

    mod wire_batch_commands_frame {
        use tikv_core::wire::batch_commands::frame::{
            Answer, EncodedResponse, FrameError, HealthFeedback, Item, RequestFrame, SplitFrame,
            SplitRequest, build_response, encode_part, split_request, split_response,
        };
    }

    mod wire_batch_commands_mux {
        use tikv_core::wire::batch_commands::mux::{
            Cancelled, ConnectionReading, ConnectionStatus, Done, Entry, Link, Mux, MuxConfig,
            MuxStats, PRIORITY_HIGH, Pending, Rejected, Silence, Ticket,
        };
    }

    mod wire_tso {
        use tikv_core::wire::tso::{
            TsoBatch, TsoBatcher, TsoConfig, TsoDone, TsoError, TsoGrant, TsoRejected, TsoTicket,
        };
    }
}

mod of_tikv_mock {
    mod root {
        use tikv_mock::{
            ChangeDataControl, ChangeDataStats, Cluster, ClusterBuilder, Error, Failure, Fault,
            Faults, Key, KeyRange, Outage, ParseVersionError, ProtocolConfig, RawClient,
            RegistrationError, RegistrationInfo, RequestInfo, Result, Runtime, ServerVersion, Sim,
            Simulation, Timestamp, Transaction, TransactionClient, Value, simulate,
            simulate_with_error,
        };
    }

    mod check {
        use tikv_mock::check::{CheckResult, Violation};
    }

    mod cluster {
        use tikv_mock::cluster::{
            ClusterState, Config, InjectedError, InvalidMaxTsAction, PeerChange,
        };
    }

    mod cluster_change_data {
        use tikv_mock::cluster::change_data::{
            CallEnd, ChangeDataStats, FeedCallId, RegistrationError, RegistrationInfo, ScanPace,
        };
    }

    mod cluster_commands_coprocessor_plugin {
        use tikv_mock::cluster::commands::coprocessor_plugin::{
            CoprocessorPlugin, PluginHandle, PluginRequest,
        };
    }

    mod cluster_error {
        use tikv_mock::cluster::error::{GrpcCode, GrpcError};
    }

    mod cluster_key {
        use tikv_mock::cluster::key::{decode, encode, encode_bound};
    }

    mod cluster_region {
        use tikv_mock::cluster::region::{
            Buckets, PeerId, PeerState, Region, RegionId, RegionMap, StoreId,
        };
    }

    mod cluster_request_hook {
        use tikv_mock::cluster::request_hook::{Failure, RequestInfo};
    }

    mod cluster_store {
        use tikv_mock::cluster::store::{CrashKind, CrashPoint, DiskUsage, Store, StoreLoad};
    }

    mod cluster_types {
        use tikv_mock::cluster::types::{DiskUsage, PeerId, RegionError, RegionId, StoreId};
    }

    mod network {
        use tikv_mock::network::{Connection, Link, Listener, Network, Stream};
    }

    mod server {
        use tikv_mock::server::{GrpcCluster, GrpcClusterBuilder, ServerFaultStatus};
    }

    mod server_admin {
        use tikv_mock::server::admin::{
            AdminCommand, AdminError, AdminResponse, ClusterStatus, JsonKey, KeyspaceStatus,
            MemberStatus, PdStatus, RegionError, RegionStatus, StoreStatus,
        };
    }

    mod sim {
        use tikv_mock::sim::{
            Checker, ClientId, Digest, EnabledFaults, Failure, FailureKind, Fault, FaultEvent,
            Faults, Intensity, Latency, Report, SeededRun, Sim, SimConfig, SimDriver, SimRng,
            Simulation, SpawnedTask, Stats,
        };
    }

    mod workload {
        use tikv_mock::workload::{BoxedWork, RecordedClient, RecordedTransaction};
    }
}

mod of_tikv_client {
    mod root {
        use tikv_client::{
            Backoff, BoundRange, CheckLevel, ColumnFamily, Config, Error, IntoOwnedRange, Key,
            KvPair, ProtoKeyError, ProtoLockInfo, ProtoRegionError, RawClient, Result,
            RetryOptions, Snapshot, SyncSnapshot, SyncTransaction, SyncTransactionClient,
            Timestamp, TimestampExt, Transaction, TransactionClient, TransactionOptions, Value,
        };
    }

    mod backoff {
        use tikv_client::backoff::{
            Backoff, DEFAULT_REGION_BACKOFF, DEFAULT_STORE_BACKOFF, OPTIMISTIC_BACKOFF,
            PESSIMISTIC_BACKOFF,
        };
    }

    mod proto {
        use tikv_client::proto::{
            AlreadyExist, CommitTsExpired, Deadlock, KeyNotInRegion, ProtoKeyError, ProtoLockInfo,
            ProtoRegionError, Region, RegionVerId, TxnNotFound, WriteConflict,
        };
    }

    mod raw {
        use tikv_client::raw::{Client, ColumnFamily};
    }

    mod request {
        use tikv_client::request::RetryOptions;
    }

    mod request_plan {
        use tikv_client::request::plan::CleanupLocksResult;
    }

    mod transaction {
        use tikv_client::transaction::{
            CheckLevel, Client, HeartbeatOption, Mutation, ProtoLockInfo, ResolveLocksOptions,
            Snapshot, SyncSnapshot, SyncTransaction, SyncTransactionClient, Transaction,
            TransactionOptions,
        };
    }
}

/// The items that `14fe5e68` has added. It has no new paths.
#[test]
fn methods_and_implementations_exist() {
    let _: fn(&tikv::TransactionClient) -> tikv::TransactionClient =
        tikv::TransactionClient::with_group_commit;
    let key = tikv_client::Key::from(vec![1]);
    let bytes: &[u8] = &key;
    assert_eq!(bytes, [1]);
}

/// The items that 0.1.2 has added.
#[test]
fn the_stepper_and_the_kinds_of_jitter_exist() {
    use tikv::backoff::{Backoff, Jitter};
    use tikv_core::driver::{Responder, Stepper};

    let _: fn(Backoff, Jitter) -> Backoff = Backoff::with_jitter;
    let _: [tikv_core::Jitter; 4] = [
        Jitter::None,
        Jitter::Full,
        Jitter::Equal,
        Jitter::Decorrelated,
    ];
    let _ = (tikv::regions::Regions::reload_id, Responder::set_connecting);
    let mut stepper = Stepper::new(7);
    let call = stepper.start(async { 1 });
    assert!(stepper.poll_action().is_none());
    assert_eq!(stepper.poll_result(), Some((call, 1)));
}

/// The items that 0.1.3 has added to the stepper.
#[test]
fn a_stepper_has_a_clock_and_events() {
    use std::sync::Arc;
    use std::task::Waker;

    use tikv::driver::{Instant, Stepper, StepperEvent, Ticket};

    let _: fn(&mut Stepper<()>, Ticket) = Stepper::handle_connecting;
    let _: fn(&mut Stepper<()>, Ticket) -> bool = Stepper::handle_connected;
    let _: fn(Ticket) -> StepperEvent = StepperEvent::Ended;
    let _: fn(Arc<str>) -> StepperEvent = tikv_core::driver::StepperEvent::Reconnect;
    let mut stepper = Stepper::<()>::with_clock(7, || Instant::ZERO, Waker::noop().clone());
    stepper.set_spaces_timestamps(true);
    assert!(stepper.driver().spaces_timestamps());
    assert_eq!(stepper.poll_event(), None::<StepperEvent>);
}

/// The items that 0.1.3 has added for transports.
#[test]
fn the_messages_and_rules_of_a_transport_exist() {
    use std::sync::Arc;

    use bytes::Bytes;
    use tikv_core::driver::{Endpoint, Instant, TransportError, TsoRequest};
    use tikv_core::tso::TsoGrant;
    use tikv_core::wire::{Command, Response};

    let _: fn(&Command) -> bool = Command::reads_several_rows;
    let _: fn(&Response, Option<u64>) -> bool = Response::suggests_wrong_store;
    let _: fn(&Arc<str>, u32, &str) -> TransportError = tikv_core::batch_commands::status_error;
    let _ = tikv_core::wire::batch_commands::status_error;
    let store = Endpoint::store(1, "tikv:20160");
    assert_eq!(store.forwarding_header(), "tikv-forwarded-host");
    let pd = Endpoint::pd("http://pd:2379");
    assert_eq!(pd.forwarding_header(), "pd-forwarded-host");

    let request = TsoRequest {
        url: pd.address().clone(),
        cluster_id: 1,
        group: None,
        deadline: Instant::ZERO,
    };
    assert_eq!(request.path(), "/pdpb.PD/Tso");
    let message = Bytes::from_static(b"\x0a\x02\x08\x01\x10\x02");
    assert_eq!(request.encode(2), message);
    let response = Bytes::from_static(b"\x10\x02\x1a\x04\x08\x05\x10\x07");
    let grant = TsoGrant::decode(response, pd.address()).unwrap();
    assert_eq!((grant.physical, grant.logical, grant.count), (5, 7, 2));
}

/// The events that 0.1.3 has added.
#[test]
fn the_events_of_an_avoided_store_exist() {
    use std::sync::Arc;
    use std::time::Duration;

    use tikv::driver::Event;

    let _ = |event: Event| match event {
        Event::StoreAvoided {
            store,
            address,
            reason,
            ..
        } => {
            let _: (u64, Arc<str>, &'static str) = (store, address, reason);
        }
        Event::StoreNoLongerAvoided {
            store,
            address,
            after,
            ..
        } => {
            let _: (u64, Arc<str>, Duration) = (store, address, after);
        }
        _ => {}
    };
}

/// The items that 0.1.3 has added to `tikv-mock`.
#[test]
fn a_simulation_has_processes_and_a_fault_duration() {
    use std::time::Duration;

    use tikv_mock::{Sim, Simulation, TransactionClient};

    let _: fn(Simulation, Duration) -> Simulation = Simulation::fault_duration;
    let _ = async |sim: Sim| {
        let main = async |_: TransactionClient| 1_u8;
        let output: u8 = sim.process("main", main).await;
        assert_eq!(output, 1);
    };
}

/// The items that 0.1.4 has added.
#[test]
fn commits_can_settle_and_simulated_clients_have_options() {
    use std::time::Duration;

    use tikv::driver::{Instant, ProtocolConfig, Received};
    use tikv::{CommitMode, Config, TransactionClient};
    use tikv_mock::{Cluster, Fault, Sim};

    let _: fn(&TransactionClient, Duration) -> TransactionClient =
        TransactionClient::with_auto_settle;
    let _: fn(Received, Instant) -> Received = Received::with_arrival;
    let _: fn(&Cluster, Config) -> Cluster = Cluster::with_client_config;
    let _: fn(&Sim, Config) -> Sim = Sim::with_client_config;
    let _: fn(&Sim, ProtocolConfig) -> Sim = Sim::with_client_config;
    let _ = CommitMode::Unknown;
    let _ = Fault::UndeterminedCommit;
}
