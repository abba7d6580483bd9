//! The gauges that show whether stores and PD respond.

use std::sync::Arc;
use std::time::Duration;

use tikv::driver::{Driver, TokioDriver};
use tikv_core::{ProtocolConfig, TransactionClient};
use tikv_mock::server::GrpcCluster;

use super::scene::{Exporter, Scene, recorder, sleep_ms};

scenarios!(
    outages_stay_visible_until_they_end,
    the_outage_of_a_store_that_gets_no_requests_is_visible,
    an_idle_client_on_the_same_driver_hides_no_outage,
    an_idle_client_on_another_driver_hides_no_outage,
);

async fn outages_stay_visible_until_they_end(exporter: Exporter) {
    let scene = Scene::start(GrpcCluster::builder().stores(3)).await;
    let client = scene.client().await.with_timeout(Duration::from_secs(2));
    let (store, address) = scene.served.stores().next().unwrap();
    let liveness = format!(r#"store_liveness_state{{store="{store}"}}"#);
    let info = format!(r#"store_info{{store="{store}",address="{address}"}}"#);
    exporter.expect(&[(&liveness, 0), (&info, 1), ("pd_liveness_state", 0)]);

    scene.served.stop_store(store).await;
    client.ready(Duration::from_secs(2)).await.unwrap_err();
    scene.served.stop_pd().await;
    client.snapshot().await.unwrap_err();
    exporter.expect(&[(&liveness, 1), ("pd_liveness_state", 1)]);
    {
        // An exporter that has dropped its idle series is like a new one.
        let empty = recorder();
        let _installed = metrics::set_default_local_recorder(&empty);
        sleep_ms(1100).await;
        Exporter(empty.handle()).expect(&[(&liveness, 1), (&info, 1), ("pd_liveness_state", 1)]);
    }

    scene.served.start_pd().await.unwrap();
    scene.served.start_store(store).await.unwrap();
    sleep_ms(15_000).await;
    exporter.expect(&[(&liveness, 0), ("pd_liveness_state", 0)]);

    scene.served.stop_store(store).await;
    client.ready(Duration::from_secs(2)).await.unwrap_err();
    exporter.expect(&[(&liveness, 1)]);
    assert!(
        scene.served.with(
            |cluster, now| cluster.set_store_offline(store) && cluster.remove_store(now, store)
        )
    );
    sleep_ms(25_000).await;
    exporter.expect(&[(&liveness, 0), (&info, 0)]);
}

async fn the_outage_of_a_store_that_gets_no_requests_is_visible(exporter: Exporter) {
    let scene = Scene::start(GrpcCluster::builder().stores(3)).await;
    let _client = scene.client().await;
    let (store, _) = scene.served.stores().last().unwrap();
    let liveness = format!(r#"store_liveness_state{{store="{store}"}}"#);

    scene.served.stop_store(store).await;
    sleep_ms(45_000).await;
    exporter.expect(&[(&liveness, 1), ("store_liveness_state", 1)]);
    scene.served.start_store(store).await.unwrap();
    sleep_ms(5_000).await;
    exporter.expect(&[(&liveness, 0)]);
}

async fn an_idle_client_on_the_same_driver_hides_no_outage(exporter: Exporter) {
    an_idle_client_hides_no_outage(exporter, true).await;
}

async fn an_idle_client_on_another_driver_hides_no_outage(exporter: Exporter) {
    an_idle_client_hides_no_outage(exporter, false).await;
}

async fn an_idle_client_hides_no_outage(exporter: Exporter, is_shared: bool) {
    let scene = Scene::small().await;
    let shared: Arc<dyn Driver> = Arc::new(TokioDriver::new(&scene.config).unwrap());
    let connect = async |refresh_seconds| {
        let driver = match is_shared {
            true => shared.clone(),
            false => Arc::new(TokioDriver::new(&scene.config).unwrap()),
        };
        let mut config = ProtocolConfig::default();
        config.stores.refresh_interval = Duration::from_secs(refresh_seconds);
        let connecting = TransactionClient::connect_on(driver, scene.served.pd_endpoints(), config);
        connecting.await.unwrap()
    };
    let stays = async |expected: &[(&str, u64)]| {
        for _ in 0..24 {
            sleep_ms(510).await;
            exporter.expect(expected);
        }
    };
    let busy = connect(10).await.with_timeout(Duration::from_secs(2));
    sleep_ms(2500).await;
    let (idle, asleep) = (connect(3).await, connect(3600).await);
    scene.served.stop_store(scene.store().0).await;
    busy.ready(Duration::from_secs(2)).await.unwrap_err();
    let store_is_down = [("store_liveness_state", 1), ("store_info", 1)];
    stays(&store_is_down).await;

    drop(idle);
    if !is_shared {
        // The other driver rewrites its gauges.
        sleep_ms(1100).await;
    }
    stays(&store_is_down).await;

    scene.served.stop_pd().await;
    busy.snapshot().await.unwrap_err();
    stays(&[("pd_liveness_state", 1)]).await;

    scene.served.start_pd().await.unwrap();
    drop(busy);
    sleep_ms(25_000).await;
    exporter.expect(&[
        ("store_liveness_state", 0),
        ("pd_liveness_state", 0),
        ("store_info", 1),
    ]);
    drop(asleep);
}
