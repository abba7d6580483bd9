//! The differences between releases and `master`, through the entry points of all transports.

mod gc;
mod pd;
mod store;

use tikv_core::wire::{Command, Response};
use tikv_proto::pdpb::RequestHeader;

use super::{NOW, TestCluster};
use crate::cluster::error::GrpcError;
use crate::cluster::version::ServerVersion;
use crate::cluster::{ClusterState, Config};
use crate::request;

/// Sends a request to PD's leader and returns the response of the same name.
macro_rules! ask_pd {
    ($b:expr, $call:ident, $request:expr) => {
        $b.ask_pd(tikv_core::wire::Command::$call($request))
            .map(|response| match response {
                tikv_core::wire::Response::$call(response) => response,
                other => panic!("{other:?}"),
            })
    };
}
use ask_pd;

fn on(version: &str) -> TestCluster {
    let config = Config {
        pd_members: 2,
        record_protocol_violations: true,
        ..Config::default()
    };
    let mut cluster = ClusterState::new(config, NOW);
    cluster.set_server_version(ServerVersion::of(version));
    TestCluster {
        cluster,
        asked_under: None,
    }
}

fn header() -> Option<RequestHeader> {
    Some(RequestHeader {
        cluster_id: 1,
        ..RequestHeader::default()
    })
}

impl TestCluster {
    fn ask_pd(&mut self, command: Command) -> Result<Response, GrpcError> {
        let leader = self.cluster.pd().leader().expect("a leader");
        request::handle_pd_request(&mut self.cluster, NOW, leader, command)
    }
}
