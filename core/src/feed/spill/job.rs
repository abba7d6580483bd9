//! The reads and writes that a feed runs at once, and their execution by the driver.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use crate::base::{Timestamp, Why};
use crate::driver::{Action, Io, Reply, SpillFile};
use crate::task::{join_all, until};

/// The time after which a disk is taken to hang. The feed may not be reading its streams meanwhile.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The identity of a chunk. Chunks are read in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChunkId {
    /// The commit timestamp of the chunk's first change.
    pub(super) first_ts: Timestamp,
    pub(super) serial: u64,
}

impl ChunkId {
    pub(super) fn new(first_ts: Timestamp, serial: u64) -> Self {
        ChunkId { first_ts, serial }
    }
}

/// The read or the write of one chunk.
#[derive(Debug)]
pub(in crate::feed) struct ChunkTransfer {
    pub(super) id: ChunkId,
    pub(in crate::feed) offset: u64,
    pub(in crate::feed) len: usize,
    /// `None` for a read.
    pub(in crate::feed) data: Option<Bytes>,
}

/// Transfers that run concurrently. A feed runs one job at a time.
#[derive(Debug, Default)]
pub(in crate::feed) struct DiskJob {
    pub(in crate::feed) transfers: Vec<ChunkTransfer>,
}

/// The result of each transfer, which is empty for a write; or a failure of the whole file.
pub(in crate::feed) type DiskOutcome = io::Result<Vec<io::Result<Bytes>>>;

impl DiskJob {
    /// Runs the transfers. Creates the file first if there is none.
    pub(in crate::feed) async fn run(
        &self,
        io: &Io<'_>,
        folder: &Path,
        file: &mut Option<Box<dyn SpillFile>>,
    ) -> DiskOutcome {
        let work = async {
            let file = match file {
                Some(file) => file,
                None => file.insert(create(io, folder).await?),
            };
            Ok(join_all(self.transfers.iter().map(|transfer| transfer.run(&**file))).await)
        };
        let outcome = until(io, Some(io.now() + TIMEOUT), Why::ChangeFeed, work).await;
        outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl ChunkTransfer {
    async fn run(&self, file: &dyn SpillFile) -> io::Result<Bytes> {
        match self.data.clone() {
            Some(data) => file.write(self.offset, data).await.map(|()| Bytes::new()),
            None => file.read(self.offset, self.len).await,
        }
    }
}

async fn create(io: &Io<'_>, folder: &Path) -> io::Result<Box<dyn SpillFile>> {
    match io.perform(Action::CreateSpillFile(folder)).await {
        Some(Reply::SpillFile(file)) => file,
        _ => Err(io::Error::other("the client's driver has no files")),
    }
}
