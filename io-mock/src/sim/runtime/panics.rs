//! The panic hook of the simulator: it keeps searches quiet, and notices panics that tokio catches.

use std::cell::Cell;
use std::panic::{self, PanicHookInfo};
use std::sync::Once;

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

/// Does something without printing the panics of this thread: the run that fails reports its own.
pub(crate) fn quietly<T>(act: impl FnOnce() -> T) -> T {
    install_hook();
    let before = IS_QUIET.replace(true);
    let result = act();
    IS_QUIET.set(before);
    result
}

#[cfg(feature = "tokio")]
thread_local! {
    /// The message of the first panic in a tokio task of this thread.
    static TASK_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// The panics of this thread's tokio tasks. tokio hands them to the task's handle, so a failed
/// assertion in a detached task would go unnoticed.
#[cfg(feature = "tokio")]
pub(super) struct TaskPanics(());

#[cfg(feature = "tokio")]
impl TaskPanics {
    /// Ignores the panics up to now.
    pub(super) fn watch() -> Self {
        install_hook();
        TASK_PANIC.set(None);
        TaskPanics(())
    }

    fn record(info: &PanicHookInfo<'_>) {
        if tokio::task::try_id().is_some() {
            // The variable is gone if the thread is ending.
            let _ = TASK_PANIC.try_with(|first| {
                first.set(first.take().or_else(|| Some(message(info.payload()))));
            });
        }
    }

    /// Continues the first panic, if there was one, in the caller.
    pub(super) fn resume(&self) {
        if let Some(message) = TASK_PANIC.take() {
            panic::resume_unwind(Box::new(message));
        }
    }
}

/// The text of a panic.
pub(crate) fn message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("of unknown content").to_owned()
}
