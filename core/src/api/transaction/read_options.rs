//! The options and the timestamp of a transaction's plain reads.
//!
//! They are kept apart from the transaction's call options, so that they never reach a locking
//! read, a read of flushed writes or the commit.

use std::sync::Arc;
use std::time::Duration;

use super::{Mode, Transaction};
use crate::base::{Error, Result, Timestamp};
use crate::call::CallOptions;
use crate::replica::{Isolation, ReadOptions};
use crate::txn::snapshot::SnapshotReader;

/// The reader and the read options of a transaction.
pub(super) struct ReadState {
    /// Replaced when the timestamp moves: its cached values and resolved locks hold for one version
    /// only.
    pub(super) reader: Arc<SnapshotReader>,
    /// `None` until an option is set.
    settings: Option<Box<ReadOptions>>,
    /// Whether the read timestamp has ever been above the start timestamp.
    pub(super) has_moved: bool,
    /// The newest version of a read that [may have missed a commit](may_miss_commits).
    pub(super) inexact_at: Option<Timestamp>,
}

impl ReadState {
    pub(super) fn new(reader: SnapshotReader) -> Self {
        ReadState {
            reader: Arc::new(reader),
            settings: None,
            has_moved: false,
            inexact_at: None,
        }
    }

    /// Adds the read options to those of a call.
    pub(super) fn apply(&self, call_options: &mut Arc<CallOptions>) {
        if let Some(settings) = &self.settings {
            Arc::make_mut(call_options).set_reads(|reads| reads.clone_from(settings));
        }
    }
}

/// The purpose of a read at the read timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// The read options apply.
    Plain,
    /// The commit protects the value, so it is read from the leader, with snapshot isolation.
    ForUpdate,
}

/// Whether a read may miss a commit below the start timestamp, where prewrites look for no
/// conflict. A stale read does not raise the leader's `max_ts`, so a later async commit can end up
/// there. `ReadCommitted` skips the locks that a committed transaction has not removed yet.
fn may_miss_commits(reads: &ReadOptions) -> bool {
    reads.stale_read || reads.isolation == Isolation::ReadCommitted
}

/// The error for writes that may depend on an [inexact read](may_miss_commits).
pub(super) fn writes_after_inexact_reads() -> Error {
    Error::invalid_argument(
        "only a pessimistic transaction can combine writes with stale reads or \
         Isolation::ReadCommitted: they may miss a commit that is not detected as a conflict; for \
         values that no write depends on, set these options on `snapshot()`",
    )
}

/// The error message for an inexact read in a serializable transaction.
pub(super) const INEXACT_IN_SERIALIZABLE: &str = "a serializable transaction can't make stale reads \
    or use Isolation::ReadCommitted, since they may miss a commit; for values that nothing depends \
    on, set these options on `snapshot()`";

/// # Read options
///
/// Options of later plain reads: [`get`](Self::get), [`batch_get`](Self::batch_get),
/// [`scan`](Self::scan) and their variants, which still see the transaction's own writes.
///
/// Locking reads, such as [`get_for_update`](Self::get_for_update), and reads of flushed writes
/// ignore these options, and go to leaders. Options that contradict each other fail a read as
/// [invalid](Error::InvalidArgument).
///
/// ## Inexact reads
///
/// A stale read, or one with [`Isolation::ReadCommitted`], may miss a commit that is not detected
/// as a conflict. So after such a read, the commit of an optimistic transaction fails as invalid if
/// it writes or locks a key. In a pipelined or serializable transaction the read itself fails. A
/// pessimistic transaction can commit, but only a locking read protects a value:
/// [`for_update_ts`](crate::LockKeys::for_update_ts) refuses the timestamp of such a read, and the
/// conflicts that fair locking reports do not include the missed commit. For SQL's
/// `READ COMMITTED`, [move the read timestamp](Self::set_read_timestamp) instead.
impl Transaction {
    read_options!(transaction set_reads, impl Into<Option<Duration>>);

    /// Returns the version that reads see: the start timestamp, unless it was
    /// [moved](Self::set_read_timestamp).
    pub fn read_timestamp(&self) -> Timestamp {
        self.report_read();
        self.reader().version()
    }

