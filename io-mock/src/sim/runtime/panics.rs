//! The panic hook of the simulator: it keeps searches quiet, and notices panics that tokio catches.

use std::cell::Cell;
use std::panic::{self, PanicHookInfo};
use std::sync::Once;
#[cfg(feature = "tokio")]
use std::sync::{Arc, OnceLock};

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Adds the hook before the one that the process has.
fn install_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
            #[cfg(feature = "tokio")]
            TaskPanics::record(info);
            if !IS_QUIET.get() {
                print(info);
            }
        }));
    });
}

/// Runs `act` without printing the panics of this thread: the run that fails reports its own.
pub(crate) fn quietly<T>(act: impl FnOnce() -> T) -> T {
    install_hook();
    let before = IS_QUIET.replace(true);
    let result = act();
    IS_QUIET.set(before);
    result
}

#[cfg(feature = "tokio")]
thread_local! {
    /// The record of the runtime that this thread belongs to.
    static TASK_PANICS: Cell<Option<TaskPanics>> = const { Cell::new(None) };
}

/// The message of the first panic in the tasks of a runtime. tokio hands panics to the task's
/// handle, so a failed assertion in a detached task would go unnoticed.
#[cfg(feature = "tokio")]
#[derive(Clone, Default)]
pub(super) struct TaskPanics(Arc<OnceLock<String>>);

#[cfg(feature = "tokio")]
impl TaskPanics {
    /// Records the panics of the tasks on this thread.
    pub(super) fn watch_thread(&self) {
        install_hook();
        TASK_PANICS.set(Some(self.clone()));
    }

    fn record(info: &PanicHookInfo<'_>) {
        // The variable is gone if the thread is ending.
        if tokio::task::try_id().is_some()
            && let Ok(Some(first)) = TASK_PANICS.try_with(Cell::take)
        {
            first.0.get_or_init(|| message(info.payload()));
        }
    }

    /// Continues the first panic, if there was one, in the caller.
    pub(super) fn resume(&self) {
        if let Some(message) = self.0.get() {
            panic::resume_unwind(Box::new(message.clone()));
        }
    }
}

/// The text of a panic.
pub(crate) fn message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("of unknown content").to_owned()
}
