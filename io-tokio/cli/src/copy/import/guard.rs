//! Decides which writes an import may make. No I/O.

use std::collections::HashSet;
use std::hash::BuildHasher;

use tikv::KeyRange;
use tikv::error::Escaped;

use crate::copy::comparison::Difference;
use crate::copy::tally::{Consent, Tally};
use crate::copy::text::Bounds;
use crate::failure::Failure;

/// The keys of an input without a header that may occur again without `--overwrite`. They take 36
/// MiB.
const OWN_KEYS_MAX: usize = 3_000_000;

/// Checks each write again, since the cluster may have changed since the first pass.
pub(super) struct Guard {
    consent: Consent,
    /// `None` without a header.
    range: Option<KeyRange>,
    tally: Tally,
    /// The hashes of the keys that this import has added.
    own_keys: HashSet<u64>,
}

impl Guard {
    pub(super) fn new(consent: Consent, range: Option<KeyRange>) -> Self {
        Guard {
            consent,
            range,
            tally: Tally::partial(),
            own_keys: HashSet::new(),
        }
    }

    pub(super) fn consent(&self) -> Consent {
        self.consent
    }

    /// Fails if these writes need more consent.
    pub(super) fn check(&self, tally: &Tally) -> Result<(), Failure> {
        self.consent.check(tally, |key| {
            let effect = match self.range.as_ref().map(Bounds::of).map(Escaped::new) {
                Some(bounds) => format!("{bounds}, and deletes those that the file lacks"),
                None => "the values of the file's keys".into(),
            };
            format!("the cluster holds other data, such as key {key}; `--overwrite` replaces {effect} (`--only-missing` keeps all)")
        })
    }

    /// Counts a write, and fails if it may not be made.
    pub(super) fn admit(&mut self, differences: &[Difference]) -> Result<(), Failure> {
        // Without a header, a key may occur again, and its last row wins.
        let may_repeat = self.range.is_none() && !self.consent.overwrite;
        self.tally.add(differences.iter().filter(|difference| {
            if !may_repeat {
                return true;
            }
            let hash = self.own_keys.hasher().hash_one(difference.key());
            if !difference.destroys() && self.own_keys.len() < OWN_KEYS_MAX {
                self.own_keys.insert(hash);
            }
            !self.own_keys.contains(&hash)
        }));
        self.check(&self.tally)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::batch::Row;

    #[test]
    fn a_value_is_replaced_only_with_consent_or_by_a_later_row_of_its_key() {
        let row = |key: &str| Row {
            key: key.into(),
            value: "".into(),
            expires_at: None,
        };
        for (overwrite, has_header, expected) in [
            (false, true, [false, false]),
            (false, false, [true, false]),
            (true, true, [true, true]),
            (true, false, [true, true]),
        ] {
            let mut guard = Guard::new(
                Consent {
                    overwrite,
                    max_deletes: None,
                },
                has_header.then(KeyRange::all),
            );
            guard.admit(&[Difference::Missing(row("own"))]).unwrap();
            let found =
                ["own", "other"].map(|key| guard.admit(&[Difference::Changed(row(key))]).is_ok());
            assert_eq!(found, expected, "{overwrite}, {has_header}");
        }
    }
}
