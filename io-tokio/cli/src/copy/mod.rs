//! Copies of data: `export`, `import` and `mirror`.
//!
//! | file | what is there |
//! |---|---|
//! | `batch` | rows, and their division into batches |
//! | `text` | keys and large numbers in JSON |
//! | `format` | the lines of an export file |
//! | `input`, `destination`, `partial` | reading such a file, writing one, and resuming that |
//! | `client` | the rows of a cluster, and their differences from a batch |
//! | `meter` | progress and the rate limit |
//! | `mirror_state` | the state of a mirror in its target |
//! | `replicator` | the first copy of a mirror, its feed and its retries |
//! | `export`, `import`, `mirror` | the commands |

mod batch;
mod client;
mod destination;
pub(crate) mod export;
mod format;
pub(crate) mod import;
mod input;
mod meter;
pub(crate) mod mirror;
mod mirror_state;
mod partial;
mod replicator;
#[cfg(test)]
mod tests;
mod text;

use std::time::Duration;

/// The time after Ctrl-C at which the process exits in any case.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// The time for each step after Ctrl-C or a failure: finishing writes, and closing the client.
const CLEAN_UP_TIME: Duration = Duration::from_secs(4);
