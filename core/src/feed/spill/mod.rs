//! Keeps the changes that exceed a feed's memory in a file, and returns them in commit order.
//!
//! A full feed writes its newest changes as *chunks*: small sorted sequences, of which an index has
//! the first commit timestamp. It reads them in the order of the index, and can then deliver all
//! changes below the first chunk that is left. The rest of each chunk waits in memory. If that
//! fills, it is written again, now merged into chunks that span less time. So the memory is bounded
//! for any backlog, and a change is written a number of times that grows with its logarithm.
//!
//! The stores still have every change. So after any failure, the feed lowers its horizon to the
//! chunk that is lost, as it does without a disk.
//!
//! | file | holds |
//! |---|---|
//! | `chunk` | the encoding of changes |
//! | `space` | the free parts of the file |
//! | `index` | the chunks, and the choice of the next operations |
//! | `job` | these operations, and their I/O |

mod chunk;
mod index;
mod job;
mod space;

pub(super) use index::SpillIndex;
pub(super) use job::{DiskJob, DiskOutcome};
