//! Calls to PD that get inconsistent responses.

use std::sync::Arc;

use tikv_proto::{keyspacepb, metapb, pdpb, resource_manager};

use super::errors::refusal_message;
use super::leader::MemberList;
use super::*;
use crate::base::{Error, KeyMode, Keyspace, Mutex, ProtocolConfig, TransportError};
use crate::call::{Call, CallOptions};
use crate::driver::test_driver::TestDriver;
use crate::driver::{Driver, Io};
use crate::wire::{Command, Response};

/// The members of a cluster whose leader is `pd:1`.
fn members(cluster_id: u64, listed: &str) -> pdpb::GetMembersResponse {
    let member = |url: &str| pdpb::Member {
        client_urls: vec![url.into()],
        ..Default::default()
    };
    pdpb::GetMembersResponse {
        header: Some(pdpb::ResponseHeader {
            cluster_id,
            error: None,
        }),
        leader: Some(member("http://pd:1").into()),
        members: vec![member(listed)],
        ..Default::default()
    }
}

fn pd() -> Arc<PdClient> {
    let endpoints = ["http://pd:1".to_owned()];
    let call_options = Arc::new(CallOptions::new(ProtocolConfig::default(), 7));
    let pd = PdClient::new(endpoints, false, KeyMode::Raw, call_options).unwrap();
    let list = MemberList {
        from: "http://pd:1".into(),
        response: members(7, "http://pd:1"),
    };
    pd.discovery
        .finish_refresh(&list, None, &[], false)
        .unwrap();
    Arc::new(pd)
}

/// Looks for the region before `b`, with these responses. Returns the number of lookups, and the
/// start of the region that was found.
fn before_b(responses: &[Option<(&[u8], &[u8])>]) -> (usize, Vec<u8>) {
    let region = |(start, end): (&[u8], &[u8])| pdpb::Region {
        region: Some(Box::new(metapb::Region {
            start_key: start.to_vec().into(),
            end_key: end.to_vec().into(),
            ..Default::default()
        })),
        ..Default::default()
    };
    let mut responses = Vec::from_iter(responses.iter().map(|it| it.map(region))).into_iter();
    let requested = Arc::new(Mutex::new(0));
    let count = requested.clone();
    let driver = TestDriver::new(move |_| {
        *count.lock() += 1;
        Response::BatchScanRegions(pdpb::BatchScanRegionsResponse {
            header: None,
            regions: Vec::from_iter(responses.next().unwrap()),
        })
    });
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let pd = pd();
    let io = Io::new(&dyn_driver, "test");
    let mut call = Call::new(&io, &pd.call_options, 40_000);
    let found = driver.block_on(pd.region_by_end(&mut call, Some(&"b".into())));
    let start = found.unwrap().region.start_key;
    (*requested.lock(), start.into())
}

/// Enters the keyspace `wanted`, while PD lists only the one with the id `listed`.
fn enter_keyspace(wanted: u32, listed: u32) -> Result<u32, Error> {
    let driver = TestDriver::new(move |command| {
        assert_eq!(command.label(), "GetAllKeyspaces");
        let meta = keyspacepb::KeyspaceMeta {
            keyspace: Some(keyspacepb::keyspace_meta::Keyspace::Id(listed)),
            ..Default::default()
        };
        Response::GetAllKeyspaces(keyspacepb::GetAllKeyspacesResponse {
            header: None,
            keyspaces: vec![meta],
        })
    });
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let pd = pd();
    let io = Io::new(&dyn_driver, "test");
    let mut call = Call::new(&io, &pd.call_options, 40_000);
    let found = driver.block_on(pd.enter_keyspace(&mut call, &Keyspace::Id(wanted)));
    found.map(|found| found.id)
}

/// PD lists keyspaces from an id on.
#[test]
fn a_keyspace_is_not_mistaken_for_the_next_one() {
    let found = enter_keyspace(7, 8);
    assert_eq!(found, Err(Error::KeyspaceNotFound { name: "7".into() }));
    assert_eq!(enter_keyspace(8, 8), Ok(8));
}

#[test]
fn the_highest_keyspace_id_does_not_overflow() {
    let found = enter_keyspace(7, u32::MAX);
    assert_eq!(found, Err(Error::KeyspaceNotFound { name: "7".into() }));
}

