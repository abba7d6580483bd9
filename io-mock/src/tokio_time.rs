//! tokio's clock, for code that destructors reach.

use tokio::runtime::Handle;
use tokio::time::Instant;

/// The time on tokio's clock. In the destructor of a thread-local, tokio may have lost its own, and
/// would panic. The time is then the system's, as anywhere else outside of a runtime.
pub(crate) fn now() -> Instant {
    match Handle::try_current().is_err_and(|it| it.is_thread_local_destroyed()) {
        true => std::time::Instant::now().into(),
        false => Instant::now(),
    }
}
