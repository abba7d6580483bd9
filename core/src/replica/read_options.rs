//! The options of reads, and the check of their combinations before any request is sent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb::IsolationLevel;

use crate::base::{Error, Result, Timestamp};
use crate::routing::Label;

/// The replicas of a region that may serve a read (client-go: `kv.ReplicaReadType`).
///
/// A read of a version returns the same data from every replica: a follower or learner first gets
/// the read index from its leader, which costs a round trip between stores. If the preferred
/// replicas do not respond, others are tried. Writes always go to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReplicaRead {
    /// The leader.
    #[default]
    Leader,
    /// A follower. In every mode except `Leader`, labels and store speed take precedence over the
    /// role.
    Follower,
    /// Any replica. Without labels, requests are spread over all of them.
    Mixed,
    /// A learner, which has no vote; any other replica if the region has no learner.
    Learner,
    /// The leader, unless its store is slow or lacks the labels.
    PreferLeader,
}

/// The isolation level of a read (client-go: `txnsnapshot.IsoLevel`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Isolation {
    /// Reads exactly what was committed at the version, and waits for transactions that may still
    /// commit below it.
    #[default]
    Snapshot,
    /// Reads what is committed when the request arrives, up to the version, and waits for nothing:
    /// two reads of a key may differ.
    ReadCommitted,
    /// As `ReadCommitted`, but fails with [`Error::WriteConflict`] if the key is locked or has a
    /// newer version. Only leaders can check this.
    ReadCommittedCheck,
}

impl Isolation {
    pub(crate) fn to_wire(self) -> IsolationLevel {
        match self {
            Isolation::Snapshot => IsolationLevel::Si,
            Isolation::ReadCommitted => IsolationLevel::Rc,
            Isolation::ReadCommittedCheck => IsolationLevel::RcCheckTs,
        }
    }
}

/// The rule that chooses the [`ReplicaRead`] of a request.
#[derive(Clone)]
pub(crate) enum ReplicaChoice {
    Fixed(ReplicaRead),
    /// By the number of keys that a request reads.
    ByKeys(Arc<dyn Fn(usize) -> ReplicaRead + Send + Sync>),
}

impl Default for ReplicaChoice {
    fn default() -> Self {
        ReplicaChoice::Fixed(ReplicaRead::Leader)
    }
}

impl fmt::Debug for ReplicaChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplicaChoice::Fixed(read_type) => read_type.fmt(f),
            ReplicaChoice::ByKeys(_) => f.write_str("ByKeys"),
        }
    }
}

/// The options of all reads of a snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOptions {
    pub(crate) replicas: ReplicaChoice,
    /// Stores with all of these labels are preferred.
    pub(crate) labels: Vec<Label>,
    /// If there are any, only stores with these ids are preferred.
    pub(crate) stores: Vec<u64>,
    pub(crate) stale_read: bool,
    /// The estimated wait above which a replica counts as busy; zero for no threshold.
    pub(crate) busy_threshold: Duration,
    pub(crate) attempt_timeout: Option<Duration>,
    pub(crate) isolation: Isolation,
    pub(crate) task_id: u64,
    /// Whether TiKV's block cache is left as it is.
    pub(crate) skips_cache: bool,
}

impl ReadOptions {
    /// Checks that the options can work together in reads of `version`. Fails with an
    /// [`Error::InvalidArgument`] that names the options.
    pub(crate) fn check(&self, version: Timestamp) -> Result<()> {
        let is_leader = matches!(self.replicas, ReplicaChoice::Fixed(ReplicaRead::Leader));
        let is_mixed = matches!(self.replicas, ReplicaChoice::Fixed(ReplicaRead::Mixed));
        let only_leader = self.is_for_leaders();
        let message = if self.stale_read && version == Timestamp::MAX {
            "a stale read needs the version of a timestamp; Timestamp::MAX is none"
        } else if self.stale_read && !is_leader && !is_mixed {
            "a stale read may go to any replica: it can't be combined with another choice of replicas"
        } else if only_leader && !self.labels.is_empty() {
            "labels choose among replicas, but only leaders are read: set ReplicaRead::Mixed as well"
        } else if only_leader && !self.stores.is_empty() {
            "stores choose among replicas, but only leaders are read: set ReplicaRead::Mixed as well"
        } else if !only_leader && self.isolation == Isolation::ReadCommittedCheck {
            "Isolation::ReadCommittedCheck needs the leader: it can't be combined with options that let \
             other replicas answer"
        } else if self.attempt_timeout.is_some_and(|time| time < MILLISECOND) {
            "the timeout of an attempt must be at least 1 ms"
        } else if !self.busy_threshold.is_zero() && self.busy_threshold < MILLISECOND {
            "the threshold of busy replicas must be zero, for none, or at least 1 ms"
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(message))
    }

    /// Whether the options allow only the leader to serve reads.
    pub(crate) fn is_for_leaders(&self) -> bool {
        matches!(self.replicas, ReplicaChoice::Fixed(ReplicaRead::Leader))
            && !self.stale_read
            && self.busy_threshold.is_zero()
            && self.attempt_timeout.is_none()
    }

    pub(crate) fn set_labels<K: Into<Arc<str>>, V: Into<Arc<str>>>(
        &mut self,
        labels: impl IntoIterator<Item = (K, V)>,
    ) {
        let label = |(key, value): (K, V)| Label {
            key: key.into(),
            value: value.into(),
        };
        self.labels = labels.into_iter().map(label).collect();
    }

