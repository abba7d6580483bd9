//! Pipelined transactions: their writes are flushed to TiKV as locks while they run, so that they
//! may be larger than the memory of the process.
//!
//! | file | holds |
//! |---|---|
//! | `plan` | the conditions for a flush, and the write throttle |
//! | `progress` | the state that a transaction shares with its running flush |
//! | `flush` | the requests of one generation of writes |
//! | `pipeline` | the start of flushes, reads of flushed writes, commit and rollback |
//!
//! Generations are flushed one after the other, since several may write the same key. The commit
//! flushes the last one and commits the primary as usual. All other locks are then found by their
//! key range. (client-go: `PipelinedMemDB`, `actionPipelinedFlush`)

mod flush;
mod pipeline;
mod plan;
mod progress;

pub(crate) use pipeline::{Flushed, FlushedRead, LOCKS_IN_PIPELINE, Pipeline};
pub(crate) use plan::PipelineOptions;
pub(crate) use progress::WriteTotals;
