//! The records that copies keep in their target, under the reserved prefix.
//!
//! This is a stored format, which `docs/src/formats.md` describes. Released programs read every key
//! with the prefix as a checkpoint. So the other records have the fields of one, with a source that
//! no mirror has.

use serde::{Deserialize, Serialize};
use tikv::error::Escaped;
use tikv::{Key, KeyRange, Scan, Timestamp, TransactionClient};

use super::batch::RESERVED;
use super::tally::Consent;
use super::text::{Bounds, Digits, Text};
use crate::failure::Failure;

const VERSION: u64 = 1;

/// A keyspace, or a cluster without one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) cluster_id: Digits,
    pub(crate) keyspace_id: Option<u32>,
}

impl Location {
    pub(crate) fn of(client: &TransactionClient) -> Self {
        Location {
            cluster_id: Digits(client.cluster_id()),
            keyspace_id: client.codec().keyspace_id(),
        }
    }
}

/// Keys whose changes come from another location, through one or more mirrors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    #[serde(flatten)]
    pub(crate) bounds: Bounds,
    pub(crate) source: Location,
}

/// A key of the source, as it is at the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) key: Text,
    /// The CRC-32 of its value; `None` if it has none.
    pub(crate) crc: Option<u32>,
}

/// The checkpoint of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MirrorState {
    version: u64,
    #[serde(flatten)]
    pub(crate) bounds: Bounds,
    pub(crate) source: Location,
    /// The source's timestamp of the first copy, which identifies the mirror.
    pub(crate) started: Digits,
    /// The source's timestamp at the start of the process that may write.
    pub(crate) owner: Digits,
    /// The target equals the source at this timestamp, before `copy_from`.
    checkpoint: Digits,
    /// The key at which the first copy continues; `None` once it is complete.
    pub(crate) copy_from: Option<Text>,
    /// Whether it is known that no process of the mirror had `--overwrite`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) without_overwrite: bool,
    /// The data that the first copy may destroy, if a process had `--overwrite`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) consent: Option<Consent>,
    /// A timestamp that the source's barrier has reached, by default `started`; zero if the source
    /// need not have a barrier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) barrier: Option<Digits>,
    /// The keys that were written last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) samples: Vec<Sample>,
    /// The origins of the source's own data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) origins: Vec<Origin>,
    /// Whether the source was itself an incomplete copy at the checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) source_incomplete: bool,
    /// The time of the source's data at the checkpoint, if mirrors write it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source_as_of: Option<Digits>,
}

impl MirrorState {
    /// The state of a mirror that has copied nothing. `now` must be a new timestamp of the source.
    pub(crate) fn new(range: &KeyRange, source: Location, now: Timestamp) -> Self {
        let now = Digits(now.as_u64());
        MirrorState {
            version: VERSION,
            bounds: Bounds::of(range),
            source,
            started: now,
            owner: now,
            checkpoint: now,
            copy_from: Some(Text(range.start().clone())),
            without_overwrite: false,
            consent: None,
            source_as_of: None,
            barrier: None,
            samples: Vec::new(),
            origins: Vec::new(),
            source_incomplete: false,
        }
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
        self.checkpoint.0.into()
    }

    /// The time of the data, which is earlier than the checkpoint in a chain of mirrors.
    pub(crate) fn as_of(&self) -> Timestamp {
        self.source_as_of
            .unwrap_or(self.checkpoint)
            .0
            .min(self.checkpoint.0)
            .into()
    }

    pub(crate) fn at(&self, timestamp: Timestamp, copy_from: Option<Key>) -> Self {
        MirrorState {
            checkpoint: Digits(timestamp.as_u64()),
            copy_from: copy_from.map(Text),
            ..self.clone()
        }
    }

    pub(crate) fn barrier_name(&self) -> String {
        format!("tikv mirror {}", self.started.0)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.copy_from.is_none() && !self.source_incomplete
    }

    /// The keys that the first copy has passed.
    pub(crate) fn copied(&self) -> KeyRange {
        let end = self.copy_from.as_ref().or(self.bounds.to.as_ref());
        KeyRange::new(&self.bounds.from.0, end.map(|end| end.0.clone()))
    }

    /// The keys that the first copy has not reached; `None` once it is complete.
    pub(crate) fn uncopied(&self) -> Option<KeyRange> {
        let end = self.bounds.range().end().cloned();
        Some(KeyRange::new(&self.copy_from.as_ref()?.0, end))
    }
}

/// A mirror that has ended. `--forget` removes this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ended {
    pub(crate) mirror: MirrorState,
    /// The target's timestamp of the end.
    pub(crate) at: Digits,
    /// Whether the release `3f0a4b35` has allowed another copy into an unchanged target. That
    /// release can't read a record without this field.
    pub(crate) may_copy_again: bool,
    #[serde(default)]
    pub(crate) refuses: Refuses,
}

/// The new mirrors that the end of another one refuses in its range, from the fewest to the most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Refuses {
    /// The record only names the barrier that `--forget` has yet to remove.
    Nothing,
    /// Those with `--overwrite`: such a process was still running, or `3f0a4b35` wrote the record.
    #[default]
    Overwrite,
    /// All of them, after `--end`.
    All,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Mirror(MirrorState),
    Ended(Ended),
    /// An import or first copy has written only a part of these keys. Only the release
    /// `3f0a4b35` writes this record.
    Incomplete(Bounds),
    /// The key of a record that is damaged, or from a later version.
    Unreadable(Key),
}

