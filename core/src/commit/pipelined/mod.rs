//! Pipelined transactions: their writes are flushed to TiKV, as locks, while they run, so that they may be
//! larger than this process's memory.
//!
//! | file | holds |
//! |---|---|
//! | `plan` | when the buffer is flushed |
//! | `flush` | one generation of writes, sent to TiKV |
//! | `pipeline` | what a transaction has flushed: reads of it, its failure, its end |
//!
//! Generations are flushed one after the other, since a key may be written in several of them. The commit
//! flushes the last one and commits the primary, as any other commit does. All other locks are then found by
//! the range in which they are. (client-go: `PipelinedMemDB`, `actionPipelinedFlush`)

mod flush;
mod pipeline;
mod plan;

pub(crate) use pipeline::{LOCKS_IN_PIPELINE, Pipeline};
pub(crate) use plan::PipelineOptions;
