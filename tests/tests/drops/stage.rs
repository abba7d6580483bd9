//! A runtime with a cluster.

use std::sync::Arc;

use bytes::Bytes;
use tikv::driver::{Driver, TokioDriver};
use tikv::{Config, Connector, RawClient, TransactionClient};
use tikv_mock::Cluster;
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::cluster::error::GrpcError;
use tikv_mock::network::Network;
use tikv_mock::server::GrpcCluster;
use tokio::runtime::{Builder, Runtime};

/// The way from a client to its cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    /// TCP, on a runtime with a thread of its own.
    Sockets,
    /// TCP, on a runtime that the calling thread runs. The servers have another one.
    SocketsOfCaller,
    /// The simulated network, on a paused clock.
    Network,
    InProcess,
    InProcessPaused,
}

impl Kind {
    /// The paused ones are last: from the first on, tokio reads its clock through a thread-local.
    pub(super) const ALL: [Kind; 5] = [
        Kind::Sockets,
        Kind::SocketsOfCaller,
        Kind::InProcess,
        Kind::Network,
        Kind::InProcessPaused,
    ];
}

pub(super) struct Stage {
    pub runtime: Runtime,
    pub cluster: Cluster,
    pub served: Option<GrpcCluster>,
    config: Config,
    _servers: Option<Runtime>,
}

impl Stage {
    pub(super) fn start(kind: Kind) -> Self {
        let with_thread = || {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(1).enable_all().build().unwrap()
        };
        let is_paused = matches!(kind, Kind::Network | Kind::InProcessPaused);
        let runtime = match kind {
            Kind::Sockets => with_thread(),
            _ => {
                let mut builder = Builder::new_current_thread();
                builder
                    .enable_all()
                    .start_paused(is_paused)
                    .build()
                    .unwrap()
            }
        };
        let servers = (kind == Kind::SocketsOfCaller).then(with_thread);
        let (mut builder, mut config) = (GrpcCluster::builder().stores(1), Config::default());
        config.grpc.connections = 1;
        if kind == Kind::Network {
            let network = Network::new();
            builder = builder.network(&network);
            let connector = Connector::new(move |to| network.connect(to.address(), None));
            config = config.with_connector(connector);
        }
        let (cluster, served) = servers.as_ref().unwrap_or(&runtime).block_on(async {
            if matches!(kind, Kind::InProcess | Kind::InProcessPaused) {
                return (Cluster::builder().stores(1).start(), None);
            }
            let served = builder.start().await.unwrap();
            (served.cluster(), Some(served))
        });
        cluster.with(|cluster, _| cluster.set_coprocessor_plugin(Some(TwoResponses.into())));
        Stage {
            runtime,
            cluster,
            served,
            config,
            _servers: servers,
        }
    }

    pub(super) fn driver(&self) -> Arc<dyn Driver> {
        match self.served {
            Some(_) => Arc::new(TokioDriver::new(&self.config).unwrap()),
            None => self.cluster.driver(),
        }
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        match &self.served {
            Some(served) => served.pd_endpoints(),
            None => self.cluster.pd_endpoints(),
        }
    }

    /// Connects a client with a driver of its own.
    pub(super) async fn client(&self) -> tikv::Result<TransactionClient> {
        TransactionClient::connect_on(self.driver(), self.endpoints(), Default::default()).await
    }

    pub(super) async fn raw_client(&self) -> tikv::Result<RawClient> {
        RawClient::connect_on(self.driver(), self.endpoints(), Default::default()).await
    }
}

/// Responds to each streaming call with two empty messages.
struct TwoResponses;

impl CoprocessorPlugin for TwoResponses {
    fn call(
        &self,
        _: &PluginRequest<'_>,
        _: &str,
        _: &Bytes,
    ) -> Option<Result<Vec<Bytes>, GrpcError>> {
        Some(Ok(vec![Bytes::new(); 2]))
    }
}
