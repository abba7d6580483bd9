//! The requests whose responses a transport may refuse as too large.

use super::command::Command;

impl Command {
    /// Whether this is a scan or a batch get of more than one row.
    ///
    /// A transport that limits the size of responses does so only for these, since the caller could
    /// not make another response smaller. It replies with
    /// [`TransportError::Refused`](crate::driver::TransportError::Refused), which is not retried.
    pub fn reads_several_rows(&self) -> bool {
        match self {
            Command::Scan(scan) => scan.limit > 1,
            Command::RawScan(scan) => scan.limit > 1,
            Command::BatchGet(get) => get.keys.len() > 1,
            Command::RawBatchGet(get) => get.keys.len() > 1,
            _ => false,
        }
    }
}
