//! One call of a transaction. It is counted once, and its steps share one deadline.

use std::sync::Arc;

use super::Transaction;
use crate::call::{Call, CallOptions};
use crate::driver::Io;

/// A running call of a transaction. Its methods are the steps that calls share.
pub(super) struct TxnCall<'a> {
    pub(super) txn: &'a Transaction,
    pub(super) io: &'a Io<'a>,
    pub(super) options: Arc<CallOptions>,
    /// Whether another attempt of `transact` could avoid a conflict of this call.
    pub(super) is_retryable: bool,
}

impl TxnCall<'_> {
    /// Begins a step with a backoff budget of its own.
    pub(super) fn step(&self, budget_ms: u32) -> Call<'_> {
        Call::new(self.io, &self.options, budget_ms)
    }
}

/// As `counted!`, for a call of a transaction. It records the result of the whole call for
/// `transact`. It does not record the error of a step if the call has handled that error.
macro_rules! txn_call {
    ($txn:expr, $label:expr, |$call:ident| $body:expr) => {
        $crate::call::counted!($txn.inner.driver, $label, |io| {
            let txn = &$txn;
            let options = $txn.options();
            let _pending = options.apply_to(io);
            let $call = &mut $crate::api::transaction::call::TxnCall {
                txn,
                io,
                options,
                is_retryable: true,
            };
            let result = async { $body }.await;
            txn.errors().note(&result, $call.is_retryable);
            result.map_err(|error| $call.options.explain_end(error))
        })
    };
}
pub(super) use txn_call;
