//! Plugins that handle the requests that stores do not implement. A coprocessor request contains a
//! plan in the language of the database on top of TiKV. A store here checks everything around the
//! plan, and passes the plan to a [`CoprocessorPlugin`].
//!
//! One plugin serves the whole cluster. It is part of the configuration, or set by
//! [`ClusterState::set_coprocessor_plugin`].
//!
//! ```
//! use bytes::Bytes;
//! use tikv_mock::Cluster;
//! use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
//! use tikv_proto::coprocessor;
//!
//! /// Counts the rows in the ranges of a request.
//! struct Count;
//!
//! impl CoprocessorPlugin for Count {
//!     fn coprocessor(
//!         &self,
//!         context: &PluginRequest<'_>,
//!         request: &coprocessor::Request,
//!     ) -> Option<coprocessor::Response> {
//!         let mut count = 0;
//!         for range in &request.ranges {
//!             count += context.scan(request.start_ts, &range.start, &range.end).len();
//!         }
//!         Some(coprocessor::Response {
//!             data: Bytes::from(count.to_string()),
//!             ..Default::default()
//!         })
//!     }
//! }
//!
//! let cluster = Cluster::builder()
//!     .config(|config| config.coprocessor_plugin = Some(Count.into()))
//!     .start();
//! # assert!(cluster.with(|cluster, _| cluster.config().coprocessor_plugin.is_some()));
//! ```
//!
//! In a simulation, a plugin must be deterministic: its response may only depend on the request and
//! on the data of the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tikv_proto::coprocessor;
use tikv_proto::kvrpcpb::{IsolationLevel, RawCoprocessorRequest};

use crate::cluster::ClusterState;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::key;
use crate::cluster::key::Key;
use crate::cluster::mvcc::lock::LockCheck;
use crate::cluster::mvcc::read::{ReadOptions, ScanRange, scan};
use crate::cluster::mvcc::reader::Reader;
use crate::cluster::types::StoreId;

/// A handler of coprocessor requests, which stands for a database's extensions of TiKV. A method
/// that returns `None` does not support the request, and the store returns the error of a TiKV
/// without the plugin.
#[doc(alias = "CoprRPCHandler")]
pub trait CoprocessorPlugin: Send + Sync {
    /// Handles a coprocessor request. The region has been checked, and no lock blocks a read of the
    /// ranges.
    fn coprocessor(
        &self,
        context: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        let (_, _) = (context, request);
        None
    }

    /// Handles a streaming coprocessor request. By default the stream has one response.
    fn coprocessor_stream(
        &self,
        context: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<Vec<coprocessor::Response>> {
        Some(vec![self.coprocessor(context, request)?])
    }

    /// Handles a raw coprocessor request, and returns data or an error text. The region has been
    /// checked.
    fn raw_coprocessor(
        &self,
        context: &PluginRequest<'_>,
        request: &RawCoprocessorRequest,
    ) -> Option<Result<Bytes, String>> {
        let (_, _) = (context, request);
        None
    }

    /// Handles any other call of `tikvpb.Tikv` that stores do not implement, such as MPP, by its
    /// path. A unary call returns the first message, a streaming call returns all. Nothing has been
    /// checked. The client sends MPP requests only to stores with the label `engine=tiflash`.
    /// These streaming calls arrive only over gRPC, not from an in-process client.
    fn call(
        &self,
        context: &PluginRequest<'_>,
        path: &str,
        request: &Bytes,
    ) -> Option<Result<Vec<Bytes>, GrpcError>> {
        let (_, _, _) = (context, path, request);
        None
    }
}

/// A shared handle of a [`CoprocessorPlugin`].
#[derive(Clone)]
pub struct PluginHandle(Arc<dyn CoprocessorPlugin>);

impl<E: CoprocessorPlugin + 'static> From<E> for PluginHandle {
    fn from(plugin: E) -> Self {
        PluginHandle(Arc::new(plugin))
    }
}

impl fmt::Debug for PluginHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PluginHandle")
    }
}

/// The context of a request, and access to the data.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "RPCSession")]
pub struct PluginRequest<'a> {
    /// The current time.
    pub now_ms: u64,
    /// The store that received the request.
    pub store: StoreId,
    /// The cluster.
    pub cluster: &'a ClusterState,
}

impl PluginRequest<'_> {
    /// The values of the keys in `[start, end)` at a version, without checking locks and regions. A
    /// lagging store returns the data it has. As in TiKV's coprocessor, an empty `end` is the
    /// lowest key, so the range is empty.
    pub fn scan(&self, version: u64, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
        let (no_locks, open) = (BTreeMap::new(), Bytes::new());
        let everything = Reader {
            engine: self.cluster.engine_of(self.store, &key::encode(start)),
            memory: &no_locks,
            region_id: 0,
            start: &open,
            end: &open,
        };
        let range = ScanRange {
            lower: Some(key::encode(start)),
            upper: Some(key::encode(end)),
            reverse: false,
            limit: usize::MAX,
            sample_step: 0,
        };
        let rules = LockCheck {
            ts: version,
            // The caller has checked the locks.
            isolation: IsolationLevel::Rc,
            bypass: &[],
            access: &[],
            replica: false,
        };
        let rows = scan(&everything, &range, &rules, ReadOptions::default());
        let rows = rows.unwrap_or_default().into_iter().flatten();
        rows.map(|(key, value)| (key.decode(), value)).collect()
    }

    /// The value of a key at a version, without checking locks and regions.
    pub fn get(&self, version: u64, user_key: &[u8]) -> Option<Bytes> {
        let mut after = user_key.to_vec();
        after.push(0);
        let mut found = self.scan(version, user_key, &after).into_iter();
        let (key, value) = found.next()?;
        Key::encode(&key).is_user(user_key).then_some(value)
    }
}

impl ClusterState {
    /// Sets or removes the plugin.
    pub fn set_coprocessor_plugin(&mut self, plugin: Option<PluginHandle>) {
        self.config.coprocessor_plugin = plugin;
    }

    /// Calls the plugin, if there is one.
    pub(in crate::cluster) fn with_plugin<A>(
        &self,
        now_ms: u64,
        store: StoreId,
        ask: impl FnOnce(&dyn CoprocessorPlugin, &PluginRequest<'_>) -> Option<A>,
    ) -> Option<A> {
        let PluginHandle(plugin) = self.config.coprocessor_plugin.as_ref()?;
        let context = PluginRequest {
            now_ms,
            store,
            cluster: self,
        };
        ask(plugin.as_ref(), &context)
    }

    /// Handles a call that stores do not implement.
    ///
    /// # Errors
    ///
    /// No plugin supports the call, the store is down, or the plugin returned an error.
    #[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
    pub fn call_plugin(
        &self,
        now_ms: u64,
        store: StoreId,
        path: &str,
        request: &Bytes,
    ) -> Result<Vec<Bytes>, GrpcError> {
        self.check_reachable(store, None)?;
        let answer = self.with_plugin(now_ms, store, |plugin, context| {
            plugin.call(context, path, request)
        });
        answer.unwrap_or_else(|| {
            let message = format!("unknown method {path}");
            Err(GrpcError::new(GrpcCode::Unimplemented, message))
        })
    }
}
