//! PD's watches over gRPC.

use tikv::request::proto::meta_storagepb::PutRequest;
use tikv::{KeyRange, Pd};
use tokio::time::timeout;

use super::*;

async fn put(pd: &Pd, value: &'static str) {
    let request = PutRequest {
        key: "/a".into(),
        value: value.into(),
        ..Default::default()
    };
    pd.send(request).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_after_a_fault_of_its_connection_or_its_member() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
    let pd = setup.config().connect(&setup.pd).await.unwrap().pd();
    let mut watch = pd.watch_metadata("/a"..="/a", None).await.unwrap();
    for fault in ["reset", "lost packets", "election", "stop"] {
        assert!(timeout(secs(1), watch.try_next()).await.is_err());
        let connections = setup.network.connections(&setup.pd);
        match fault {
            "reset" => connections.iter().for_each(Connection::reset),
            "lost packets" => connections.iter().for_each(Connection::lose_packets),
            "election" => setup.cluster.set_pd_leader(Some(1)),
            _ => {
                setup.cluster.stop_pd_member(1).await;
                setup.cluster.set_pd_leader(Some(2));
            }
        }
        put(&pd, fault).await;
        let changes = timeout(secs(20), watch.try_next()).await.expect(fault);
        let values = changes
            .unwrap()
            .unwrap()
            .into_iter()
            .filter_map(|it| it.value);
        assert_eq!(values.collect::<Vec<_>>(), [fault]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_keeps_its_connection_until_it_is_dropped() {
    let setup = Setup::new().await;
    let mut config = setup.config();
    config.grpc.idle_timeout = secs(1);
    let pd = config.connect(&setup.pd).await.unwrap().pd();
    let mut watch = pd.watch_metadata(KeyRange::all(), None).await.unwrap();
    assert!(timeout(secs(1), watch.try_next()).await.is_err());
    let connection = setup.network.connections(&setup.pd).remove(0);
    // Between two checks for idleness, so that the drop does not race with one of them.
    sleep(secs(7) / 2).await;
    assert!(connection.is_open());
    drop(watch);
    sleep(secs(1)).await;
    assert!(!connection.is_open());
}
