//! Calls compile deep inside an instrumented service. Seven such functions compile around
//! `tokio::time::sleep`. This is a crate of its own, since the compiler caches the results of other
//! calls, which would hide their depth.
//!
//! ```no_run,standalone_crate
//! use tikv::{Result, TransactionClient, Update};
//!
//! macro_rules! service {
//!     ($client:ident, $first:ident $($inner:ident)*: $call:expr) => {{
//!         #[tracing::instrument(skip_all, err)]
//!         async fn $first($client: &TransactionClient) -> Result<()> {
//!             service!($client, $($inner)*: $call).await.map(drop)
//!         }
//!         $first(&$client)
//!     }};
//!     ($client:ident, : $call:expr) => { $call };
//! }
//!
//! fn serve(a: TransactionClient, b: TransactionClient, c: TransactionClient) {
//!     tokio::spawn(async move {
//!         service!(a, f1 f2 f3 f4 f5: a.transact(async |txn| txn.get("k").await)).await
//!     });
//!     tokio::spawn(async move {
//!         service!(b, f1 f2 f3 f4 f5: b.update("k", |_| Update::Keep)).await
//!     });
//!     tokio::spawn(async move { service!(c, f1 f2 f3 f4: c.snapshot().await?.get("k")).await });
//! }
//! # fn main() {}
//! ```
