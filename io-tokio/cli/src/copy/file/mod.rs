//! Export files.
//!
//! | file | what is there |
//! |---|---|
//! | `format` | the lines of a file |
//! | `source`, `input`, `selection` | its bytes, its rows, and the part of them that is imported |
//! | `read_ahead` | the start of a pipe without a header |
//! | `destination`, `partial` | writing a file, and resuming that |

pub(super) mod destination;
pub(super) mod format;
pub(super) mod input;
pub(super) mod partial;
mod read_ahead;
pub(super) mod selection;
pub(super) mod source;
