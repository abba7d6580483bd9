//! Plugins in every kind of cluster.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tikv_core::driver::{Driver, Endpoint, Instant, Io, Rpc};
use tikv_core::wire::{Command, Response};
use tikv_proto::mpp;

use crate::cluster::commands::coprocessor_plugin::{
    CoprocessorPlugin, PluginHandle, PluginRequest,
};
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::tests::{NOW, TestCluster};
use crate::request;
use crate::{Cluster, Simulation};

/// Supports MPP tasks of version 1 only.
struct Mpp;

impl CoprocessorPlugin for Mpp {
    fn call(
        &self,
        context: &PluginRequest<'_>,
        path: &str,
        request: &Bytes,
    ) -> Option<Result<Vec<Bytes>, GrpcError>> {
        if path != "/tikvpb.Tikv/DispatchMPPTask" {
            return None;
        }
        let request = mpp::DispatchTaskRequest::decode(request.clone()).ok()?;
        if request.timeout == 0 {
            let message = format!("s{} takes no task", context.store);
            return Some(Err(GrpcError::new(GrpcCode::InvalidArgument, message)));
        }
        let answer = mpp::DispatchTaskResponse {
            error: Some(mpp::Error {
                code: request.timeout as i32,
                ..Default::default()
            }),
            ..Default::default()
        };
        Some(Ok(vec![answer.encode_to_vec().into()]))
    }
}

fn task(timeout: i64) -> Command {
    Command::DispatchMppTask(mpp::DispatchTaskRequest {
        timeout,
        ..Default::default()
    })
}

#[test]
fn a_plugin_serves_methods_that_the_store_does_not_implement() {
    let mut b = TestCluster::new();
    let unknown = request::handle_store_request(&mut b.cluster, NOW, 1, task(3))
        .expect_err("nobody knows it");
    assert_eq!(unknown.code, GrpcCode::Unimplemented);

    b.cluster.set_coprocessor_plugin(Some(Mpp.into()));
    let Ok(Response::DispatchMppTask(answer)) =
        request::handle_store_request(&mut b.cluster, NOW, 2, task(3))
    else {
        panic!("no answer");
    };
    assert_eq!(answer.error.expect("as it was made").code, 3);
    let refused =
        request::handle_store_request(&mut b.cluster, NOW, 2, task(0)).expect_err("it refuses");
    assert_eq!(refused.message, "s2 takes no task");
    let cancel = Command::CancelMppTask(Default::default());
    let unknown = request::handle_store_request(&mut b.cluster, NOW, 1, cancel)
        .expect_err("it leaves it alone");
    assert_eq!(unknown.code, GrpcCode::Unimplemented);
    // A store does not answer PD's requests.
    let members = Command::GetMembers(Default::default());
    let unknown = request::handle_store_request(&mut b.cluster, NOW, 1, members)
        .expect_err("no such service");
    assert_eq!(unknown.code, GrpcCode::Unimplemented);
    b.cluster.stop_store(2);
    let down =
        request::handle_store_request(&mut b.cluster, NOW, 2, task(3)).expect_err("it is down");
    assert_eq!(down.code, GrpcCode::Unavailable);
}

#[test]
fn local_cluster_uses_the_configured_plugin() {
    let cluster = Cluster::builder()
        .config(|config| config.coprocessor_plugin = Some(PluginHandle::from(Mpp)))
        .start();
    let answer =
        cluster.with(|cluster, now_ms| request::handle_store_request(cluster, now_ms, 1, task(5)));
    assert!(
        matches!(answer, Ok(Response::DispatchMppTask(_))),
        "{answer:?}"
    );
}

#[test]
fn a_simulated_client_reaches_the_plugin() {
    Simulation::seed(1)
        .coprocessor_plugin(Mpp)
        .run(async |sim| {
            let store = sim.with_cluster(|cluster, _| cluster.store(1).cloned());
            let address = store.expect("a store").meta.address;
            let driver: Arc<dyn Driver> = Arc::new(sim.driver());
            let (store, command) = (Endpoint::store(1, address), task(4));
            let rpc = Rpc::new(&store, &command, Instant::FAR_FUTURE);
            let answer = Io::new(&driver, "mpp").send(rpc).await;
            assert!(
                matches!(answer, Ok(Response::DispatchMppTask(_))),
                "{answer:?}"
            );
            Ok(())
        });
}

#[test]
fn plugin_reads_committed_data() {
    let mut b = TestCluster::new();
    for (start, value) in [(5, b"old"), (8, b"new")] {
        b.must_prewrite_put(b"k", value, b"k", start);
        b.must_commit(b"k", start, start + 1);
    }
    b.must_prewrite_put(b"k", b"later", b"k", 11);
    let context = PluginRequest {
        now_ms: NOW,
        store: 1,
        cluster: &b.cluster,
    };
    assert_eq!(context.get(5, b"k"), None);
    assert_eq!(context.get(8, b"k").as_deref(), Some(&b"old"[..]));
    assert_eq!(context.get(20, b"k").as_deref(), Some(&b"new"[..]));
    assert_eq!(context.get(20, b"k1"), None);
    assert_eq!(context.scan(20, b"", b"z").len(), 1);
    assert_eq!(context.scan(20, b"", b"").len(), 0);
    assert_eq!(context.scan(20, b"a", b"k").len(), 0);
}
