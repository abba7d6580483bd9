//! Finds the moment at which keys had the same value.

use tikv_core::{Key, Timestamp, Value};

use super::ground_truth::GroundTruth;

/// The first commit after which all `keys` have this value.
pub fn first_time_all_equal(
    truth: &GroundTruth,
    keys: &[Key; 2],
    value: &Value,
) -> Option<Timestamp> {
    let mut commits: Vec<Timestamp> = keys
        .iter()
        .flat_map(|key| truth.versions(key))
        .map(|version| version.commit_ts)
        .collect();
    commits.sort();
    commits
        .into_iter()
        .find(|&ts| keys.iter().all(|key| truth.value(key, ts) == Some(value)))
}

#[cfg(test)]
mod tests {
    use super::super::ground_truth::{put, truth};
    use super::*;

    #[test]
    fn the_first_commit_that_gives_all_keys_a_value_is_found() {
        let truth = truth([
            put("a", 1, 2, "on"),
            put("b", 1, 2, "on"),
            put("a", 3, 5, "off"),
            put("b", 4, 6, "off"),
            put("a", 7, 8, "on"),
        ]);
        let keys = ["a".into(), "b".into()];
        assert_eq!(
            first_time_all_equal(&truth, &keys, &"off".into()),
            Some(6.into())
        );
        assert_eq!(
            first_time_all_equal(&truth, &keys, &"on".into()),
            Some(2.into())
        );
        assert_eq!(first_time_all_equal(&truth, &keys, &"dim".into()), None);
    }
}
