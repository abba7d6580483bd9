//! Write records: what a transaction has written at its commit version, or that it was rolled back.

use bytes::Bytes;
use tikv_proto::kvrpcpb;

/// The kind of a write record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A value.
    Put,
    /// A deletion.
    Delete,
    /// A commit that changed no data.
    Lock,
    /// A rollback. Its commit version is the start version of the transaction.
    Rollback,
}

impl WriteKind {
    /// The operation as MvccGetByKey returns it.
    pub fn op(self) -> kvrpcpb::Op {
        match self {
            WriteKind::Put => kvrpcpb::Op::Put,
            WriteKind::Delete => kvrpcpb::Op::Del,
            WriteKind::Lock => kvrpcpb::Op::Lock,
            WriteKind::Rollback => kvrpcpb::Op::Rollback,
        }
    }
}

/// One write record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRecord {
    /// Its kind.
    pub kind: WriteKind,
    /// Start version of the transaction that wrote it.
    pub start_ts: u64,
    /// A value of at most 255 bytes. [`PROTECTED`] for a protected rollback.
    pub short_value: Option<Bytes>,
    /// The transaction that started at this record's commit version has been rolled back.
    pub overlapped_rollback: bool,
    /// Set together with `overlapped_rollback`: the commit version of the next newer version at
    /// that time, 0 if there was none.
    pub gc_fence: Option<u64>,
    /// Copied from the lock.
    pub txn_source: u64,
    /// The newest put or delete below this record, copied from the lock.
    pub last_change: LastChange,
}

/// The short value of a protected rollback, which must not be removed.
pub const PROTECTED: &[u8] = b"p";

impl WriteRecord {
    /// A record without optional fields.
    pub fn new(kind: WriteKind, start_ts: u64, short_value: Option<Bytes>) -> Self {
        WriteRecord {
            kind,
            start_ts,
            short_value,
            overlapped_rollback: false,
            gc_fence: None,
            txn_source: 0,
            last_change: LastChange::Unknown,
        }
    }

    /// A rollback record.
    pub fn rollback(start_ts: u64, protected: bool) -> Self {
        let mark = protected.then_some(Bytes::from_static(PROTECTED));
        WriteRecord::new(WriteKind::Rollback, start_ts, mark)
    }

    /// Whether it is a protected rollback.
    pub fn is_protected(&self) -> bool {
        self.kind == WriteKind::Rollback && self.short_value.as_deref() == Some(PROTECTED)
    }

    /// Whether this record, at commit version `ts`, means that the transaction that started at `ts`
    /// has been rolled back.
    pub fn rolls_back_at(&self) -> bool {
        self.kind == WriteKind::Rollback || self.overlapped_rollback
    }

    /// Whether the record is still valid for a read at `read_ts`. A record with a GC fence at or
    /// below the read has been deleted by GC.
    pub fn check_gc_fence(&self, read_ts: u64) -> bool {
        match self.gc_fence {
            None | Some(0) => true,
            Some(fence) => fence > read_ts,
        }
    }

    /// Whether there was a newer version when the fence was set. Then the record is an old version.
    pub fn is_fenced(&self) -> bool {
        self.gc_fence.is_some_and(|fence| fence != 0)
    }
}

/// If the newest put or delete is this many records away, readers seek to it.
pub const SEEK_BOUND: u64 = 8;

/// The commit version of the newest put or delete below a record, as far as its transaction knew.
/// Readers use it to skip locks and rollbacks.
///
/// It is modelled because a client can see it: a transaction that commits below versions it has
/// locked leaves a wrong value, and TiKV uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastChange {
    /// It has not been determined.
    #[default]
    Unknown,
    /// There is no put or delete.
    None,
    /// There is one.
    At {
        /// Its commit version.
        commit_ts: u64,
        /// Number of records between, including this one.
        distance: u64,
    },
}

impl LastChange {
    /// The two numbers that TiKV stores: the commit version and the distance.
    pub fn to_parts(self) -> (u64, u64) {
        match self {
            LastChange::Unknown => (0, 0),
            LastChange::None => (0, 1),
            LastChange::At {
                commit_ts,
                distance,
            } => (commit_ts, distance),
        }
    }
}
