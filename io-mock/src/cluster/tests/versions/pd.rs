//! PD members of each version, apart from GC.

use std::time::Duration;

use tikv_core::wire::Command;
use tikv_proto::keyspacepb::{GetAllKeyspacesRequest, LoadKeyspaceRequest};
use tikv_proto::resource_manager::{self as rm, keyspace_id_value};
use tikv_proto::{kvrpcpb, pdpb, tsopb};

use super::{ask_pd, header, on};
use crate::cluster::error::GrpcCode;
use crate::cluster::pd::tso::service::TsoService;
use crate::cluster::tests::{NOW, TestCluster, ts};
use crate::cluster::version::ServerVersion;
use crate::request;

#[test]
fn a_missing_method_is_unimplemented() {
    let gc = |command| (command, "8.5.7", "master");
    for (command, without, with) in [
        (
            Command::BatchScanRegions(Default::default()),
            "8.1.0",
            "8.5.0",
        ),
        (Command::QueryRegion(Default::default()), "8.5.6", "8.5.7"),
        gc(Command::GetGcState(Default::default())),
        gc(Command::GetAllKeyspacesGcStates(Default::default())),
        gc(Command::AdvanceTxnSafePoint(Default::default())),
        gc(Command::AdvanceGcSafePoint(Default::default())),
        gc(Command::SetGcBarrier(Default::default())),
        gc(Command::DeleteGcBarrier(Default::default())),
        gc(Command::SetGlobalGcBarrier(Default::default())),
        gc(Command::DeleteGlobalGcBarrier(Default::default())),
    ] {
        // The requests have no cluster id.
        let code = |version| on(version).ask_pd(command.clone()).unwrap_err().code;
        assert_eq!(code(without), GrpcCode::Unimplemented, "{command:?}");
        assert_eq!(code(with), GrpcCode::FailedPrecondition, "{command:?}");
    }
}

#[test]
fn only_the_leader_of_any_version_looks_up_single_regions() {
    for version in ["8.5.0", "master"] {
        let mut b = on(version);
        let region = b.route(b"").0.region_id;
        b.cluster.split(NOW, region, &["m".into()]);
        let request = pdpb::GetRegionRequest {
            header: header(),
            region_key: "x".into(),
            ..Default::default()
        };
        let own = ask_pd!(b, GetRegion, request.clone()).unwrap();
        let before = ask_pd!(b, GetPrevRegion, request.clone()).unwrap();
        assert_eq!(own.region.unwrap().start_key, "m");
        assert_eq!(before.region.unwrap().end_key, "m");
        let refused =
            request::handle_pd_request(&mut b.cluster, NOW, 1, Command::GetRegion(request));
        assert_eq!(refused.unwrap_err().code, GrpcCode::Unavailable);
    }
}

#[test]
fn an_upgrade_of_the_leader_moves_the_leadership() {
    let mut b = on("8.5.0");
    let pd = b.cluster.pd_mut();
    assert!(pd.upgrade_member(NOW, 0, ServerVersion::MASTER));
    assert!(!pd.upgrade_member(NOW, 2, ServerVersion::MASTER));
    assert_eq!(pd.leader(), Some(1));
    assert_eq!(pd.member_version(0), ServerVersion::MASTER);
    assert_eq!(pd.member_version(1), ServerVersion::of("8.5.0"));
}

#[test]
fn a_release_allocates_one_id() {
    for (version, taken, count) in [("8.5.7", 1, 0), ("master", 10, 10)] {
        let mut b = on(version);
        let last = b.cluster.pd_mut().alloc_id();
        let request = pdpb::AllocIdRequest {
            header: header(),
            count: 10,
        };
        let response = ask_pd!(b, AllocId, request).unwrap();
        assert_eq!((response.id - last, response.count), (taken, count));
    }
}

#[test]
fn a_release_reports_its_rate_limit_in_the_header() {
    let stores = pdpb::GetAllStoresRequest {
        header: header(),
        ..Default::default()
    };
    let mut b = on("8.5.7");
    b.cluster.pd_mut().rate_limit_next(2);
    let refused = ask_pd!(b, GetAllStores, stores.clone()).unwrap();
    assert!(
        refused
            .header
            .unwrap()
            .error
            .unwrap()
            .message
            .ends_with("rate limit exceeded")
    );
    let stream = ask_pd!(b, QueryRegion, Default::default()).unwrap_err();
    assert_eq!(stream.code, GrpcCode::Unknown);
    assert_eq!(ask_pd!(b, GetAllStores, stores).unwrap().stores.len(), 3);
}

#[test]
fn a_release_lists_no_failed_regions_before_8_5_5() {
    for (version, failed) in [("8.5.4", vec![]), ("8.5.5", vec![999])] {
        let mut b = on(version);
        let request = pdpb::ScatterRegionRequest {
            header: header(),
            regions_id: vec![b.route(b"").0.region_id, 999],
            ..Default::default()
        };
        assert_eq!(
            ask_pd!(b, ScatterRegion, request)
                .unwrap()
                .failed_regions_id,
            failed
        );
    }
}

