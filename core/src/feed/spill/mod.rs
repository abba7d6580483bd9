//! Keeps the changes that exceed a feed's memory in a file, and returns them in commit order.
//!
//! A full feed writes its newest changes as *chunks*: small sorted sequences, of which an index has
//! the first commit timestamp. It reads them in the order of the index, and can then deliver all
//! changes below the first chunk that is left. The rest of each chunk waits in memory. If the
//! memory fills, these changes are written again, now merged into chunks that span less time. So
//! the memory is bounded for any backlog, and a change is written a number of times that grows with
//! the logarithm of the backlog.
//!
//! A failure of the disk loses no change, because the stores can send it again. The feed lowers its
//! horizon below the first commit timestamp of the lost chunk, and reads the rest in the next pass.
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
