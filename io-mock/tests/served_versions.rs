//! A served cluster of a release: missing methods, and upgrades through the admin commands.

use tikv_mock::server::GrpcCluster;
use tikv_mock::server::admin::{AdminCommand, AdminError, AdminResponse};
use tikv_proto::pdpb::pd_client::PdClient;
use tikv_proto::pdpb::{self, RequestHeader};
use tonic::Code;
use tonic::transport::Channel;

async fn pd(cluster: &GrpcCluster) -> PdClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", cluster.pd_address())).unwrap();
    PdClient::new(endpoint.connect().await.unwrap())
}

fn header() -> Option<RequestHeader> {
    Some(RequestHeader {
        cluster_id: 1,
        ..Default::default()
    })
}

/// The codes of `QueryRegion` and `GetGCState`.
async fn codes(cluster: &GrpcCluster) -> [Code; 2] {
    let mut pd = pd(cluster).await;
    let query = pdpb::QueryRegionRequest {
        header: header(),
        ..Default::default()
    };
    let state = pdpb::GetGcStateRequest {
        header: header(),
        ..Default::default()
    };
    let query = pd.query_region(futures_util::stream::iter([query])).await;
    let state = pd.get_gc_state(state).await;
    [query.err(), state.err()].map(|error| error.map_or(Code::Ok, |error| error.code()))
}

#[tokio::test]
async fn an_upgrade_of_pd_adds_methods() {
    let builder = GrpcCluster::builder().server_version("8.5.0");
    let cluster = builder.start().await.unwrap();
    assert_eq!(codes(&cluster).await, [Code::Unimplemented; 2]);
    for (version, expected) in [
        ("8.5.7", [Code::Ok, Code::Unimplemented]),
        ("master", [Code::Ok, Code::Ok]),
    ] {
        let (member, version) = (0, version.to_owned());
        let upgrade = AdminCommand::UpgradePd { member, version };
        assert_eq!(cluster.execute(upgrade).await, Ok(AdminResponse::Done));
        assert_eq!(codes(&cluster).await, expected);
    }
}

#[tokio::test]
async fn pd_lists_the_version_of_each_store() {
    let builder = GrpcCluster::builder().stores(4).server_version("8.5.0");
    let cluster = builder.store_version(2, "8.5.6").start().await.unwrap();
    let upgrade = |version: &str| AdminCommand::UpgradeStore {
        store: 1,
        version: version.to_owned(),
    };
    let refused = cluster.execute(upgrade("8.5")).await;
    assert!(
        matches!(refused, Err(AdminError::NoVersion(_))),
        "{refused:?}"
    );
    cluster.execute(upgrade("master")).await.unwrap();
    let (store, text) = (3, "nightly".to_owned());
    let report = AdminCommand::ReportStoreVersion { store, text };
    cluster.execute(report).await.unwrap();
    let request = pdpb::GetAllStoresRequest {
        header: header(),
        ..Default::default()
    };
    let listed = pd(&cluster).await.get_all_stores(request).await.unwrap();
    let stores = listed.into_inner().stores.into_iter();
    let versions: Vec<String> = stores.map(|store| store.version).collect();
    assert_eq!(versions, ["9.0.0-beta.2", "8.5.6", "nightly", "8.5.0"]);
}

#[tokio::test]
async fn a_version_for_a_missing_server_is_an_error() {
    let builder = GrpcCluster::builder().pd_member_version(1, "8.5.0");
    let error = builder.start().await.unwrap_err();
    assert!(error.to_string().contains("PD has no member 1"), "{error}");
}
