//! Injected region errors.

use tikv_core::wire::{Command, Response};
use tikv_proto::errorpb::{Error, UndeterminedResult};
use tikv_proto::kvrpcpb;

use crate::cluster::error::GrpcError;
use crate::cluster::inject::InjectedError;
use crate::cluster::tests::{NOW, TestCluster};
use crate::request;

fn ask(b: &mut TestCluster, command: Command) -> Result<Response, GrpcError> {
    request::handle_store_request(&mut b.cluster, NOW, 1, command)
}

fn get(b: &TestCluster) -> Command {
    let request = kvrpcpb::GetRequest {
        context: b.to(b"k").0,
        key: "k".into(),
        version: 5,
        need_commit_ts: false,
    };
    request.into()
}

fn scan(b: &TestCluster) -> Command {
    let request = kvrpcpb::ScanRequest {
        context: b.to(b"k").0,
        version: 5,
        limit: 1,
        ..Default::default()
    };
    request.into()
}

fn strange() -> Error {
    Error {
        message: "strange".to_owned(),
        undetermined_result: Some(UndeterminedResult::default()),
        ..Error::default()
    }
}

#[test]
fn injected_error_is_returned_a_number_of_times() {
    let mut b = TestCluster::new();
    b.cluster.inject_region_error(InjectedError {
        command: Some("Get"),
        times: 2,
        ..InjectedError::once(strange())
    });
    let refused = |answer: Result<Response, GrpcError>| {
        let answer = answer.expect("an answer");
        request::region_error(&answer).cloned()
    };
    let (get, scan) = (get(&b), scan(&b));
    assert_eq!(refused(ask(&mut b, scan)), None);
    assert_eq!(refused(ask(&mut b, get.clone())), Some(strange()));
    assert_eq!(refused(ask(&mut b, get.clone())), Some(strange()));
    assert_eq!(refused(ask(&mut b, get.clone())), None);

    b.cluster.inject_region_error(InjectedError {
        store: Some(2),
        ..InjectedError::once(strange())
    });
    assert_eq!(refused(ask(&mut b, get.clone())), None);
    let region = b.to(b"k").0.expect("a context").region_id;
    b.cluster.inject_region_error(InjectedError {
        region: Some(region),
        times: 9,
        ..InjectedError::once(strange())
    });
    assert_eq!(refused(ask(&mut b, get.clone())), Some(strange()));
    b.cluster.clear_injected_errors();
    assert_eq!(refused(ask(&mut b, get)), None);
}

#[test]
fn a_stopped_store_keeps_an_injected_error_until_it_restarts() {
    let mut b = TestCluster::new();
    b.cluster
        .inject_region_error(InjectedError::once(strange()));
    let get = get(&b);
    b.cluster.stop_store(1);
    assert!(ask(&mut b, get.clone()).is_err());
    b.cluster.start_store(NOW, 1);
    let answer = ask(&mut b, get).expect("an answer");
    assert!(request::region_error(&answer).is_some(), "it has waited");
}