#[test]
fn a_release_omits_the_keyspace_id_0_and_hides_no_keyspace() {
    for (version, is_master) in [("8.5.7", false), ("master", true)] {
        let mut b = on(version);
        b.cluster.begin_keyspace(NOW, "new").unwrap();
        let all = GetAllKeyspacesRequest {
            header: header(),
            ..Default::default()
        };
        let all = ask_pd!(b, GetAllKeyspaces, all).unwrap().keyspaces;
        let has_id: Vec<bool> = all.iter().map(|meta| meta.keyspace.is_some()).collect();
        assert_eq!(has_id, [is_master, true]);
        let load = LoadKeyspaceRequest {
            header: header(),
            name: "new".into(),
            ..Default::default()
        };
        assert_eq!(
            ask_pd!(b, LoadKeyspace, load).unwrap().keyspace.is_none(),
            is_master
        );
    }
}

#[test]
fn no_version_lists_more_than_128_keyspaces() {
    for version in ["8.5.0", "master"] {
        let mut b = on(version);
        for number in 0..128 {
            b.cluster
                .begin_keyspace(NOW, &format!("k{number}"))
                .unwrap();
        }
        for (limit, listed) in [(128, 128), (129, 0), (0, 0)] {
            let request = GetAllKeyspacesRequest {
                header: header(),
                limit,
                ..Default::default()
            };
            let response = ask_pd!(b, GetAllKeyspaces, request).unwrap();
            assert_eq!(response.keyspaces.len(), listed);
            let error = response.header.unwrap().error;
            assert_eq!(
                error.is_some_and(|it| it.message.contains("too many operations")),
                listed == 0
            );
        }
    }
}

#[test]
fn a_release_has_one_set_of_resource_groups() {
    let keyspace = Some(keyspace_id_value::Keyspace::Value(7));
    let keyspace_id = Some(rm::KeyspaceIdValue { keyspace });
    let list = |b: &mut TestCluster, keyspace_id| {
        let request = rm::ListResourceGroupsRequest {
            keyspace_id,
            ..Default::default()
        };
        ask_pd!(b, ListResourceGroups, request).unwrap().groups
    };
    for (version, is_master) in [("8.5.7", false), ("master", true)] {
        let mut b = on(version);
        let group = Some(Box::new(rm::ResourceGroup {
            name: "batch".into(),
            mode: rm::GroupMode::RuMode.into(),
            keyspace_id,
            ..Default::default()
        }));
        ask_pd!(b, AddResourceGroup, rm::PutResourceGroupRequest { group }).unwrap();
        assert_eq!(list(&mut b, None).len(), if is_master { 1 } else { 2 });
        let named: Vec<_> = list(&mut b, keyspace_id)
            .iter()
            .map(|it| it.keyspace_id)
            .collect();
        assert_eq!(named, [keyspace_id.filter(|_| is_master); 2]);
        let delete = rm::DeleteResourceGroupRequest {
            resource_group_name: "none".into(),
            keyspace_id,
        };
        assert_eq!(ask_pd!(b, DeleteResourceGroup, delete).is_err(), is_master);
    }
}

#[test]
fn another_keyspace_group_can_be_ahead_of_what_stores_accept() {
    let mut b = on("master");
    let pd = b.cluster.pd_mut();
    pd.set_tso_service(NOW, Some(TsoService { primary: Some(0) }));
    pd.set_keyspace_group(7, 2, Duration::from_secs(1));
    let tso_header = Some(tsopb::RequestHeader {
        cluster_id: 1,
        keyspace: Some(tsopb::request_header::Keyspace::KeyspaceId(7)),
        keyspace_group_id: 2,
        ..Default::default()
    });
    let find = tsopb::FindGroupByKeyspaceIdRequest {
        header: tso_header.clone(),
        keyspace: Some(tsopb::find_group_by_keyspace_id_request::Keyspace::KeyspaceId(7)),
        ..Default::default()
    };
    let found = pd.find_group_by_keyspace_id(0, find.clone()).unwrap();
    assert_eq!(
        (found.keyspace_group.unwrap().id, found.mod_revision),
        (2, 2)
    );
    pd.set_member_version(1, ServerVersion::of("8.5.7"));
    assert_eq!(
        pd.find_group_by_keyspace_id(1, find).unwrap().mod_revision,
        0
    );

    let request = tsopb::TsoRequest {
        header: tso_header,
        count: 1,
        ..Default::default()
    };
    let own = pd
        .tso_service_tso(NOW, 0, request)
        .unwrap()
        .timestamp
        .unwrap();
    assert_eq!(own.physical as u64, NOW + 1_000);
    let (context, store) = b.to(b"k");
    let scan = kvrpcpb::ScanLockRequest {
        context,
        max_version: ts(own.physical as u64, own.logical as u64),
        ..Default::default()
    };
    for (now_ms, is_refused) in [(NOW + 999, true), (NOW + 1_000, false)] {
        let response = b.cluster.kv_scan_lock(now_ms, store, scan.clone());
        assert_eq!(response.region_error.is_some(), is_refused);
    }
}
