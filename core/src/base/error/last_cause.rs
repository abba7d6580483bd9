//! The latest failure of work that several callers wait for.

use std::sync::Arc;

use super::Error;
use crate::base::Mutex;

/// The cause of the latest retry of shared work. A waiter whose deadline passes reports it.
/// Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastCause(Arc<Mutex<Option<Error>>>);

impl LastCause {
    pub(crate) fn set(&self, cause: Error) {
        *self.0.lock() = Some(cause);
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// `None` if the work has not failed yet.
    pub(crate) fn get(&self) -> Option<Error> {
        self.0.lock().clone()
    }
}
