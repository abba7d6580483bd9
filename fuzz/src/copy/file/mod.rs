//! The parts of `tikv-cli`'s module `copy::file` that need no file system.

#[path = "../../../../io-tokio/cli/src/copy/file/format.rs"]
pub(super) mod format;
#[path = "../../../../io-tokio/cli/src/copy/file/input.rs"]
pub(super) mod input;
#[path = "../../../../io-tokio/cli/src/copy/file/selection.rs"]
mod selection;
