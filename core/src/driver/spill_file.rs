//! The storage for the backlog of a change feed.

use std::{fmt, io};

use bytes::Bytes;
use futures_core::future::BoxFuture;

/// A temporary file, from [`Action::CreateSpillFile`](super::Action::CreateSpillFile).
///
/// It holds the keys and values of the application, so other users must not be able to read it. It
/// must vanish when it is dropped, and when the process ends in any way. Writes need not be
/// durable.
///
/// Several operations can run at once, on ranges that do not overlap. The core reads only what it
/// has written, limits the time of each operation, and detects damaged data. No error loses a
/// change: the feed reads it from the stores again. An operation whose future is dropped may still
/// be executed.
pub trait SpillFile: fmt::Debug + Send + Sync + 'static {
    /// Writes all of `data` at a byte offset, which can be beyond the end of the file.
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Reads exactly `len` bytes at a byte offset.
    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>>;
}
