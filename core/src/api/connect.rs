//! The life cycle of both clients: connecting, waiting until the cluster is ready, closing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use tikv_proto::kvrpcpb;

use super::endpoints::{AddressList, merge_keyspaces};
use super::{Closed, Endpoints};
use crate::backoff::budget;
use crate::base::{
    BackoffKind, Error, Feature, Instant, KeyCodec, KeyMode, ProtocolConfig, Result,
    TransportError, Why, boxed,
};
use crate::call::{Call, CallOptions, Observers, counted};
use crate::cluster::{Cluster, connected_store_ids};
use crate::dispatch::ClientHandle;
use crate::driver::{Driver, Io};
use crate::pd::{KeyspaceFound, PdClient, is_not_pd};
use crate::routing::{Engine, Liveness};
use crate::task::{try_join_all, until};

/// Connects to PD, enters the keyspace, and starts refreshing the list of stores.
pub(super) fn connect(
    driver: Arc<dyn Driver>,
    endpoints: Endpoints,
    mode: KeyMode,
    mut config: ProtocolConfig,
) -> BoxFuture<'static, Result<ClientHandle>> {
    boxed(counted!(driver, "connect", |io| {
        let tls = endpoints.tls;
        let AddressList {
            addresses,
            keyspace,
        } = endpoints.parse()?;
        config.keyspace = merge_keyspaces(config.keyspace, keyspace)?;
        config.validate()?;
        let mut call_options = CallOptions::new(config, driver.seed());
        if driver.measures() {
            call_options.set_observers(Observers::measure);
        }
        let mut call_options = Arc::new(call_options);

        let pd = Arc::new(PdClient::new(addresses, tls, mode, call_options.clone())?);
        let deadline = io.now() + call_options.config.connect_timeout;
        let leader_search = boxed(find_leader(io, &pd, &call_options, deadline)).await;
        let round_trip = leader_search.map_err(|error| with_tls_hint(error, tls))?;
        boxed(pd.check_endpoints(io, round_trip, deadline)).await?;
        if let Some(keyspace) = &call_options.config.keyspace {
            let mut call =
                Call::new(io, &call_options, budget::UNLIMITED).with_deadline(Some(deadline));
            let entered = boxed(pd.enter_keyspace(&mut call, keyspace)).await;
            call_options = Arc::new(in_keyspace(&call_options, pd.codec(), entered?));
        }

        // This must follow `enter_keyspace`: the keyspace decides the allocator of timestamps.
        pd.warm_up(io);
        let cluster = Arc::new(Cluster::new(pd, call_options));
        boxed(check_versions(io, &cluster, deadline)).await?;
        cluster.keep_current(io);
        boxed(cluster.preload_regions(io, deadline)).await;
        cluster.keep_regions_current(io);

        let mut handle = ClientHandle {
            driver: driver.clone(),
            call_options: cluster.call_options.clone(),
            cluster,
        };
        // The cluster's own options get no timeout, since they are for work that callers share.
        if let Some(timeout) = handle.call_options.config.timeout {
            handle.options_mut().timeout = Some(timeout);
        }
        Ok(handle)
    }))
}

/// Rejects a cluster that is too old. If PD cannot list the stores now, as before the first one has
/// started, each request checks the stores that are known by then.
async fn check_versions(io: &Io<'_>, cluster: &Cluster, deadline: Instant) -> Result<()> {
    let listed = cluster.stores.list_once(io);
    let _ = until(io, Some(deadline), Why::Connect, listed).await;
    let refusal = cluster.stores.table.refusal(Feature::MinimumVersion);
    refusal.map_or(Ok(()), Err)
}

/// Returns the call options of a client in a keyspace.
fn in_keyspace(
    call_options: &CallOptions,
    codec: KeyCodec,
    keyspace: KeyspaceFound,
) -> CallOptions {
    let mut call_options = call_options.clone();
    if codec.mode() == KeyMode::Raw {
        // Raw calls check the caller's keys.
        let requests = &mut Arc::make_mut(&mut call_options.config).requests;
        requests.max_key_bytes = codec.key_len_max(requests.max_key_bytes);
    }
    call_options.set_context(|context| {
        context.api_version = kvrpcpb::ApiVersion::V2.into();
        context.keyspace = Some(kvrpcpb::context::Keyspace::KeyspaceId(keyspace.id));
        context.keyspace_name = keyspace.name;
    });
    call_options
}

