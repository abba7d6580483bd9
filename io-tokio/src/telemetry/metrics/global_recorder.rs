//! Distinguishes the global recorder from one that is local to a thread. The facade does not.

use std::cell::Cell;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::fast::FixedState;
use metrics::Recorder;

use crate::runtime::thread_end;

/// A hash of the address and the type of a recorder. A local recorder may have the id of an
/// earlier one that was dropped. The global recorder is never dropped.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RecorderId(u64);

/// The id of the global recorder, or of the facade's placeholder for it, at the last check.
static GLOBAL: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The recorder that this thread had at its last check.
    static CHECKED: Cell<Option<RecorderId>> = const { Cell::new(None) };
}

impl RecorderId {
    pub(super) fn of(recorder: &dyn Recorder) -> Self {
        RecorderId(FixedState::default().hash_one(std::ptr::from_ref(recorder)))
    }

    /// Whether the recorder is known to be the global one.
    pub(super) fn is_global(self) -> bool {
        self.0 == GLOBAL.load(Ordering::Relaxed)
    }
}

/// Finds the global recorder, if this thread's recorder differs from that of its last check. The
/// search blocks on a short-lived thread, which happens once or twice in most programs.
pub(super) fn detect() {
    let current = metrics::with_recorder(RecorderId::of);
    if current.is_global() {
        return;
    }
    let last_checked = CHECKED.replace(Some(current));
    if last_checked == Some(current) {
        return;
    }

    // Only a new thread certainly has no local recorder.
    let find = || {
        let RecorderId(id) = metrics::with_recorder(RecorderId::of);
        GLOBAL.store(id, Ordering::Relaxed);
    };
    thread_end::catch(|| std::thread::Builder::new().spawn(find).map(|it| it.join()));
}
