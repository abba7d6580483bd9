//! Buckets: subranges of a region, as TiKV and PD report them. Advisory: they may lie outside the
//! region, be out of date, or be missing. (client-go: `metapb.Buckets`, `LocateBucket`)

use crate::base::{Key, KeyRange};

/// The bucket boundaries of one region at one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Buckets {
    version: u64,
    keys: Vec<Key>,
}

impl Buckets {
    /// Creates buckets with ascending boundaries; an empty last key means the end of all keys.
    pub(crate) fn new(version: u64, keys: Vec<Key>) -> Self {
        Buckets { version, keys }
    }

    /// The version, which increases with every change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Whether a bound lies outside the region, as after a split that PD has no buckets for yet.
    pub(crate) fn exceed(&self, region: &KeyRange) -> bool {
        let is_outside = |key: &Key| !region.contains(key) && Some(key) != region.end();
        // An empty last key stands for no upper bound.
        match &self.keys[..] {
            [bounds @ .., last] if last.is_empty() && !bounds.is_empty() => {
                bounds.iter().any(is_outside) || region.end().is_some()
            }
            bounds => bounds.iter().any(is_outside),
        }
    }

    /// The buckets of `region`, which they cover without a gap. Boundaries outside it are ignored.
    pub(crate) fn cut(&self, region: &KeyRange) -> Vec<KeyRange> {
        let mut buckets = Vec::with_capacity(self.keys.len() + 1);
        let mut start = region.start().clone();
        for key in self.keys.iter().filter(|key| region.contains(key)) {
            if *key > start {
                buckets.push(KeyRange::new(start, Some(key.clone())));
                start = key.clone();
            }
        }
        buckets.push(KeyRange::new(start, region.end().cloned()));
        buckets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> KeyRange {
        let (start, end) = text.split_once('-').unwrap();
        KeyRange::new(start, Some(Key::from(end)).filter(|end| !end.is_empty()))
    }

    #[test]
    fn bucket_clamping_to_region() {
        for (region, cuts, buckets) in [
            ("a-z", "f m", "a-f f-m m-z"),
            ("f-z", "a m", "f-m m-z"),
            ("a-m", "f z", "a-f f-m"),
            ("f-m", "a z", "f-m"),
            ("-m", "a z", "-a a-m"),
            ("f-", "a z", "f-z z-"),
            ("m-z", "a f", "m-z"),
            ("f-z", " m", "f-m m-z"),
            ("a-m", "f ", "a-f f-m"),
            ("-z", " m", "-m m-z"),
            ("a-", "f ", "a-f f-"),
            ("f-m", " ", "f-m"),
            ("-", "a z", "-a a-z z-"),
            // Invalid boundaries, which a store should not send.
            ("a-z", "m f m", "a-m m-z"),
            ("a-z", "a", "a-z"),
        ] {
            let cut = Buckets::new(1, cuts.split(' ').map(Key::from).collect()).cut(&range(region));
            let expected: Vec<KeyRange> = buckets.split(' ').map(range).collect();
            assert_eq!(cut, expected, "{region} cut at {cuts}");
        }
    }
}