/// Queries PD's members until their leader is known. Returns the duration of the last attempt.
async fn find_leader(
    io: &Io<'_>,
    pd: &Arc<PdClient>,
    call_options: &CallOptions,
    deadline: Instant,
) -> Result<Duration> {
    let mut call = Call::new(io, call_options, budget::UNLIMITED).with_deadline(Some(deadline));
    let mut last_error = None;
    loop {
        call.count_attempt();
        let refresh = pd.refresh(io);
        let began = io.now();
        // The outer result is that of the wait, and the inner one that of the query.
        match call.wait(Why::Connect, refresh).await {
            Ok(Ok(())) => return Ok(io.now().since(began)),
            Ok(Err(error @ (Error::ClusterIdMismatch { .. } | Error::Closed))) => {
                return Err(error);
            }
            Ok(Err(error)) if is_not_pd(&error) => {
                let message = format!("no PD endpoint is usable ({error})");
                return Err(Error::invalid_argument(message));
            }
            Ok(Err(error)) => {
                last_error = Some(error.clone());
                let waited = call.back_off(BackoffKind::PdRpc, error).await;
                if waited.is_err() {
                    return Err(call.deadline_exceeded(Why::Connect, last_error));
                }
            }
            Err(Error::Closed) => return Err(Error::Closed),
            // The error names the endpoints: a wrong address is the likely cause.
            Err(_) => {
                let cause = last_error.unwrap_or_else(|| pd.timeout_error().at(None));
                return Err(call.deadline_exceeded(Why::Connect, Some(cause)));
            }
        }
    }
}

/// Adds a hint about TLS if connecting timed out because connections were closed before any
/// request. PD closes those that lack TLS or a client certificate, often without a message.
fn with_tls_hint(mut error: Error, tls: bool) -> Error {
    if let Error::DeadlineExceeded(exceeded) = &mut error
        && let Some(Error::Transport(failure)) = &mut exceeded.last
        && let TransportError::Broken {
            message,
            sent: false,
            ..
        } = &mut failure.error
    {
        let hint = if tls {
            "PD may require a valid client certificate (Tls::identity_files)"
        } else {
            "PD may require TLS (Config::with_tls)"
        };
        *message = format!("{message}; {hint}").into();
    }
    error
}

/// Waits until PD returns timestamps and every store that sends heartbeats to PD responds.
pub(super) fn ready(handle: &ClientHandle, timeout: Duration) -> BoxFuture<'_, Result<()>> {
    boxed(counted!(handle.driver, "ready", |io| {
        probe_until_ready(io, handle, timeout).await
    }))
}

async fn probe_until_ready(io: &Io<'_>, handle: &ClientHandle, timeout: Duration) -> Result<()> {
    let cluster = &handle.cluster;
    let deadline = Some(io.now() + timeout);
    let mut call = Call::new(io, &cluster.call_options, budget::UNLIMITED).with_deadline(deadline);
    loop {
        handle.check_open()?;
        cluster.pd.check_access(&call).await?;
        cluster.oracle.timestamp(&mut call).await?;
        let listed = cluster.stores.list(&mut call).await?;
        let stores: Vec<_> = connected_store_ids(&listed)
            .filter_map(|id| cluster.stores.table.get(id))
            .filter(|store| store.engine() == Engine::Tikv)
            .collect();

        let probes = stores.iter().map(|store| {
            let probed = call.wait(Why::Readiness, cluster.stores.probe(io, store));
            probed.map_err(|error| error.or_last(|| store.timeout_error()))
        });
        let results: Vec<Liveness> = try_join_all(probes).await?;

        let unreachable = results
            .iter()
            .position(|liveness| *liveness != Liveness::Reachable);
        let cause = match unreachable {
            Some(index) => stores[index].outage_cause(),
            None if stores.is_empty() => None,
            None => return Ok(()),
        };
        let cause = cause.unwrap_or(Error::Pd {
            call: "GetAllStores",
            message: "no store is up".into(),
        });
        call.back_off(BackoffKind::TikvRpc, cause).await?;
    }
}

/// Rejects new calls, and waits up to `grace` for background tasks.
pub(super) fn close(handle: &ClientHandle, grace: Duration) -> BoxFuture<'_, Closed> {
    let background = &handle.cluster.background;
    let closed = counted!(handle.driver, "close", |io| {
        background.close();
        let end = Some(io.now() + grace);
        let _ = until(io, end, Why::CloseGrace, background.idle()).await;
        Ok(())
    });
    boxed(closed.map(|_| Closed {
        left: background.unfinished(),
    }))
}
