//! Random choices that an input of the fuzzer dictates, by stream and by position in the stream.
//!
//! Streams are created from a seed and a name all over the simulator. So the choices belong to the
//! thread, as a planted bug does, for the time of one run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A choice is a number below this.
pub(crate) const CHOICE_BOUND: u8 = 128;

/// The choices of one stream, by the number of draws before each.
pub(crate) type StreamChoices = Arc<BTreeMap<u64, u8>>;

thread_local! {
    static CURRENT: RefCell<BTreeMap<String, StreamChoices>> =
        const { RefCell::new(BTreeMap::new()) };
}

/// The choices of a stream in the run of this thread, if it has any.
pub(super) fn of_stream(name: &str) -> Option<StreamChoices> {
    // The variable is gone if the thread is ending.
    let choices = CURRENT.try_with(|all| all.borrow().get(name).cloned());
    choices.ok()?
}

/// Calls `run`. The streams that it creates on this thread have these choices.
#[cfg(any(test, feature = "workloads"))]
pub(crate) fn with<T>(choices: BTreeMap<String, StreamChoices>, run: impl FnOnce() -> T) -> T {
    /// Also after a panic, later runs of the thread must depend on their seeds only.
    struct Restore(BTreeMap<String, StreamChoices>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(std::mem::take(&mut self.0));
        }
    }

    let _restore = Restore(CURRENT.replace(choices));
    run()
}
