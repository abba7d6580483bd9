//! Types that every other module uses. Nothing here imports another layer.
//!
//! | file | content |
//! |---|---|
//! | `key`, `keyspace` | keys, values and ranges; keyspace prefixes |
//! | `codec/` | the memcomparable encodings of bytes and numbers |
//! | `time`, `wait_reason` | instants and timestamps; the reasons for waits and backoffs |
//! | `keyspace_codec` | the public conversion between a client's keys and stored keys |
//! | `gc_time` | TiDB's format of GC times |
//! | `config`, `units` | the options of a client; their sizes and durations in files |
//! | `unit_warnings` | sizes and durations that are valid, but probably mistyped |
//! | `error/`, `committed` | the public error; the result of a commit |
//! | `boxed`, `random`, `sync` | boxed futures, seeded random numbers, locks and a counter |
//! | `grpc_code` | gRPC status codes |
//! | `invariants` | support for the checks that debug builds make |
//! | `planted_bug` | deliberate bugs that the simulation must find |
//!
//! Tests: `cargo test --workspace --lib --test client base::`

pub(crate) mod boxed;
pub mod codec;
pub(crate) mod committed;
pub mod config;
pub mod error;
mod gc_time;
pub(crate) mod grpc_code;
pub(crate) mod invariants;
pub(crate) mod key;
pub(crate) mod keyspace;
pub(crate) mod keyspace_codec;
#[doc(hidden)] // For the tests of this workspace.
pub mod planted_bug;
pub(crate) mod random;
pub(crate) mod sync;
pub(crate) mod time;
mod unit_warnings;
#[cfg(feature = "serde")]
mod units;
pub(crate) mod wait_reason;

pub(crate) use boxed::{boxed, boxed_with};
pub(crate) use committed::{CommitMode, Committed, Outcome};
pub(crate) use config::{CircuitBreaker, Priority, ProtocolConfig, TxnConfig};
pub(crate) use error::commit_token::CommitToken;
pub(crate) use error::{
    Advertiser, AssertionFailed, ConflictReason, DeadlineExceeded, Deadlock, Error, Feature,
    LastCause, Locked, RegionRefusal, Result, TransportError, Unavailable, Undetermined,
    Unsupported, WaitFor, WriteConflict,
};
pub(crate) use key::sorted_keys;
pub(crate) use key::{Key, KeyRange, KvPair, Value};
pub(crate) use keyspace::{KeyCodec, KeyMode, Keyspace};
pub(crate) use keyspace_codec::KeyspaceCodec;
pub(crate) use random::Random;
pub(crate) use sync::{Counted, Gauge, Mutex, MutexGuard, OnDrop, RwLock};
pub(crate) use time::{Instant, Timestamp, claim_interval, earliest};
pub(crate) use wait_reason::{BackoffKind, Why};
