//! The wrong reader of a planted bug.

use super::SnapshotReader;
use super::known_locks::{Bypass, ReadLocks};

impl SnapshotReader {
    /// Also ignores the locks that `other` ignores, although that reads an older version.
    pub(crate) fn bypassing_like(self, other: &SnapshotReader) -> Self {
        let mut bypassed = ReadLocks::default();
        bypassed.update(&other.known.lock());
        let (ignored, _) = bypassed.lists();
        for txn in ignored {
            self.known.lock().add(Bypass::Ignore(txn.into()));
        }
        self
    }
}
