//! Decides which writes an import may make. No I/O.

use std::collections::HashSet;
use std::hash::BuildHasher;

use tikv::error::Escaped;
use tikv::{Key, KeyRange};

use super::conflicts::Conflicts;
use crate::copy::batch::Row;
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
    conflicts: Conflicts,
    has_warned: bool,
    /// Whether a first pass has accepted the whole input.
    pub(super) is_checked: bool,
}

impl Guard {
    pub(super) fn new(consent: Consent, range: Option<KeyRange>) -> Self {
        Guard {
            consent,
            range,
            tally: Tally::partial(),
            own_keys: HashSet::new(),
            conflicts: Conflicts::default(),
            has_warned: false,
            is_checked: false,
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

    /// Notes the rows of a batch, before its differences.
    pub(super) fn on_rows(&mut self, rows: &[Row]) {
        self.conflicts.supersede(rows);
    }

    /// Counts a write, and fails if it may not be made. Removes the rows that must not be written,
    /// but whose refusal depends on later rows.
    pub(super) fn admit(&mut self, differences: &mut Vec<Difference>) -> Result<(), Failure> {
        if self.range.is_some() || self.consent.overwrite {
            self.tally.add(&*differences);
            return self.check(&self.tally);
        }
        // Without a header, a key may occur again, and its last row wins.
        let hasher = self.own_keys.hasher().clone();
        for added in differences.iter().filter(|it| !it.destroys()) {
            if self.own_keys.len() < OWN_KEYS_MAX {
                self.own_keys.insert(hasher.hash_one(added.key()));
            }
        }
        let is_foreign = |key: &Key| !self.own_keys.contains(&hasher.hash_one(key));
        self.conflicts.take_from(differences, is_foreign);
        self.tally
            .add(differences.iter().filter(|it| is_foreign(it.key())));
        // The repetition of a complete import adds no key. Once one was added, the conflicts of
        // unchecked input are therefore real, and nothing more may be written.
        match self.own_keys.is_empty() || self.is_checked {
            true => self.check(&self.tally),
            false => self.check_conflicts(),
        }
    }

    /// Returns, once, a warning that unchecked input waits for a later row. A pipe may never end.
    pub(super) fn take_warning(&mut self) -> Option<String> {
        let key = self.conflicts.first_key().filter(|_| !self.is_checked)?;
        (!std::mem::replace(&mut self.has_warned, true)).then(|| {
            format!(
                "key {key} has another value in the cluster; nothing is written, and the import \
                 fails unless a later row of that key has this value; `--overwrite` replaces it"
            )
        })
    }

    /// Fails if a row differs from other data, and no later row has superseded it.
    pub(super) fn check_conflicts(&mut self) -> Result<(), Failure> {
        self.tally.add(&self.conflicts.finish());
        self.check(&self.tally)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(key: &str) -> Row {
        Row {
            key: key.into(),
            value: "".into(),
            expires_at: None,
        }
    }

    fn guard(overwrite: bool, has_header: bool) -> Guard {
        let consent = Consent {
            overwrite,
            max_deletes: None,
        };
        Guard::new(consent, has_header.then(KeyRange::all))
    }

    #[test]
    fn a_value_is_replaced_only_with_overwrite_or_by_a_later_row_of_its_key() {
        for (overwrite, has_header, expected) in [
            (false, true, [false, false]),
            (false, false, [true, false]),
            (true, true, [true, true]),
            (true, false, [true, true]),
        ] {
            let mut guard = guard(overwrite, has_header);
            let mut admits = |difference| guard.admit(&mut vec![difference]).is_ok();
            assert!(admits(Difference::Missing(row("own"))));
            let found = ["own", "other"].map(|key| admits(Difference::Changed(row(key))));
            assert_eq!(found, expected, "{overwrite}, {has_header}");
        }
    }

    #[test]
    fn a_conflict_waits_for_a_later_row_until_an_unchecked_import_writes() {
        // Each row is a batch, and is equal to the cluster's (=), changed (!) or missing (+).
        for (rows, is_checked, refused_at) in [
            ("!a =a", false, None),
            ("!a !b !a =b =a +c", false, None),
            ("!a =b", false, Some(2)),
            ("!a =a !a", false, Some(3)),
            ("!a +b =a", false, Some(1)),
            ("+b !a =a", false, Some(1)),
            ("!a +b =a", true, None),
            ("!a +b", true, Some(2)),
        ] {
            let mut guard = guard(false, false);
            guard.is_checked = is_checked;
            let found = rows.split(' ').position(|text| {
                let (state, key) = text.split_at(1);
                guard.on_rows(&[row(key)]);
                let mut differences = match state {
                    "!" => vec![Difference::Changed(row(key))],
                    "+" => vec![Difference::Missing(row(key))],
                    _ => return false,
                };
                let is_refused = guard.admit(&mut differences).is_err();
                assert!(!differences.iter().any(Difference::destroys), "{rows}");
                is_refused
            });
            let at_end = guard.check_conflicts().err();
            let found = found.or(at_end.map(|_| rows.split(' ').count()));
            assert_eq!(found, refused_at, "{rows}, {is_checked}");
        }
    }
}
