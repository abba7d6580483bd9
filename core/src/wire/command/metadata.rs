//! The gRPC metadata and the streams with which a driver sends the few requests that need them.

use super::Command;

impl Command {
    /// The `limit` that marks a `BatchScanRegions` for a follower; PD reads it as no limit. The
    /// mark is in the message, so that a driver that copies only the message keeps the mark.
    pub(crate) const FOLLOWER_SCAN_LIMIT: i32 = i32::MIN;

    /// The gRPC metadata that this request needs, as names and values.
    pub const fn metadata(&self) -> &'static [(&'static str, &'static str)] {
        match self {
            Command::ChangeData(_) => &[("features", "stream-multiplexing")],
            Command::BatchScanRegions(scan) if scan.limit == Self::FOLLOWER_SCAN_LIMIT => {
                &[("pd-allow-follower-handle", "true")]
            }
            _ => &[],
        }
    }

    /// Whether a driver may keep the gRPC stream of this method open for the next request. The
    /// client sends no such request.
    pub const fn keeps_stream(&self) -> bool {
        matches!(self, Command::QueryRegion(_))
    }
}
