//! The panic hook of the simulator: it keeps searches quiet, records the locations of panics, and
//! notices those that tokio catches.

use std::cell::Cell;
use std::panic::{self, PanicHookInfo};
use std::sync::Once;
#[cfg(feature = "tokio")]
use std::sync::{Arc, Mutex, PoisonError};

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    static IS_IGNORED: Cell<bool> = const { Cell::new(false) };
    /// The last panic of this thread. Its payload does not have the location.
    static LAST: Cell<Option<LocatedPanic>> = const { Cell::new(None) };
}

#[derive(Clone)]
struct LocatedPanic {
    message: String,
    location: Option<String>,
}

impl LocatedPanic {
    fn of(info: &PanicHookInfo<'_>) -> Self {
        LocatedPanic {
            message: message(info.payload()),
            location: info.location().map(ToString::to_string),
        }
    }
}

/// The location of the panic that has just been caught with this message, if the hook has seen it.
pub(crate) fn location_of(message: &str) -> Option<String> {
    LAST.take().filter(|last| last.message == message)?.location
}

/// Adds the hook before the one that the process has.
pub(crate) fn install_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
            if IS_IGNORED.get() {
                return;
            }
            // The variable is gone if the thread is ending.
            let _ = LAST.try_with(|last| last.set(Some(LocatedPanic::of(info))));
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

/// Whether a destructor runs because of a panic.
pub(crate) fn is_unwinding() -> bool {
    std::thread::panicking()
}

/// Drops a future of a crashed process. A real crash runs no destructors, so their panics do not
/// count, such as that of an open transaction of `tikv-client-compat`.
pub(crate) fn drop_ignoring_panics(future: impl Sized) {
    install_hook();
    let before = IS_IGNORED.replace(true);
    let _ = panic::catch_unwind(panic::AssertUnwindSafe(|| drop(future)));
    IS_IGNORED.set(before);
}

#[cfg(feature = "tokio")]
thread_local! {
    /// The record of the runtime that this thread belongs to.
    static TASK_PANICS: Cell<Option<TaskPanics>> = const { Cell::new(None) };
}

/// The panics in the tasks of a runtime. tokio hands panics to the task's
/// handle, so a failed assertion in a detached task would go unnoticed.
#[cfg(feature = "tokio")]
#[derive(Clone, Default)]
pub(super) struct TaskPanics(Arc<Mutex<Vec<(tokio::task::Id, LocatedPanic)>>>);

#[cfg(feature = "tokio")]
impl TaskPanics {
    /// Records the panics of the tasks on this thread.
    pub(super) fn watch_thread(&self) {
        install_hook();
        TASK_PANICS.set(Some(self.clone()));
    }

    fn record(info: &PanicHookInfo<'_>) {
        // The variable is gone if the thread is ending.
        if let Some(task) = tokio::task::try_id()
            && let Ok(Some(panics)) = TASK_PANICS.try_with(Cell::take)
        {
            TASK_PANICS.set(Some(panics.clone()));
            let mut panics = panics.0.lock().unwrap_or_else(PoisonError::into_inner);
            panics.push((task, LocatedPanic::of(info)));
        }
    }

    /// Takes the message of the first panic, except those of tasks whose process `has_crashed`. It
    /// becomes the last panic of this thread, so that the caller can continue it.
    pub(super) fn take_first(
        &self,
        has_crashed: impl Fn(tokio::task::Id) -> bool,
    ) -> Option<String> {
        let panics = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        let (_, first) = panics.into_iter().find(|(task, _)| !has_crashed(*task))?;
        LAST.set(Some(first.clone()));
        Some(first.message)
    }
}

/// The text of a panic.
pub(crate) fn message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("of unknown content").to_owned()
}
