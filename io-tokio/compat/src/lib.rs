//! The API of `tikv-client` 0.4, as a thin layer over the crate [`tikv`]. A program changes one
//! line of its manifest, and no source:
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
//! *Moving from `tikv-client`* in the book lists what is left out, and what behaves differently.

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
