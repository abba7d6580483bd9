//! Copies of data: `export`, `import` and `mirror`.
//!
//! | file | what is there |
//! |---|---|
//! | `batch` | rows, and their division into batches |
//! | `text` | keys and large numbers in JSON |
//! | `format` | the lines of an export file |
//! | `input`, `destination`, `partial` | reading such a file, writing one, and resuming that |
//! | `store` | the rows of a cluster, and their differences from a batch |
//! | `meter` | progress and the rate limit |
//! | `checkpoint` | the state of a mirror in its target |
//! | `replicator` | the first copy of a mirror, its feed and its retries |
//! | `export`, `import`, `mirror` | the commands |

mod batch;
mod checkpoint;
mod destination;
pub(crate) mod export;
mod format;
pub(crate) mod import;
mod input;
mod meter;
pub(crate) mod mirror;
mod partial;
mod replicator;
mod store;
#[cfg(test)]
mod tests;
mod text;

/// The time after Ctrl-C in which a command must finish its writes and clean up.
const STOP_GRACE: std::time::Duration = std::time::Duration::from_secs(10);
