//! Names from which PD builds the path of a key in its etcd.

use tikv_core::{Error, ProtocolConfig, ResourceGroup, TransactionClient};
use tikv_mock::Cluster;
use tikv_proto::{pdpb, resource_manager};

use crate::forbid;

const PATHS: [&str; 6] = ["..", ".", "a/../b", "../controller", "a//b", "a/"];

fn of_version(version: &str) -> Cluster {
    let cluster = Cluster::start();
    cluster.with(|state, _| state.set_server_version(version.parse().unwrap()));
    cluster
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>) {
    let error = result.map(drop).unwrap_err();
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert!(error.to_string().contains("as the path"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn names_that_pd_8_5_would_normalize_are_not_sent() {
    let cluster = of_version("8.5.7");
    let pd = cluster.client().await.unwrap().pd();
    forbid(
        &cluster,
        &[
            "AddResourceGroup",
            "ModifyResourceGroup",
            "DeleteResourceGroup",
            "UpdateServiceGcSafePoint",
        ],
    );
    for name in PATHS {
        assert_refused(pd.put_resource_group(ResourceGroup::new(name, 1)).await);
        assert_refused(pd.delete_resource_group(name).await);
        let delete = resource_manager::DeleteResourceGroupRequest {
            resource_group_name: name.into(),
            ..Default::default()
        };
        assert_refused(pd.send(delete).await);
        let service = pdpb::UpdateServiceGcSafePointRequest {
            service_id: name.into(),
            ..Default::default()
        };
        assert_refused(pd.send(service).await);
    }
}

#[tokio::test(start_paused = true)]
async fn names_that_pd_does_not_normalize_are_sent() {
    for (version, names) in [("8.5.7", &["team/a", "..a"][..]), ("master", &PATHS)] {
        let pd = of_version(version).client().await.unwrap().pd();
        for name in names {
            let group = ResourceGroup::new(*name, 1);
            pd.put_resource_group(group.clone()).await.unwrap();
            assert!(pd.resource_groups().await.unwrap().contains(&group));
            pd.delete_resource_group(name).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keyspace_and_configuration_names_with_path_traversal_are_refused() {
    let cluster = Cluster::start();
    let pd = cluster.client().await.unwrap().pd();
    forbid(
        &cluster,
        &["LoadKeyspace", "LoadGlobalConfig", "StoreGlobalConfig"],
    );
    let mut config = ProtocolConfig::default();
    config.keyspace = Some("mine/../shop".into());
    let (driver, endpoints) = (cluster.driver(), cluster.pd_endpoints());
    assert_refused(TransactionClient::connect_on(driver, endpoints, config).await);
    let names = ["a", "../../pd/cluster_id"].map(String::from);
    let item = |name| pdpb::GlobalConfigItem {
        name,
        ..Default::default()
    };
    let store = pdpb::StoreGlobalConfigRequest {
        changes: names.clone().map(item).into(),
        ..Default::default()
    };
    assert_refused(pd.send(store).await);
    let load = pdpb::LoadGlobalConfigRequest {
        names: names.into(),
        ..Default::default()
    };
    assert_refused(pd.send(load).await);
}