#[derive(Serialize, Deserialize)]
struct StoredRecord {
    #[serde(flatten)]
    state: MirrorState,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<Ended>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    incomplete: bool,
}

impl Record {
    pub(crate) fn parse(key: &Key, value: &[u8]) -> Self {
        let parsed = serde_json::from_slice::<StoredRecord>(value).ok();
        match parsed.filter(|stored| stored.state.version == VERSION) {
            Some(StoredRecord {
                ended: Some(ended), ..
            }) => Record::Ended(ended),
            Some(stored) if stored.incomplete => Record::Incomplete(stored.state.bounds),
            Some(stored) => Record::Mirror(stored.state),
            None => Record::Unreadable(key.clone()),
        }
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Failure> {
        let mut stored = StoredRecord {
            state: MirrorState::new(&self.range(), Location::default(), Timestamp::ZERO),
            ended: None,
            incomplete: false,
        };
        match self {
            Record::Mirror(state) => stored.state = state.clone(),
            Record::Ended(ended) => stored.ended = Some(ended.clone()),
            Record::Incomplete(_) => stored.incomplete = true,
            Record::Unreadable(key) => return Err(unreadable(key)),
        }
        Ok(serde_json::to_vec(&stored)?)
    }

    pub(crate) fn key(&self) -> Key {
        let range = self.range();
        match self {
            Record::Mirror(_) => checkpoint_key(&range),
            Record::Ended(_) => ended_key(&range),
            Record::Incomplete(_) => hashed_key("incomplete", &range),
            Record::Unreadable(key) => key.clone(),
        }
    }

    pub(crate) fn range(&self) -> KeyRange {
        match self {
            Record::Mirror(mirror) | Record::Ended(Ended { mirror, .. }) => mirror.bounds.range(),
            Record::Incomplete(bounds) => bounds.range(),
            Record::Unreadable(_) => KeyRange::all(),
        }
    }

    /// Whether a complete copy of `range` makes this record obsolete.
    pub(crate) fn is_completed_by(&self, range: &KeyRange) -> bool {
        matches!(self, Record::Incomplete(_)) && self.range().intersect(range) == self.range()
    }
}

pub(crate) fn checkpoint_key(range: &KeyRange) -> Key {
    [RESERVED, range.start()].concat().into()
}

pub(crate) fn ended_key(range: &KeyRange) -> Key {
    hashed_key("ended", range)
}

/// The ranges of these records may overlap, so both bounds identify them.
fn hashed_key(kind: &str, range: &KeyRange) -> Key {
    let [from, to] = [range.start(), &range.wire_end()].map(|key| crc32fast::hash(key));
    let name = format!("{kind}/{from:08x}{to:08x}");
    [RESERVED, b"\xff", name.as_bytes()].concat().into()
}

pub(crate) fn unreadable(key: &Key) -> Failure {
    let key = Escaped::new(key);
    format!("the checkpoint at key {key} is damaged or from a later version; upgrade, or delete that key").into()
}

/// The records about any part of a range.
pub(crate) async fn overlapping(
    range: &KeyRange,
    scan: impl FnOnce(KeyRange) -> Scan,
) -> tikv::Result<Vec<Record>> {
    let (mut rows, mut found) = (scan(KeyRange::prefix(RESERVED)), Vec::new());
    while let Some(row) = rows.try_next().await? {
        let record = Record::parse(row.key(), row.value());
        found.extend((!record.range().intersect(range).is_empty()).then_some(record));
    }
    Ok(found)
}

/// As [`overlapping`], in a new snapshot.
pub(crate) async fn current(
    client: &TransactionClient,
    range: &KeyRange,
) -> tikv::Result<Vec<Record>> {
    let snapshot = client.snapshot().await?;
    overlapping(range, |keys| snapshot.scan(keys)).await
}

/// The warning of a command that goes on without the records. They are in the last region, whose
/// loss must not prevent the rescue of other ranges.
pub(crate) fn unavailable(error: impl std::fmt::Display) -> String {
    format!(
        "can't read the records of copies in the cluster's last region, so an incomplete copy is not noticed: {error}"
    )
}

/// The checkpoints among records.
pub(crate) fn mirrors(records: &[Record]) -> impl Iterator<Item = &MirrorState> {
    records.iter().filter_map(|record| match record {
        Record::Mirror(state) => Some(state),
        _ => None,
    })
}

/// Fails if the first copy of a mirror among these records is not complete.
pub(crate) fn check_complete(records: &[Record]) -> Result<(), Failure> {
    match mirrors(records).find(|state| !state.is_complete()) {
        Some(state) => Err(IncompleteSource(format!(
            "{} are incomplete: a mirror is still copying them; wait until it prints `following`, \
             or `--forget` it",
            Escaped::new(&state.bounds)
        ))
        .into()),
        None => Ok(()),
    }
}

/// The data to copy is itself an incomplete copy.
#[derive(Debug, thiserror::Error)]
#[error("at the source, {0}")]
pub(crate) struct IncompleteSource(pub(crate) String);
