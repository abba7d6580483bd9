//! The options of the requests that a transaction sends.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use super::Transaction;
use crate::call::{CallOptions, Interceptor};

/// # Request options
///
/// They apply to later calls, including the commit.
impl Transaction {
    /// Sets the timeout of each later call.
    pub fn set_timeout(&self, timeout: Duration) {
        self.set_options(|call_options| call_options.timeout = Some(timeout));
    }

    call_options!(transaction set_options);

    /// Adds an interceptor, as [`add_interceptor`](Self::add_interceptor) does.
    #[deprecated(note = "it keeps the earlier interceptors; use `add_interceptor`")]
    pub fn set_interceptor(&self, interceptor: impl Interceptor) {
        self.add_interceptor(interceptor);
    }

    /// Returns the [multiplier](Self::set_backoff_weight) of the backoff budget
    /// (client-go: `GetVars`).
    pub fn backoff_weight(&self) -> NonZeroU32 {
        self.options().config.backoff_weight
    }

    fn set_options(&self, change: impl FnOnce(&mut CallOptions)) {
        change(Arc::make_mut(&mut self.inner.call_options.lock()));
    }
}
