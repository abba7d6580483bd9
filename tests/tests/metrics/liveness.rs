//! The gauges that show whether stores and PD respond.

use std::time::Duration;

use tikv_mock::server::GrpcCluster;

use super::scene::{Exporter, Scene, recorder, sleep_ms};

scenarios!(outages_stay_visible_until_they_end);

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
