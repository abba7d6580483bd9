//! The lookups of regions and stores that builders of databases use to plan their requests.

use std::time::Duration;

use tikv_core::{ErrorKind, Key, KeyRange};
use tikv_proto::kvrpcpb::GetHealthFeedbackRequest;

use crate::{calm, leader_of};

#[test]
fn a_region_is_found_by_the_end_of_a_range() {
    calm(&["c", "f"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let cases: [(KeyRange, KeyRange); 4] = [
            ((.."f").into(), ("c".."f").into()),
            ((..="f").into(), ("f"..).into()),
            (("a".."c").into(), (.."c").into()),
            (KeyRange::all(), ("f"..).into()),
        ];
        for (range, expected) in cases {
            assert_eq!(regions.locate_end(range).await?.range, expected);
        }
        let error = regions.locate_end(.."").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        Ok(())
    });
}

#[test]
fn only_valid_cached_regions_are_found_without_a_request() {
    calm(&["c"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        assert_eq!(regions.cached("a"), None);
        let region = regions.locate("a").await?;
        assert_eq!(regions.cached("b").as_ref(), Some(&region));
        assert_eq!(regions.cached("c"), None);
        regions.invalidate(&region);
        assert_eq!(regions.cached("b"), None);
        Ok(())
    });
}

#[test]
fn keys_are_grouped_by_region() {
    calm(&["c", "f"]).run(async |sim| {
        let regions = sim.client().await?.regions();
        let groups = regions.group_keys(["x", "b", "f", "a", "b"]).await?;
        let groups: Vec<_> = groups
            .into_iter()
            .map(|(it, keys)| (it.range, keys))
            .collect();
        let keys = |keys: [&str; 2]| keys.map(Key::from).to_vec();
        let expected = [
            ((.."c").into(), keys(["a", "b"])),
            (("f"..).into(), keys(["f", "x"])),
        ];
        assert_eq!(groups, expected);
        assert_eq!(regions.group_keys([""; 0]).await?, []);
        Ok(())
    });
}

#[test]
fn a_store_shows_its_slow_score_and_its_estimated_wait() {
    // Stores report their score on the stream of batches.
    let run = calm(&[]).configure(|config| config.batch_commands = true);
    run.run(async |sim| {
        let client = sim.client().await?;
        let leader = sim.with_cluster(|cluster, _| leader_of(cluster, "k").0);
        let store = || client.regions().cached_store(leader).expect("it is known");
        assert_eq!(client.regions().cached_store(999), None);
        assert_eq!(
            (store().is_slow, store().estimated_wait),
            (false, Duration::ZERO)
        );

        sim.with_cluster(|cluster, _| cluster.set_slow_score(leader, 90));
        let feedback = GetHealthFeedbackRequest::default();
        client.send(feedback).to_store(leader).await?;
        assert_eq!((store().slow_score, store().is_slow), (Some(90), true));

        sim.with_cluster(|cluster, _| {
            cluster
                .store_mut(leader)
                .expect("it exists")
                .load
                .read_wait_ms = 500;
        });
        let snapshot = client.snapshot().await?;
        let threshold = Duration::from_millis(50);
        snapshot.with_busy_threshold(threshold).get("k").await?;
        let wait = store().estimated_wait;
        assert!((300..=500).contains(&wait.as_millis()), "{wait:?}");
        sim.sleep(threshold).await;
        assert_eq!(store().estimated_wait, wait - threshold);
        let listed = client.regions().stores().await?;
        assert!(listed.contains(&store()), "{listed:?}");
        sim.sleep(wait).await;
        assert_eq!(store().estimated_wait, Duration::ZERO);
        Ok(())
    });
}
