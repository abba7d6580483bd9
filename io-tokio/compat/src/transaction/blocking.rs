//! The blocking forms of the transactional client, its transactions and its snapshots.

use std::vec::IntoIter;

use super::client::{Client, ResolveLocksOptions};
use super::options::TransactionOptions;
use super::reads::Snapshot;
use super::txn::{Mutation, Transaction};
use crate::config::Config;
use crate::error::{Error, Result, pd_error};
use crate::kv::{Key, KvPair, Value};
use crate::proto::ProtoLockInfo;
use crate::range::BoundRange;
use crate::request::plan::CleanupLocksResult;
use crate::timestamp::Timestamp;

/// A [`TransactionClient`](Client) whose calls block, on the runtime of [`tikv::blocking`].
/// Inside of a tokio runtime, they fail with [`Error::NestedRuntimeError`].
#[derive(Clone, Debug)]
pub struct SyncTransactionClient(Client);

/// A [`Transaction`] whose calls block.
#[derive(Debug)]
pub struct SyncTransaction(Transaction);

/// A [`Snapshot`] whose calls block.
#[derive(Debug)]
pub struct SyncSnapshot(Snapshot);

fn check_thread() -> Result<()> {
    match tokio::runtime::Handle::try_current() {
        Ok(_) => Err(Error::NestedRuntimeError(String::new())),
        Err(_) => Ok(()),
    }
}

/// Writes methods that wait for those of the wrapped `$Async`, and optionally `$wrap` the result.
macro_rules! blocking {
    ($Async:ident, $Self:ty; $(
        fn $name:ident($($arg:ident: $Arg:ty),*) -> $Output:ty $(, $wrap:ident)?;
    )*) => {$(
        #[doc = concat!("Waits for [`", stringify!($Async), "::", stringify!($name), "`].")]
        pub fn $name(self: $Self, $($arg: $Arg),*) -> Result<$Output> {
            check_thread()?;
            tikv::blocking::block_on(self.0.$name($($arg),*))? $(.map($wrap))?
        }
    )*};
}

/// Writes the methods that hand out the native object.
macro_rules! native {
    ($Native:ty) => {
        /// Returns the native object, whose calls [`tikv::blocking::Wait`] can wait for.
        pub fn native(&self) -> &$Native {
            self.0.native()
        }

        /// Converts into the native object.
        pub fn into_native(self) -> $Native {
            self.0.into_native()
        }
    };
}

macro_rules! blocking_reads {
    ($Async:ident) => {
        blocking! { $Async, &mut Self;
            fn get(key: impl Into<Key>) -> Option<Value>;
            fn key_exists(key: impl Into<Key>) -> bool;
            fn batch_get(keys: impl IntoIterator<Item = impl Into<Key>>) -> IntoIter<KvPair>;
            fn scan(range: impl Into<BoundRange>, limit: u32) -> IntoIter<KvPair>;
            fn scan_keys(range: impl Into<BoundRange>, limit: u32) -> IntoIter<Key>;
            fn scan_reverse(range: impl Into<BoundRange>, limit: u32) -> IntoIter<KvPair>;
            fn scan_keys_reverse(range: impl Into<BoundRange>, limit: u32) -> IntoIter<Key>;
        }
    };
}

impl From<tikv::TransactionClient> for SyncTransactionClient {
    /// Wraps a native client, with the default timeout.
    fn from(native: tikv::TransactionClient) -> Self {
        Self(native.into())
    }
}

impl SyncTransactionClient {
    /// Connects with the default options. Fails if no endpoint of PD responds in time.
    pub fn new<S: Into<String>>(pd_endpoints: Vec<S>) -> Result<Self> {
        Self::new_with_config(pd_endpoints, Config::default())
    }

    /// Connects with these options. Fails if no endpoint of PD responds in time.
    pub fn new_with_config<S: Into<String>>(pd_endpoints: Vec<S>, config: Config) -> Result<Self> {
        check_thread()?;
        let (native, endpoints) = config.native(pd_endpoints);
        let native = native.connect_blocking(endpoints).map_err(pd_error)?;
        Ok(Self(Client::wrap(native, config.request_timeout())))
    }

    /// Returns a view of the data at `timestamp`, as [`Client::snapshot`] does.
    pub fn snapshot(&self, timestamp: Timestamp, options: TransactionOptions) -> SyncSnapshot {
        SyncSnapshot(self.0.snapshot(timestamp, options))
    }

    native!(tikv::TransactionClient);
    blocking! { Client, &Self;
        fn begin_optimistic() -> SyncTransaction, SyncTransaction;
        fn begin_pessimistic() -> SyncTransaction, SyncTransaction;
        fn begin_with_options(options: TransactionOptions) -> SyncTransaction, SyncTransaction;
        fn current_timestamp() -> Timestamp;
        fn gc(safepoint: Timestamp) -> bool;
        fn cleanup_locks(
            range: impl Into<BoundRange>, safepoint: &Timestamp, options: ResolveLocksOptions
        ) -> CleanupLocksResult;
        fn scan_locks(
            safepoint: &Timestamp, range: impl Into<BoundRange>, batch_size: u32
        ) -> Vec<ProtoLockInfo>;
        fn unsafe_destroy_range(range: impl Into<BoundRange>) -> ();
    }
}

impl SyncTransaction {
    native!(tikv::Transaction);
    blocking_reads!(Transaction);
    blocking! { Transaction, &mut Self;
        fn get_for_update(key: impl Into<Key>) -> Option<Value>;
        fn batch_get_for_update(keys: impl IntoIterator<Item = impl Into<Key>>) -> Vec<KvPair>;
        fn lock_keys(keys: impl IntoIterator<Item = impl Into<Key>>) -> ();
        fn put(key: impl Into<Key>, value: impl Into<Value>) -> ();
        fn insert(key: impl Into<Key>, value: impl Into<Value>) -> ();
        fn delete(key: impl Into<Key>) -> ();
        fn batch_mutate(mutations: impl IntoIterator<Item = Mutation>) -> ();
        fn commit() -> Option<Timestamp>;
        fn rollback() -> ();
        fn send_heart_beat() -> u64;
    }
}

impl SyncSnapshot {
    native!(tikv::Snapshot);
    blocking_reads!(Snapshot);
}
