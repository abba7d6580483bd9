//! The chunks of a feed, and the choice of those to read and write next. No I/O, no clock.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::chunk;
use super::job::{ChunkId, ChunkTransfer, DiskJob, DiskOutcome};
use super::space::FileSpace;
use crate::base::{Timestamp, earliest};
use crate::feed::change::{ChangeId, RowValues};

/// The number of chunks into which a portion is cut. So many are merged by writing them again.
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
    /// The encoding of each, and the memory of its changes. It stays until its write has succeeded.
    unwritten: BTreeMap<ChunkId, (Bytes, usize)>,
    unwritten_bytes: usize,
    last_serial: u64,
    /// The changes from this commit timestamp on are not all kept. The owner takes it.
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
        earliest(self.stored.keys().next(), self.unwritten.keys().next()).map(|id| id.0)
    }

    /// Whether it takes changes. After a failure it does while it has some, and keeps the oldest.
    pub(in crate::feed) fn is_usable(&self) -> bool {
        self.space.limit() > 0 || self.first().is_some()
    }

    /// Whether so much waits for the disk that the feed must not read its streams.
    pub(in crate::feed) fn has_backpressure(&self) -> bool {
        self.unwritten_bytes > self.portion
    }

    /// Lifts the limit that failures have set. It must have no chunks, and no file.
    pub(in crate::feed) fn try_again(&mut self) {
        self.space = FileSpace::new(self.limit);
    }

    /// Takes sorted changes.
    pub(in crate::feed) fn add(&mut self, changes: impl Iterator<Item = (ChangeId, RowValues)>) {
        let mut changes = changes.peekable();
        while let Some(&((first, ..), _)) = changes.peek() {
            let (mut data, mut memory) = (Vec::new(), 0);
            while memory <= self.portion / CHUNKS_PER_PORTION
                && let Some(change) = changes.next()
            {
                memory += change.1.bytes(&change.0.2);
                chunk::append(&mut data, &change);
            }
            self.last_serial += 1;
            self.unwritten_bytes += data.len();
            let data = data.into_boxed_slice().into();
            self.unwritten
                .insert((first, self.last_serial), (data, memory));
        }
    }

    /// Drops the chunks that have no change below `commit_ts`.
    pub(in crate::feed) fn drop_from(&mut self, commit_ts: Timestamp) {
        while let Some(last) = self.last().filter(|last| last.0 >= commit_ts) {
            self.remove_stored(last);
            self.remove_unwritten(last);
        }
    }

    /// The next transfers. It reads chunks up to `complete` that fit into `room` bytes of memory;
    /// with `None`, the application is waiting, and it reads at least one.
    pub(in crate::feed) fn next_job(
        &mut self,
        complete: Timestamp,
        room: Option<usize>,
    ) -> DiskJob {
        let (mut transfers, mut written) = (Vec::new(), 0);
        let mut from = (Timestamp::ZERO, 0);
        while written <= self.portion / 2
            && let Some((&id, (data, memory))) = self.unwritten.range(from..).next()
        {
            let (len, has_room) = (data.len(), self.stored.len() < CHUNKS_MAX);
            if has_room && let Some(offset) = self.space.allocate(len as u64) {
                (written, from) = (written + memory, (id.0, id.1 + 1));
                let data = Some(data.clone());
                transfers.push(ChunkTransfer {
                    id,
                    offset,
                    len,
                    data,
                });
            } else {
                self.on_full();
            }
        }
        // Reading more would cause more writes.
        if !self.has_backpressure() {
            transfers.extend(self.next_reads(complete, room));
        }
        DiskJob(transfers)
    }

    fn next_reads(&self, complete: Timestamp, room: Option<usize>) -> Vec<ChunkTransfer> {
        let (mut reads, mut memory) = (Vec::new(), 0);
        let memory_max = room.unwrap_or(usize::MAX).min(self.portion / 2);
        // Later chunks are of no use before this one.
        let unwritten = self.unwritten.keys().next().map(|id| id.0);
        let last = unwritten.map_or(complete, |it| it.min(complete));
        for (&id, chunk) in self.stored.range(..=(last, u64::MAX)) {
            memory += chunk.memory;
            if memory > memory_max && (room.is_some() || !reads.is_empty()) {
                break;
            }
            let (offset, len, data) = (chunk.offset, chunk.len, None);
            reads.push(ChunkTransfer {
                id,
                offset,
                len,
                data,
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
        let results = outcome.unwrap_or_else(|error| {
            // A write may still be executed, so no part of the file can be used again.
            self.space.lower_limit(0);
            self.on_failure(&error);
            job.0.iter().map(|_| Err(error.kind().into())).collect()
        });
        let mut changes = Vec::new();
        for (transfer, result) in job.0.into_iter().zip(results) {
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
        } else if let Some((data, memory)) = self.remove_unwritten(id) {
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
            self.space.free(offset, len as u64);
        }
    }

    fn on_read(&mut self, id: ChunkId, result: io::Result<Bytes>) -> Vec<(ChangeId, RowValues)> {
        let Some(stored) = self.remove_stored(id) else {
            return Vec::new();
        };
        let changes = result.and_then(|data| {
            let intact = Some(data).filter(|data| chunk::checksum(data) == stored.checksum);
            let changes = intact.and_then(|data| chunk::decode(&data));
            changes.ok_or_else(|| io::Error::other("it has returned damaged data"))
        });
        changes.unwrap_or_else(|error| {
            self.space.lower_limit(0);
            self.on_failure(&error);
            self.lose_from(id.0);
            Vec::new()
        })
    }

    /// Gives up the newest chunk, so that a pass delivers as much as the file holds.
    fn on_full(&mut self) {
        let (limit, has_too_many) = (self.limit, self.stored.len() >= CHUNKS_MAX);
        // A lower limit comes from a failure, which is the better report.
        if self.space.limit() == limit {
            self.problem.get_or_insert_with(|| match has_too_many {
                true => "has too many parts; raise the feed's memory limit".to_owned(),
                false => format!("has reached its limit of {limit} bytes; raise that"),
            });
        }
        if let Some((commit_ts, _)) = self.last() {
            self.lose_from(commit_ts);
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

    fn remove_unwritten(&mut self, id: ChunkId) -> Option<(Bytes, usize)> {
        let chunk = self.unwritten.remove(&id)?;
        self.unwritten_bytes -= chunk.0.len();
        Some(chunk)
    }
}
