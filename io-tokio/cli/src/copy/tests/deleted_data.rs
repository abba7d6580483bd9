//! Copies beside the removal of data: emptied regions, and disks that are almost full.

use tikv_mock::cluster::store::DiskUsage;

use super::*;

#[tokio::test(start_paused = true)]
async fn copies_get_past_empty_regions_that_take_longer_than_the_timeout() {
    let ((from, source), (to, target)) = (site(1).await, site(2).await);
    for cluster in [&from, &to] {
        (0..40).for_each(|region| cluster.split_at(format!("k/{region:02}")));
        let delay = tikv_mock::Failure::Delay;
        cluster.on_request(move |it| (it.command == "Scan").then(|| delay(secs(8))));
    }
    from.put("k/99", "v");
    import(&target, backup(&source).await.unwrap(), "")
        .await
        .unwrap();
    assert_eq!(to.get("k/99"), Some("v".into()));

    from.on_request(|it| (it.command == "Scan").then_some(tikv_mock::Failure::LoseReply));
    assert!(backup(&source).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn almost_full_disks_stop_an_import_but_not_the_end_of_a_mirror() {
    let ((_source, source), (cluster, target)) = (site(1).await, site(2).await);
    fill(&source, 1, "v").await.unwrap();
    mirror(&source, &target, "--once").await.unwrap();
    cluster.with(|state, _| {
        for id in state.store_ids().collect::<Vec<_>>() {
            state.store_mut(id).unwrap().disk = DiskUsage::AlmostFull;
        }
    });
    end(&target).await.unwrap();
    forget(&target).await.unwrap();
    fill(&source, 2, "v").await.unwrap();
    let file = backup(&source).await.unwrap();
    assert_fails(import(&target, file, "--overwrite").await, "disk");
    assert_eq!(all_rows(&target).await.len(), 1);
}