#[test]
fn a_token_request_names_the_keyspace_of_the_client() {
    let driver = TestDriver::new(|command| {
        let Command::AcquireTokenBuckets(request) = command else {
            panic!("{command:?}");
        };
        let id = Some(resource_manager::keyspace_id_value::Keyspace::Value(7));
        let requested = request.requests[0].keyspace_id.as_ref();
        assert_eq!(requested.map(|it| &it.keyspace), Some(&id));
        Response::AcquireTokenBuckets(resource_manager::TokenBucketsResponse::default())
    });
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let pd = pd();
    let io = Io::new(&dyn_driver, "test");
    pd.keyspace
        .set(KeyspaceFound {
            id: 7,
            name: "shop".into(),
        })
        .unwrap();
    let mut call = Call::new(&io, &pd.call_options, 40_000);
    let request = resource_manager::TokenBucketsRequest {
        requests: vec![resource_manager::TokenBucketRequest::default()],
        ..Default::default()
    };
    let granted = driver.block_on(pd.token_buckets(&mut call, request));
    assert_eq!(granted, Ok(vec![]));
}

#[test]
fn a_lookup_by_end_key_repeats_until_a_region_reaches_the_key() {
    assert_eq!(before_b(&[Some((b"a", b"b"))]), (1, "a".into()));
    assert_eq!(before_b(&[Some((b"a", b"c"))]), (1, "a".into()));
    assert_eq!(before_b(&[None, Some((b"", b""))]), (2, "".into()));
    // A region begins between the first key that is tried and the bound.
    let close = [b"a".as_slice(), &[0xFF; 70]].concat();
    assert_eq!(
        before_b(&[Some((b"a", &close)), Some((&close, b"b"))]),
        (2, close)
    );
}

#[test]
fn a_member_of_another_cluster_is_skipped() {
    let mut ids = [7, 8, 7, 8, 8].into_iter();
    let respond =
        move |_: &Command| Response::GetMembers(members(ids.next().unwrap(), "http://pd:2"));
    let driver = TestDriver::new(respond);
    let pd = pd();
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let refresh = || driver.block_on(pd.refresh(&Io::new(&dyn_driver, "test")));
    assert_eq!((refresh(), refresh()), (Ok(()), Ok(())));
    assert!(matches!(refresh(), Err(Error::ClusterIdMismatch { .. })));
}

#[test]
fn a_minimum_timestamp_of_zero_is_an_error() {
    let driver = TestDriver::new(|_| Response::GetMinTs(Default::default()));
    let pd = pd();
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&dyn_driver, "test");
    let found = driver.block_on(pd.min_timestamp(&mut Call::new(&io, &pd.call_options, 1)));
    let Err(Error::Unavailable(gave_up)) = found else {
        panic!("{found:?}");
    };
    assert!(matches!(gave_up.last, Error::Pd { .. }), "{gave_up}");
}

#[test]
fn an_unimplemented_method_fails_without_a_retry() {
    let driver = TestDriver::new(|_| Response::GetMembers(members(7, "http://pd:2")));
    for method in ["GetGcState", "GetMetadata", "GetGcSafePoint"] {
        driver.leave_unimplemented(method);
    }
    let pd = pd();
    let dyn_driver: Arc<dyn Driver> = driver.clone();
    let io = Io::new(&dyn_driver, "test");
    let found = driver.block_on(pd.gc_state(&mut Call::new(&io, &pd.call_options, 40_000)));
    assert!(!found.unwrap_err().is_temporary());
    assert!(driver.sleeps().is_empty());
}

#[test]
fn a_refused_metadata_key_fails_without_a_retry_but_a_refusal_by_a_proxy_is_retried() {
    let by_pd = "meta storage access is outside the allowed key prefixes";
    for (message, is_temporary) in [(by_pd, false), ("RBAC: access denied", true)] {
        let driver = TestDriver::new(|_| Response::GetMembers(members(7, "http://pd:1")));
        driver.reject("GetMetadata", 7, message);
        let pd = pd();
        let dyn_driver: Arc<dyn Driver> = driver.clone();
        let io = Io::new(&dyn_driver, "test");
        let mut call = Call::new(&io, &pd.call_options, 1_000);
        let error = driver.block_on(pd.metadata(&mut call, "/a")).unwrap_err();
        assert_eq!(error.is_temporary(), is_temporary, "{error}");
        assert_eq!(driver.sleeps().is_empty(), !is_temporary, "{error}");
    }
}

#[test]
fn an_invalid_argument_is_a_refusal_but_an_outage_is_not() {
    let status = |code| {
        TransportError::Status {
            address: "pd".into(),
            code,
            message: "".into(),
        }
        .at(None)
    };
    assert_eq!(
        [2, 3, 14].map(|code| refusal_message(&status(code)).is_some()),
        [true, true, false]
    );
}