    /// Makes later reads see the data at `read_ts`, such as a new timestamp for each statement of a
    /// read-committed transaction (client-go: `SetSnapshotTS`).
    ///
    /// Scans and snapshots that exist keep their timestamp. The start timestamp does not change: an
    /// optimistic or pipelined transaction still conflicts with each write since its start, even
    /// one that it has read. The commit timestamp is above every version that was read, so
    /// [`causal_consistency`](crate::TransactionOptions::causal_consistency) saves no request.
    ///
    /// ```
    /// # async fn example(client: tikv_core::TransactionClient) -> tikv_core::Result<()> {
    /// let txn = client.begin_pessimistic().await?;
    /// txn.put("order/7", "paid").await?;
    /// txn.set_read_timestamp(client.current_timestamp().await?)?;
    /// // Its own write, and all that others have committed so far.
    /// let orders = txn.scan("order/".."order0").into_vec().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for [`Timestamp::MAX`], and below the start timestamp, where the
    /// commit looks for no conflicts; and in a serializable transaction. Reads fail if `read_ts` is
    /// in the future.
    #[doc(alias = "SetSnapshotTS")]
    pub fn set_read_timestamp(&self, read_ts: Timestamp) -> Result<()> {
        let start_ts = self.inner.start_ts;
        if self.is_serializable() {
            return Err(Error::invalid_argument(
                "a serializable transaction reads at its start timestamp, which can't be moved",
            ));
        }
        if read_ts == Timestamp::MAX {
            return Err(Error::invalid_argument(
                "the read timestamp can't be Timestamp::MAX: pass a timestamp from PD",
            ));
        }
        if read_ts < start_ts {
            return Err(Error::invalid_argument(format!(
                "the read timestamp {read_ts} is below the start timestamp {start_ts}; read older \
                 data with `snapshot_at`"
            )));
        }
        let mut state = self.inner.reads.lock();
        if read_ts != state.reader.version() {
            let reader = self.inner.shared.reads(read_ts);
            // A writer that an earlier read has bypassed may still commit.
            reader.note_writers_of(&state.reader);
            if let Some(pipeline) = self.inner.written.pipeline() {
                reader.ignore_locks_of(start_ts, &pipeline.is_committing);
            }
            state.reader = Arc::new(reader);
            state.has_moved = true;
        }
        Ok(())
    }

    fn set_reads(&self, change: impl FnOnce(&mut ReadOptions)) {
        change(self.inner.reads.lock().settings.get_or_insert_default());
    }

    /// The reader of the read timestamp.
    pub(in crate::api) fn reader(&self) -> Arc<SnapshotReader> {
        self.inner.reads.lock().reader.clone()
    }

    /// Returns the reader for a read that begins now, and adds the read options to `call_options`.
    /// Fails if the transaction is pipelined or serializable, and the read may miss a commit. In
    /// other transactions, such a read is recorded in `inexact_at`.
    pub(super) fn begin_read(
        &self,
        purpose: ReadPurpose,
        call_options: &mut Arc<CallOptions>,
    ) -> Result<Arc<SnapshotReader>> {
        self.report_read();
        let mut state = self.inner.reads.lock();
        if purpose == ReadPurpose::Plain {
            state.apply(call_options);
        }
        if may_miss_commits(&call_options.reads) {
            // A pipelined transaction fails now, or else its commit could fail after hours of work.
            if self.mode() == Mode::Pipelined {
                return Err(writes_after_inexact_reads());
            } else if self.is_serializable() {
                return Err(Error::invalid_argument(INEXACT_IN_SERIALIZABLE));
            }
            state.inexact_at = state.inexact_at.max(Some(state.reader.version()));
        }
        Ok(state.reader.clone())
    }

    /// Checks that a lock which looks for conflicts after `at` protects the reads at that version.
    pub(super) fn check_exact_at(&self, at: Timestamp) -> Result<()> {
        match self.inner.reads.lock().inexact_at {
            Some(inexact) if at <= inexact => Err(Error::invalid_argument(format!(
                "`for_update_ts` must be above {inexact}: a stale or Isolation::ReadCommitted read \
                 at that timestamp may have missed a commit that is not detected as a conflict; \
                 call `get_for_update`, or read again at a new timestamp without these options"
            ))),
            _ => Ok(()),
        }
    }
}
