//! Scans of several ranges with a limit for each.

use std::time::Duration;

use tikv_core::{Error, Key, KeyRange};

use super::{calm_raw, pairs, split_raw_at};
use crate::WAY;

#[test]
fn the_limit_holds_for_each_range_across_regions() {
    calm_raw(&["b", "e"]).run(async |sim| {
        let raw = sim.raw_client().await?;
        let keys = ["a", "b", "c", "d", "e", "f"];
        raw.batch_put(keys.map(|key| (key, key))).await?;
        split_raw_at(&sim, &["c"]);
        let ranges: [KeyRange; 5] = [
            ("e"..).into(),
            KeyRange::all(),
            ("b".."d").into(),
            ("x"..).into(),
            KeyRange::empty(),
        ];
        let expected = [
            pairs([("e", "e"), ("f", "f")]),
            pairs([("a", "a"), ("b", "b"), ("c", "c")]),
            pairs([("b", "b"), ("c", "c")]),
            Vec::new(),
            Vec::new(),
        ];
        assert_eq!(raw.batch_scan(ranges.clone(), 3).await?, expected);
        let first = raw.batch_scan_keys(["d".., "a"..], 1).await?;
        assert_eq!(first, [[Key::from("d")], [Key::from("a")]]);
        assert_eq!(raw.batch_scan(ranges, 0).await?, vec![Vec::new(); 5]);
        assert_eq!(raw.batch_scan([..], usize::MAX).await?[0].len(), keys.len());
        Ok(())
    });
}

#[test]
fn ranges_are_read_at_once_within_one_timeout() {
    calm_raw(&[]).run(async |sim| {
        let raw = sim.raw_client().await?;
        raw.put("a", "1").await?;
        let began = sim.now();
        raw.batch_scan(vec![..; 16], 1).await?;
        assert!(sim.now() - began < WAY * 4);

        let (timeout, began) = (Duration::from_millis(50), sim.now());
        let late = raw.with_timeout(timeout).batch_scan(vec![..; 160], 1).await;
        assert!(matches!(late, Err(Error::DeadlineExceeded(_))), "{late:?}");
        assert_eq!(sim.now() - began, timeout);
        Ok(())
    });
}
