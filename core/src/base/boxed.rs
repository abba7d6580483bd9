//! Boxes futures so that each is compiled once.

use futures_util::future::BoxFuture;

/// As `Box::pin`, with the type of the future erased.
///
/// The compiler copies the body of an `async fn`, with everything that it awaits, into every crate
/// and code generation unit that polls or drops it. Behind this function there is one copy, in this
/// crate.
#[inline(never)]
pub(crate) fn boxed<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    Box::pin(future)
}

/// As [`boxed`], for a large future on a hot path. It is created inside its box, and not copied.
#[inline(never)]
pub(crate) fn boxed_with<'a, F: Future + Send + 'a>(
    create: impl FnOnce() -> F,
) -> BoxFuture<'a, F::Output> {
    Box::<F>::into_pin(Box::write(Box::new_uninit(), create()))
}
