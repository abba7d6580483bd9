//! Runs work on files and pipes beside the requests of a command.

use tokio::sync::oneshot;

use crate::failure::Failure;

/// Starts `job` at once, on a thread of its own. A pipe may block for ever, and tokio would wait
/// for one of its blocking threads when the process ends.
pub(crate) fn run<T, F>(job: F) -> impl Future<Output = Result<T, Failure>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T, Failure> + Send + 'static,
{
    let (sender, result) = oneshot::channel();
    let job = move || drop(sender.send(job()));
    // Virtual time does not wait for a thread.
    let started = if cfg!(test) {
        job();
        Ok(())
    } else {
        std::thread::Builder::new().spawn(job).map(drop)
    };
    async move {
        started.map_err(|error| format!("can't start a thread: {error}"))?;
        result.await?
    }
}
