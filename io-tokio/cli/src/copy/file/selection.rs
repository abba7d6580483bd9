//! The part of a file that an import restores, and the keys that it gets. No I/O.

use tikv::{Key, KeyRange};

#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// The file's keys that are imported. All begin with `old`.
    keys: KeyRange,
    old: Key,
    new: Key,
}

impl Selection {
    /// Selects the keys that have both `prefix` and the old prefix of `rename`.
    pub(crate) fn new(
        prefix: Option<Key>,
        rename: Option<(Key, Key)>,
    ) -> Result<Self, &'static str> {
        let (old, new) = rename.unwrap_or_default();
        let keys = KeyRange::prefix(prefix.unwrap_or_default()).intersect(&KeyRange::prefix(&old));
        match keys.is_empty() {
            true => Err(
                "no key begins with both `--prefix` and OLD of `--rename`; both name keys of the file",
            ),
            false => Ok(Selection { keys, old, new }),
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.keys == KeyRange::all()
    }

    /// The key in the cluster; `None` if the row is not imported.
    pub(crate) fn key(&self, key: Key) -> Option<Key> {
        match self.keys.contains(&key) {
            true if self.old == self.new => Some(key),
            true => self.renamed(&key),
            false => None,
        }
    }

    /// The cluster's keys about which a file of this range is complete; `None` if there are none.
    pub(crate) fn range(&self, of_file: &KeyRange) -> Option<KeyRange> {
        let keys = Some(self.keys.intersect(of_file)).filter(|keys| !keys.is_empty())?;
        let end = keys.end().and_then(|end| self.renamed(end));
        Some(KeyRange::new(
            self.renamed(keys.start())?,
            end.or_else(|| self.new.prefix_end()),
        ))
    }

    fn renamed(&self, key: &Key) -> Option<Key> {
        Some([&*self.new, key.strip_prefix(&*self.old)?].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All keys of up to `len` of the bytes at which prefixes end differently.
    fn keys(len: usize) -> Vec<Key> {
        let shorter = if len == 0 { Vec::new() } else { keys(len - 1) };
        let longer = shorter
            .iter()
            .flat_map(|key| [0, 1, 0xff].map(|byte| Key::from([&[byte], &**key].concat())));
        longer.chain([Key::EMPTY]).collect()
    }

    #[test]
    fn the_range_has_exactly_the_keys_that_the_file_could_have() {
        let files = [
            KeyRange::all(),
            KeyRange::prefix([1]),
            KeyRange::new([0, 1], Some([1, 1].into())),
        ];
        let renames = keys(2)
            .into_iter()
            .flat_map(|old| keys(1).into_iter().map(move |new| (old.clone(), new)));
        for ((old, new), prefix) in renames.flat_map(|it| std::iter::repeat(it).zip(keys(2))) {
            let selection = Selection::new(Some(prefix.clone()), Some((old.clone(), new.clone())));
            for (file, key) in files
                .iter()
                .flat_map(|file| std::iter::repeat(file).zip(keys(3)))
            {
                let original = key
                    .strip_prefix(&*new)
                    .map(|rest| Key::from([&*old, rest].concat()));
                let original = original.filter(|it| it.starts_with(&prefix) && file.contains(it));
                let range = selection.as_ref().ok().and_then(|it| it.range(file));
                assert_eq!(
                    range.is_some_and(|it| it.contains(&key)),
                    original.is_some(),
                    "{selection:?} {file:?} {key:?}"
                );
                if let Some(original) = original {
                    assert_eq!(selection.as_ref().unwrap().key(original), Some(key));
                }
            }
        }
    }
}
