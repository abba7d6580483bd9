//! Copies of data: `export`, `import` and `mirror`.
//!
//! | file | what is there |
//! |---|---|
//! | `batch` | rows, and their division into batches |
//! | `text` | keys and large numbers in JSON |
//! | `blocking`, `file` | work on threads, and export files |
//! | `paging`, `client` | reading and writing the rows of a cluster |
//! | `comparison`, `tally` | their differences from the wanted rows, and the consent to write those |
//! | `records` | the state of copies in their target |
//! | `meter`, `warnings` | progress and the rate limit; states that will make a copy fail |
//! | `export`, `import`, `mirror` | the commands |
//!
//! `docs/src/copies.md` states the four rules that all of them keep.

mod batch;
mod blocking;
mod client;
mod comparison;
pub(crate) mod export;
mod file;
pub(crate) mod import;
mod meter;
pub(crate) mod mirror;
mod paging;
mod records;
mod tally;
#[cfg(test)]
mod tests;
mod text;
mod warnings;

use std::num::NonZeroU32;
use std::time::Duration;

/// The time after Ctrl-C at which the process exits in any case.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// The time for each step after Ctrl-C or a failure: finishing writes, and closing the client.
const CLEAN_UP_TIME: Duration = Duration::from_secs(4);
/// The backoff after a step has failed although the client has retried its requests.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With a weight, the backoff budgets apply despite a long timeout. So an outage ends an attempt to
/// write, and its cause is printed.
const WRITE_BACKOFF_WEIGHT: NonZeroU32 = NonZeroU32::new(2).unwrap();
/// A source that was silent for this time may have been restored from older disks.
const SILENCE_MAX: Duration = Duration::from_secs(5);