    /// The options for one request that reads `keys` keys. A stale read that has `met_lock`
    /// continues at the leader, where the lock is resolved first.
    pub(crate) fn of_request(&self, keys: u32, met_lock: bool) -> SelectorOptions<'_> {
        let leader = SelectorOptions {
            is_read: true,
            ..SelectorOptions::default()
        };
        if self.stale_read && met_lock {
            return leader;
        }
        let read_type = if self.stale_read {
            ReplicaRead::Mixed
        } else {
            match &self.replicas {
                ReplicaChoice::Fixed(read_type) => *read_type,
                ReplicaChoice::ByKeys(choose) => choose(keys as usize),
            }
        };
        SelectorOptions {
            read_type,
            stale_read: self.stale_read,
            labels: &self.labels,
            stores: &self.stores,
            busy_threshold_ms: u32::try_from(self.busy_threshold.as_millis()).unwrap_or(u32::MAX),
            ..leader
        }
    }
}

/// The replica options of one request. The default is a write, which only the leader can serve.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SelectorOptions<'a> {
    pub(crate) read_type: ReplicaRead,
    /// Whether the request is a read command. Only read commands are sent as replica reads.
    pub(crate) is_read: bool,
    /// Whether the request is a stale read. Used with [`ReplicaRead::Mixed`].
    pub(crate) stale_read: bool,
    /// Whether the caller set an attempt timeout, after which a read moves to another replica.
    pub(crate) has_attempt_timeout: bool,
    /// Whether the request carries the coprocessor tasks of several regions.
    pub(crate) is_batched: bool,
    /// Whether only a leader may serve the request. Followers are still tried, for their leader
    /// hints.
    pub(crate) leader_only: bool,
    /// Whether requests to an unreachable leader are forwarded through another store.
    pub(crate) forwarding: bool,
    /// Stores with all of these labels are preferred.
    pub(crate) labels: &'a [Label],
    /// If there are any, only stores with these ids are preferred.
    pub(crate) stores: &'a [u64],
    /// If the leader's estimated wait exceeds this threshold, a leader read moves to a replica with
    /// a shorter wait. Zero disables the threshold.
    pub(crate) busy_threshold_ms: u32,
}

const MILLISECOND: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut ReadOptions)) -> ReadOptions {
        let mut options = ReadOptions::default();
        change(&mut options);
        options
    }

    #[test]
    fn options_that_can_not_work_together_are_refused() {
        use ReplicaChoice::{ByKeys, Fixed};
        type Change = fn(&mut ReadOptions);
        let stale: Change = |of| of.stale_read = true;
        let mixed: Change = |of| of.replicas = Fixed(ReplicaRead::Mixed);
        let follower: Change = |of| of.replicas = Fixed(ReplicaRead::Follower);
        let prefer_leader: Change = |of| of.replicas = Fixed(ReplicaRead::PreferLeader);
        let by_keys: Change = |of| of.replicas = ByKeys(Arc::new(|_| ReplicaRead::Leader));
        let labels: Change = |of| of.set_labels([("zone", "a")]);
        let check: Change = |of| of.isolation = Isolation::ReadCommittedCheck;
        let threshold: Change = |of| of.busy_threshold = Duration::from_secs(1);
        let tiny_threshold: Change = |of| of.busy_threshold = Duration::from_micros(9);
        let timeout: Change = |of| of.attempt_timeout = Some(Duration::from_secs(1));
        let zero_timeout: Change = |of| of.attempt_timeout = Some(Duration::ZERO);
        for (changes, fits) in [
            (vec![], true),
            (vec![stale], true),
            (vec![stale, mixed], true),
            (vec![stale, follower], false),
            (vec![stale, by_keys], false),
            (vec![labels], false),
            (vec![labels, stale], true),
            (vec![labels, by_keys], true),
            (vec![labels, threshold], true),
            (vec![check], true),
            (vec![check, prefer_leader], false),
            (vec![check, timeout], false),
            (vec![timeout], true),
            (vec![zero_timeout], false),
            (vec![tiny_threshold], false),
        ] {
            let options = with(|of| changes.iter().for_each(|change| change(of)));
            let checked = options.check(Timestamp::new(1, 0));
            assert_eq!(checked.is_ok(), fits, "{options:?}: {checked:?}");
        }
        assert!(with(stale).check(Timestamp::MAX).is_err());
    }

    #[test]
    fn a_stale_read_that_met_a_lock_goes_to_the_leader() {
        let second = Duration::from_secs(1);
        let stale = with(|of| {
            of.stale_read = true;
            of.busy_threshold = second;
        });
        let first = stale.of_request(1, false);
        assert_eq!(
            (first.read_type, first.stale_read),
            (ReplicaRead::Mixed, true)
        );
        let next = stale.of_request(1, true);
        assert_eq!(
            (next.read_type, next.stale_read),
            (ReplicaRead::Leader, false)
        );
        assert!(next.is_read && next.busy_threshold_ms == 0);
        let follower = with(|of| of.replicas = ReplicaChoice::Fixed(ReplicaRead::Follower));
        let next = follower.of_request(1, true);
        assert_eq!(next.read_type, ReplicaRead::Follower);
    }

    #[test]
    fn the_replica_can_depend_on_the_number_of_keys() {
        let few = with(|of| {
            of.replicas = ReplicaChoice::ByKeys(Arc::new(|keys| match keys {
                0..=2 => ReplicaRead::Leader,
                _ => ReplicaRead::Follower,
            }));
        });
        assert_eq!(few.of_request(2, false).read_type, ReplicaRead::Leader);
        assert_eq!(few.of_request(3, false).read_type, ReplicaRead::Follower);
    }
}
