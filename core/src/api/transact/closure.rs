//! `transact_fn!`: adapts an async closure whose future borrows from the closure.
//!
//! A function with the bound `AsyncFnMut` would accept such closures too. But the compiler cannot
//! prove that its future is `Send` if the closure holds a reference (rust-lang/rust#138207). It can
//! where the call names the closure's own type, and only a macro can put the call there.

use std::sync::Arc;

use futures_util::lock::Mutex;

use crate::api::transaction::Transaction;

/// Adapts an `async` closure that owns or changes variables, for
/// [`transact`](crate::TransactionClient::transact) and functions with the same bounds.
///
/// The argument is an `AsyncFnMut(Transaction)`, and the result is an `FnMut(Transaction)` that
/// returns a future. Each attempt sees the changes of those before it. The future is `Send` if the
/// closure and its future are, so the call can be spawned. The adapter costs one allocation.
/// Its clones share the closure, so their attempts run one at a time: give each concurrent call an
/// adapter of its own.
///
/// ```
/// # use tikv_core::{Result, TransactionClient, transact_fn};
/// # async fn example(client: TransactionClient, key: String) -> Result<()> {
/// let mut attempts = 0;
/// let body = transact_fn!(async |txn| {
///     attempts += 1;
///     txn.put(&key, "1").await
/// });
/// client.transact(body).await?;
/// println!("{attempts} attempts");
///
/// let body = transact_fn!(async move |txn| txn.get(&key).await);
/// let value = client.transact(body).await?;
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! transact_fn {
    ($body:expr $(,)?) => {{
        let shared = $crate::share_closure($body);
        move |txn: $crate::Transaction| {
            let shared = ::std::sync::Arc::clone(&shared);
            async move {
                let mut body = shared.lock().await;
                (*body)(txn).await
            }
        }
    }};
}

/// Lets the futures of a closure's calls own it together. Only for [`transact_fn`].
///
/// The attempts of one call do not overlap, so only calls that share an adapter wait for the mutex.
/// The bound lets the compiler infer the type of the closure's argument.
#[doc(hidden)]
pub fn share_closure<R, F: AsyncFnMut(Transaction) -> R>(body: F) -> Arc<Mutex<F>> {
    Arc::new(Mutex::new(body))
}
