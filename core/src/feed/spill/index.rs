//! The chunks of a feed, and the choice of those to read and write next. No I/O, no clock.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::chunk;
use super::job::{ChunkId, ChunkTransfer, DiskJob, DiskOutcome};
use super::space::FileSpace;
use crate::base::{Timestamp, earliest};
use crate::feed::change::{ChangeId, RowValues};

/// The number of chunks into which a portion is cut. This is also the number of chunks that are
/// merged when their changes are written again.
const CHUNKS_PER_PORTION: usize = 64;
/// The most chunks on disk, whose index takes about 30 MB. With the default `max_bytes`, they are
/// at least 64 GiB of changes.
const CHUNKS_MAX: usize = 1 << 18;

/// The changes of a feed that are on disk, or are to be written.
#[derive(Debug)]
pub(in crate::feed) struct SpillIndex {
    /// The size of the file that the application allows.
    limit: u64,
    /// The memory that the feed frees at a time.
    portion: usize,
    space: FileSpace,
    stored: BTreeMap<ChunkId, StoredChunk>,
    pub(in crate::feed) stored_bytes: u64,
    /// The chunks whose write has not succeeded yet.
    unwritten: BTreeMap<ChunkId, UnwrittenChunk>,
    unwritten_bytes: usize,
    last_serial: u64,
    /// The lowest commit timestamp of a lost chunk, until the owner has lowered its horizon.
    pub(in crate::feed) lost_from: Option<Timestamp>,
    /// The first problem that has not been reported.
    pub(in crate::feed) problem: Option<String>,
}

#[derive(Debug)]
struct StoredChunk {
    offset: u64,
    len: usize,
    /// The memory of its changes once it is read.
    memory: usize,
    checksum: u64,
}

#[derive(Debug)]
struct UnwrittenChunk {
    data: Bytes,
    /// The memory of its changes once it is decoded.
    memory: usize,
}

impl SpillIndex {
    pub(in crate::feed) fn new(limit: u64, portion: usize) -> Self {
        SpillIndex {
            limit,
            portion,
            space: FileSpace::new(limit),
            stored: BTreeMap::new(),
            stored_bytes: 0,
            unwritten: BTreeMap::new(),
            unwritten_bytes: 0,
            last_serial: 0,
            lost_from: None,
            problem: None,
        }
    }

    /// The lowest commit timestamp; `None` without chunks.
    pub(in crate::feed) fn first(&self) -> Option<Timestamp> {
        earliest(self.stored.keys().next(), self.unwritten.keys().next()).map(|id| id.first_ts)
    }

    /// Whether the index accepts changes. After a failure it does so only while it has chunks, and
    /// it keeps the oldest changes.
    pub(in crate::feed) fn is_usable(&self) -> bool {
        self.space.limit() > 0 || self.first().is_some()
    }

    /// Whether so much waits for the disk that the feed must not read its streams.
    pub(in crate::feed) fn has_backpressure(&self) -> bool {
        self.unwritten_bytes > self.portion
    }

    /// Lifts the limit that failures have set. The feed must have no chunks, and no file.
    pub(in crate::feed) fn try_again(&mut self) {
        self.space = FileSpace::new(self.limit);
    }

    /// Divides sorted changes into chunks, and queues them for writing.
    pub(in crate::feed) fn add(&mut self, changes: impl Iterator<Item = (ChangeId, RowValues)>) {
        let mut changes = changes.peekable();
        while let Some((first, _)) = changes.peek() {
            let first_ts = first.commit_ts;
            let mut data = Vec::new();
            let mut memory = 0;
            while memory <= self.portion / CHUNKS_PER_PORTION
                && let Some((id, values)) = changes.next()
            {
                memory += values.bytes(&id.key);
                chunk::append(&mut data, &id, &values);
            }

            self.last_serial += 1;
            self.unwritten_bytes += data.len();
            let data = data.into_boxed_slice().into();
            let id = ChunkId::new(first_ts, self.last_serial);
            self.unwritten.insert(id, UnwrittenChunk { data, memory });
        }
    }

    /// Drops the chunks that have no change below `commit_ts`.
    pub(in crate::feed) fn drop_from(&mut self, commit_ts: Timestamp) {
        while let Some(last) = self.last().filter(|last| last.first_ts >= commit_ts) {
            self.remove_stored(last);
            self.remove_unwritten(last);
        }
    }

    /// The next transfers. The job reads the chunks up to `complete` that fit into `room` bytes of
    /// memory. If `room` is `None`, the application is waiting, and the job reads at least one such
    /// chunk, whatever its size.
    pub(in crate::feed) fn next_job(
        &mut self,
        complete: Timestamp,
        room: Option<usize>,
    ) -> DiskJob {
        let mut transfers = self.next_writes();
        // Reading more would cause more writes.
        if !self.has_backpressure() {
            transfers.extend(self.next_reads(complete, room));
        }
        DiskJob { transfers }
    }

    /// Allocates space for the oldest unwritten chunks. If the file is full, drops the newest
    /// chunks.
    fn next_writes(&mut self) -> Vec<ChunkTransfer> {
        let mut writes = Vec::new();
        let mut memory = 0;
        let mut from = ChunkId::new(Timestamp::ZERO, 0);
        while memory <= self.portion / 2
            && let Some((&id, chunk)) = self.unwritten.range(from..).next()
        {
            let len = chunk.data.len();
            if self.stored.len() < CHUNKS_MAX
                && let Some(offset) = self.space.allocate(len as u64)
            {
                memory += chunk.memory;
                from = ChunkId::new(id.first_ts, id.serial + 1);
                writes.push(ChunkTransfer {
                    id,
                    offset,
                    len,
                    data: Some(chunk.data.clone()),
                });
            } else {
                self.on_full();
            }
        }
        writes
    }

