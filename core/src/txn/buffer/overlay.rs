//! The result of looking up one key in the buffer.

use bytes::Bytes;

/// The result of looking up a key in the buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Overlay {
    /// The transaction wrote this value. The snapshot is not read.
    Value(Bytes),
    /// The transaction deleted the key. The snapshot is not read.
    Deleted,
    /// The transaction did not write the key. Its value comes from the snapshot.
    Unknown,
}

impl Overlay {
    /// This write, or else an older one.
    pub(crate) fn or(self, older: Overlay) -> Overlay {
        if self == Overlay::Unknown {
            older
        } else {
            self
        }
    }
}
