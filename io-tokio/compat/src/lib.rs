//! The API of `tikv-client` 0.4, as a thin layer over the crate [`tikv`]. Most programs change one
//! line of their manifest, and no source:
//!
//! ```toml
//! tikv-client = { package = "tikv-client-compat", path = "../tikv-client-rs/io-tokio/compat" }
//! ```
//!
//! Each client, transaction and snapshot hands out its native object with `native()`, so a program
//! can move to [`tikv`] call by call. The native methods document errors and cancellation.
//! With the feature `sim`, clients that are created inside of `tikv_mock::simulate` connect to the
//! simulated cluster.
//!
//! The README of this crate lists what behaves differently. *Moving from `tikv-client`* in the book
//! lists what is left out, and the native forms of the everyday calls.
//!
//! # Native forms of other calls
//!
//! | `tikv-client` 0.4 | [`tikv`] |
//! |---|---|
//! | `new_with_config` | `Config::default()`, change its fields, then `config.connect(pd)` |
//! | `Config::with_security` | `Config::with_tls(Tls::ca_file(ca).identity_files(cert, key))` |
//! | `Config::with_timeout` | `config.requests.timeout`; for a whole call, `client.with_timeout` |
//! | `with_keyspace(name)`, `with_default_keyspace()` | `config.keyspace`: the name or `DEFAULT` |
//! | `new_optimistic`, `new_pessimistic` | `TransactionOptions::optimistic()`, `pessimistic()` |
//! | `read_only()` | `client.snapshot()` |
//! | `no_resolve_locks()` | `fail_on_locks(true)`; for snapshots, `with_fail_on_locks(true)` |
//! | `retry_options(..)`, `Backoff` | `with_retry_timeout`, `with_backoff_weight` |
//! | a `Backoff` for locks | `lock_timeout`, `commit_lock_timeout` |
//! | `no_backoff`, `no_resolve_regions()` | `with_retries(false)` |
//! | `drop_check(..)` | none needed |
//! | `HeartbeatOption::NoHeartbeat`, `send_heart_beat` | `heartbeats(false)`, `send_heartbeat` |
//! | `gc(safepoint)` | `gc().run_to(safepoint)`, `gc().run(keep)` or `gc().worker(keep)` |
//! | `cleanup_locks(..)` | `locks().resolve(range).started_before(ts.next()).roll_back_open()` |
//! | `scan_locks(..)`, `resolve_locks(..)` | `locks().scan(range)`, `locks().try_resolve(..)` |
//! | `unsafe_destroy_range(range)` | `gc().unsafe_destroy_range(range)` |
//! | `txn.batch_mutate(mutations)` | `batch_put(rows)`, `batch_delete(keys)` |
//! | `with_cf(..)`, `with_atomic_for_cas()` | `with_column_family(..)`, `with_atomic()` |
//! | `raw.batch_put_with_ttl(..)` with TTLs of zero | `batch_put_with_expiry` |
//! | `raw.get_key_ttl_secs(key)` | `ttl(key)`. In both, a value can expire up to a second early |
//! | `raw.batch_scan(..)` | the same, with one list for each range, and a limit across regions |
//! | `raw.coprocessor(..)` | `send(request).over_with(ranges, build)` |
//! | `SyncTransactionClient` | `tikv::blocking`, with the feature `blocking` |
//! | `Timestamp::version()`, `from_version` | `as_u64()`, `from_u64` |

#![cfg_attr(
    not(test),
    warn(clippy::unwrap_used, clippy::expect_used, clippy::panic)
)]
#![allow(
    clippy::result_large_err,
    reason = "`Error` has the variants of `tikv-client`"
)]

// From the bottom up: a module imports only those above it in this list.
mod kv;

mod range;

mod timestamp;

pub mod proto;

mod server_words;

mod error;

pub mod backoff;

pub mod request;

mod config;

mod scan;

pub mod raw;

pub mod transaction;

pub use backoff::Backoff;
pub use config::Config;
pub use error::{Error, Result};
pub use kv::{Key, KvPair, Value};
pub use proto::{ProtoKeyError, ProtoLockInfo, ProtoRegionError};
pub use range::{BoundRange, IntoOwnedRange};
pub use raw::{Client as RawClient, ColumnFamily};
pub use request::RetryOptions;
pub use timestamp::{Timestamp, TimestampExt};
pub use transaction::{
    CheckLevel, Client as TransactionClient, Snapshot, SyncSnapshot, SyncTransaction,
    SyncTransactionClient, Transaction, TransactionOptions,
};