    fn next_reads(&self, complete: Timestamp, room: Option<usize>) -> Vec<ChunkTransfer> {
        let mut reads = Vec::new();
        let mut memory = 0;
        let memory_max = room.unwrap_or(usize::MAX).min(self.portion / 2);
        // No change after the first unwritten chunk can be delivered yet.
        let unwritten = self.unwritten.keys().next().map(|id| id.first_ts);
        let last = unwritten.map_or(complete, |it| it.min(complete));
        for (&id, chunk) in self.stored.range(..=ChunkId::new(last, u64::MAX)) {
            memory += chunk.memory;
            let is_required = room.is_none() && reads.is_empty();
            if memory > memory_max && !is_required {
                break;
            }
            reads.push(ChunkTransfer {
                id,
                offset: chunk.offset,
                len: chunk.len,
                data: None,
            });
        }
        reads
    }

    /// Takes the outcome of the last job, and returns the changes that it has read.
    pub(in crate::feed) fn on_done(
        &mut self,
        job: DiskJob,
        outcome: DiskOutcome,
    ) -> Vec<(ChangeId, RowValues)> {
        let results = match outcome {
            Ok(results) => results,
            Err(error) => {
                // A write may still be executed, so no part of the file can be used again.
                self.space.lower_limit(0);
                self.on_failure(&error);
                let transfers = job.transfers.iter();
                transfers.map(|_| Err(error.kind().into())).collect()
            }
        };
        let mut changes = Vec::new();
        for (transfer, result) in job.transfers.into_iter().zip(results) {
            match transfer.data {
                Some(_) => self.on_written(&transfer, result),
                None => changes.extend(self.on_read(transfer.id, result)),
            }
        }
        changes
    }

    fn on_written(&mut self, write: &ChunkTransfer, result: io::Result<Bytes>) {
        let &ChunkTransfer {
            id, offset, len, ..
        } = write;
        if let Err(error) = result {
            // If the disk is full, the start of the file can still be used.
            self.space.lower_limit(offset);
            self.on_failure(&error);
        } else if let Some(UnwrittenChunk { data, memory }) = self.remove_unwritten(id) {
            let checksum = chunk::checksum(&data);
            self.stored.insert(
                id,
                StoredChunk {
                    offset,
                    len,
                    memory,
                    checksum,
                },
            );
            self.stored_bytes += len as u64;
        } else {
            // The chunk was dropped during its write.
            self.space.free(offset, len as u64);
        }
    }

    /// Removes a chunk from the index, and returns its changes. If the read has failed or the data
    /// is damaged, stops all writes to the file, and records the loss in `lost_from`.
    fn on_read(&mut self, id: ChunkId, result: io::Result<Bytes>) -> Vec<(ChangeId, RowValues)> {
        let Some(stored) = self.remove_stored(id) else {
            return Vec::new();
        };
        let decoded = result.and_then(|data| {
            let damaged = || io::Error::other("it has returned damaged data");
            if chunk::checksum(&data) != stored.checksum {
                return Err(damaged());
            }
            chunk::decode(&data).ok_or_else(damaged)
        });
        match decoded {
            Ok(changes) => changes,
            Err(error) => {
                self.space.lower_limit(0);
                self.on_failure(&error);
                self.lose_from(id.first_ts);
                Vec::new()
            }
        }
    }

    /// Drops the newest chunk, so that a pass delivers as much as the file holds.
    fn on_full(&mut self) {
        let limit = self.limit;
        let has_too_many = self.stored.len() >= CHUNKS_MAX;
        // A lower limit comes from a failure, which is the better report.
        if self.space.limit() == limit {
            self.problem.get_or_insert_with(|| {
                if has_too_many {
                    "has too many parts; raise the feed's memory limit".to_owned()
                } else {
                    format!("has reached its limit of {limit} bytes; raise that")
                }
            });
        }
        if let Some(last) = self.last() {
            self.lose_from(last.first_ts);
        }
    }

    fn on_failure(&mut self, error: &io::Error) {
        self.problem
            .get_or_insert_with(|| format!("has failed ({error}); check the folder and its disk"));
    }

    fn lose_from(&mut self, commit_ts: Timestamp) {
        self.lost_from = earliest(self.lost_from, Some(commit_ts));
        self.drop_from(commit_ts);
    }

    fn last(&self) -> Option<ChunkId> {
        let stored = self.stored.keys().next_back();
        stored.max(self.unwritten.keys().next_back()).copied()
    }

    fn remove_stored(&mut self, id: ChunkId) -> Option<StoredChunk> {
        let chunk = self.stored.remove(&id)?;
        self.space.free(chunk.offset, chunk.len as u64);
        self.stored_bytes -= chunk.len as u64;
        Some(chunk)
    }

    fn remove_unwritten(&mut self, id: ChunkId) -> Option<UnwrittenChunk> {
        let chunk = self.unwritten.remove(&id)?;
        self.unwritten_bytes -= chunk.data.len();
        Some(chunk)
    }
}
