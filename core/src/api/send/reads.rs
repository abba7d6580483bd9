//! The options by which a request that only reads may go to another replica than the leader.

use std::sync::Arc;
use std::time::Duration;

use super::{Destination, Request, Sender, version_of};
use crate::base::error::{Error, Result};
use crate::base::time::Timestamp;
use crate::replica::{ReadOptions, ReplicaChoice, ReplicaRead};

/// Which replica answers. For reads that go to regions; other requests with these options are
/// [invalid](Error::InvalidArgument).
impl<M> Request<M> {
    /// Reads from these replicas. See [`Snapshot::with_replica_read`](crate::Snapshot::with_replica_read).
    pub fn replica_read(self, replicas: ReplicaRead) -> Self {
        self.reads(|reads| reads.replicas = ReplicaChoice::Fixed(replicas))
    }

    /// Prefers stores with all of these labels. See [`Snapshot::with_labels`](crate::Snapshot::with_labels).
    pub fn labels<K: Into<Arc<str>>, V: Into<Arc<str>>>(
        self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        self.reads(|reads| reads.set_labels(labels))
    }

    /// Reads from any replica that has the data of the message's timestamp. See
    /// [`Snapshot::with_stale_read`](crate::Snapshot::with_stale_read).
    pub fn stale_read(self, on: bool) -> Self {
        self.reads(|reads| reads.stale_read = on)
    }

    /// Goes to another replica instead of waiting for longer than `threshold`. See
    /// [`Snapshot::with_busy_threshold`](crate::Snapshot::with_busy_threshold).
    pub fn busy_threshold(self, threshold: Duration) -> Self {
        self.reads(|reads| reads.busy_threshold = threshold)
    }

    /// Goes to another replica if the first has not answered within `timeout`. See
    /// [`Snapshot::with_attempt_timeout`](crate::Snapshot::with_attempt_timeout).
    pub fn attempt_timeout(self, timeout: Duration) -> Self {
        self.reads(|reads| reads.attempt_timeout = Some(timeout))
    }

    fn reads(mut self, change: impl FnOnce(&mut ReadOptions)) -> Self {
        change(&mut Arc::make_mut(&mut self.sender.regions.call_options).reads);
        self
    }
}

impl Sender {
    pub(super) fn check_read_options(&self) -> Result<()> {
        let reads = &self.regions.call_options.reads;
        let has_a_choice = self.command.is_read() && !matches!(self.to, Destination::Store(_));
        if !has_a_choice && !reads.is_for_leaders() {
            return Err(Error::invalid_argument(format!(
                "{} can't have read options: they apply to reads that are sent by `to_key`, `to_region` or `over`",
                self.command.label()
            )));
        }
        reads.check(version_of(&self.command).unwrap_or(Timestamp::MAX))
    }
}
