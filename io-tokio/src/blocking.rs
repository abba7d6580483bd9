//! Blocking calls, for programs without an async runtime.
//!
//! ```no_run
//! use tikv::blocking::{Wait, connect, rows};
//!
//! # fn main() -> tikv::Result<()> {
//! let client = connect("127.0.0.1:2379")?;
//! let txn = client.begin().wait()?;
//! txn.put("stock/7", "41").wait()?;
//! txn.commit().wait()?;
//! for row in rows(client.snapshot().wait()?.scan("stock/".."stock0")) {
//!     println!("{}", row?.key());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The types are the same as for async programs, and so are their calls; use [`Wait`] instead of
//! `.await`. Sockets and background work have threads of their own, which all blocking clients
//! share: one for each core, or as many as the variable `TOKIO_WORKER_THREADS` says.
//!
//! In a tokio runtime, where a thread must not wait, every function here returns an error. There,
//! await the call. That includes the threads of `spawn_blocking`, which can use tokio's
//! `Handle::block_on`.

use std::future::IntoFuture;
use std::num::NonZeroUsize;
use std::sync::OnceLock;
use std::{env, thread};

use tikv_core::{
    ChangeBatch, ChangeFeed, Endpoints, Error, KvPair, RawClient, Result, Scan, TransactionClient,
};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::config::Config;

/// Connects a transactional client with the default options.
///
/// ```no_run
/// use tikv::blocking::{Wait, connect};
///
/// let client = connect("127.0.0.1:2379")?;
/// let stock = client.snapshot().wait()?.get("stock/7").wait()?;
/// # Ok::<(), tikv::Error>(())
/// ```
///
/// # Errors
///
/// As [`tikv::connect`](crate::connect); or this is inside of a tokio runtime.
pub fn connect(pd: impl Into<Endpoints>) -> Result<TransactionClient> {
    Config::default().connect_blocking(pd)
}

/// Connects a raw client with the default options.
///
/// ```no_run
/// use tikv::blocking::{Wait, connect_raw};
///
/// let client = connect_raw("127.0.0.1:2379")?;
/// client.put("user/7", "Ada").wait()?;
/// # Ok::<(), tikv::Error>(())
/// ```
///
/// # Errors
///
/// As [`connect`].
pub fn connect_raw(pd: impl Into<Endpoints>) -> Result<RawClient> {
    Config::default().connect_raw_blocking(pd)
}

impl Config {
    /// As [`connect`](Self::connect), for programs without a runtime. See
    /// [`blocking`](crate::blocking).
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// let mut config = tikv::Config::default();
    /// config.connect_timeout = Duration::from_secs(30);
    /// let client = config.connect_blocking("127.0.0.1:2379")?;
    /// # Ok::<(), tikv::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect); or this is inside of a tokio runtime.
    pub fn connect_blocking(self, pd: impl Into<Endpoints>) -> Result<TransactionClient> {
        check_outside_runtime()?;
        pollster::block_on(self.connect_on(runtime()?.handle().clone(), pd.into()))
    }

    /// As [`connect_raw`](Self::connect_raw), for programs without a runtime.
    ///
    /// ```no_run
    /// let mut config = tikv::Config::default();
    /// config.grpc.connections = 1;
    /// let client = config.connect_raw_blocking("127.0.0.1:2379")?;
    /// # Ok::<(), tikv::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`connect_blocking`](Self::connect_blocking).
    pub fn connect_raw_blocking(self, pd: impl Into<Endpoints>) -> Result<RawClient> {
        check_outside_runtime()?;
        pollster::block_on(self.connect_raw_on(runtime()?.handle().clone(), pd.into()))
    }
}

/// A call that can block the current thread until it ends.
pub trait Wait {
    /// The result of the call.
    type Output;

    /// Waits for the call to end.
    ///
    /// # Errors
    ///
    /// Those of the call; or this is inside of a tokio runtime, and the call has not begun.
    fn wait(self) -> Self::Output;
}

impl<F, T, E> Wait for F
where
    F: IntoFuture<Output = std::result::Result<T, E>>,
    E: From<Error>,
{
    type Output = std::result::Result<T, E>;

    fn wait(self) -> Self::Output {
        block_on(self)?
    }
}

/// Waits for a call that can't fail, such as [`TransactionClient::close`].
///
/// ```no_run
/// # use std::time::Duration;
/// use tikv::blocking::{block_on, connect};
///
/// let client = connect("127.0.0.1:2379")?;
/// let closed = block_on(client.close(Duration::from_secs(5)))?;
/// println!("{} commits and rollbacks did not finish", closed.left);
/// # Ok::<(), tikv::Error>(())
/// ```
///
/// # Errors
///
/// This is inside of a tokio runtime.
pub fn block_on<F: IntoFuture>(call: F) -> Result<F::Output> {
    check_outside_runtime()?;
    Ok(pollster::block_on(call))
}

/// The rows of a scan. They are fetched page by page; after an error there are no more.
pub fn rows(scan: Scan) -> impl Iterator<Item = Result<KvPair>> {
    let mut scan = Some(scan);
    std::iter::from_fn(move || {
        let row = scan.as_mut()?.try_next().wait();
        if !matches!(row, Ok(Some(_))) {
            scan = None;
        }
        row.transpose()
    })
}

/// The batches of a change feed. The iterator continues after a [temporary](Error::is_temporary)
/// error.
///
/// ```no_run
/// use tikv::KeyRange;
/// use tikv::blocking::{Wait, batches, connect};
///
/// let client = connect("127.0.0.1:2379")?;
/// for batch in batches(client.watch(KeyRange::prefix("stock/")).wait()?) {
///     match batch {
///         Err(error) if error.is_temporary() => eprintln!("the feed goes on: {error}"),
///         batch => println!("{} changes", batch?.changes.len()),
///     }
/// }
/// # Ok::<(), tikv::Error>(())
/// ```
pub fn batches(feed: ChangeFeed) -> impl Iterator<Item = Result<ChangeBatch>> {
    let mut feed = Some(feed);
    std::iter::from_fn(move || {
        let batch = feed.as_mut()?.try_next().wait();
        if batch.as_ref().is_err_and(|error| !error.is_temporary()) {
            feed = None;
        }
        batch.transpose()
    })
}

/// The runtime of sockets, timers and background work. It lives as long as the process.
///
/// Callers never enter the runtime, since entering may fail in the destructor of a thread-local.
fn runtime() -> Result<&'static Runtime> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let mut builder = Builder::new_multi_thread();
    builder
        .thread_name("tikv")
        .worker_threads(worker_count())
        .enable_all();
    // A failure is not kept: file descriptors may be free again at the next call.
    let started = builder.build().map_err(|error| {
        Error::invalid_argument(format!(
            "`tikv::blocking` can't start its tokio runtime: {error}; check the limit on open files"
        ))
    })?;
    Ok(RUNTIME.get_or_init(|| started))
}

/// The number of worker threads. tokio's default panics if `TOKIO_WORKER_THREADS` is not a positive
/// number.
fn worker_count() -> usize {
    let chosen = env::var("TOKIO_WORKER_THREADS").unwrap_or_default();
    let count = chosen
        .trim()
        .parse()
        .or_else(|_| thread::available_parallelism());
    count.map_or(2, NonZeroUsize::get)
}

fn check_outside_runtime() -> Result<()> {
    match Handle::try_current() {
        Err(_) => Ok(()),
        Ok(_) => Err(Error::invalid_argument(
            "`tikv::blocking` would block a thread of the tokio runtime that it is called in; await the call \
             instead",
        )),
    }
}
