//! [`TokioDriver`] and the interface that it implements, for clients that share a driver and for
//! authors of other drivers.
//!
//! ```no_run
//! use tikv::driver::ProtocolConfig;
//! use tikv::RawClient;
//!
//! # async fn example() -> tikv::Result<()> {
//! let client = tikv::connect("127.0.0.1:2379").await?;
//! // On the same connections. Raw data beside transactions needs a keyspace.
//! let mut config = ProtocolConfig::default();
//! config.keyspace = Some("cache".into());
//! let raw = RawClient::connect_on(client.driver(), "127.0.0.1:2379", config);
//! # let _ = raw.await?;
//! # Ok(())
//! # }
//! ```

// Tests: `cargo test --workspace --lib --test over_grpc -- driver:: life_cycle:: endings::`

mod call_reply;
mod grpc_call;
mod inner;
mod spill_file;
mod ticket;

use std::sync::Arc;

use tikv_core::Result;
use tokio::runtime::Handle;

pub use tikv_core::ProtocolConfig;
pub use tikv_core::driver::*;

// Named only for their aliases; see `lib.rs`.
#[doc(alias = "Client")]
pub use tikv_core::driver::Driver;
#[doc(alias = "Category")]
pub use tikv_core::driver::TraceCategories;

use self::inner::{DriverInner, random_seed};
use self::ticket::Started;
use crate::config::Config;
use crate::runtime::thread_end::{self, Library};
use crate::telemetry::log;
use crate::telemetry::stats::IoStats;

/// Runs the protocol on tokio: sockets, timers, tasks.
///
/// Clones share their connections. When the last clone is dropped, the driver is
/// [closed](Self::close) or its runtime ends, everything it has spawned stops, and calls fail with
/// [`Error::Closed`](tikv_core::Error::Closed).
///
/// Any executor may poll the futures of its clients. The sockets belong to the tokio runtime in
/// which the driver was created.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example() -> tikv::Result<()> {
/// use std::sync::Arc;
/// use tikv::driver::{ProtocolConfig, TokioDriver};
/// use tikv::{Config, RawClient};
///
/// let driver = TokioDriver::new(&Config::default())?;
/// let shared = Arc::new(driver.clone());
/// let client = RawClient::connect_on(shared, "127.0.0.1:2379", ProtocolConfig::default()).await?;
/// client.put("user/7", "Ada").await?;
/// println!("connected to {} stores", driver.stats().stores);
///
/// // Close the clients first, so that their background work can finish.
/// client.close(Duration::from_secs(5)).await;
/// driver.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[repr(align(64))] // Part of the released API.
pub struct TokioDriver {
    handle: Arc<DriverHandle>,
}

/// Held only by clones of the driver, so that dropping the last one closes it.
#[derive(Debug)]
struct DriverHandle {
    inner: Arc<DriverInner>,
}

impl TokioDriver {
    /// Creates a driver on the current tokio runtime, without connecting. It uses the connection
    /// options: [`Config::grpc`], [`Config::tls`], [`Config::connector`] and the timeout of
    /// [`Config::pd`]. With the feature `metrics`, it also uses `Config::metrics`. The runtime must
    /// have I/O and time enabled.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](tikv_core::Error::InvalidArgument) if the configuration is not
    /// valid.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn new(config: &Config) -> Result<Self> {
        Self::on(Handle::current(), config)
    }

    /// Creates a driver on the given runtime.
    ///
    /// ```
    /// use tikv::Config;
    /// use tikv::driver::TokioDriver;
    ///
    /// let runtime = tokio::runtime::Runtime::new()?;
    /// let driver = TokioDriver::on(runtime.handle().clone(), &Config::default())?;
    /// // Connections are opened on first use.
    /// assert_eq!(driver.stats().stores, 0);
    /// runtime.block_on(driver.close());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn on(runtime: Handle, config: &Config) -> Result<Self> {
        let inner = DriverInner::start(runtime, config)?;
        Ok(TokioDriver {
            handle: Arc::new(DriverHandle { inner }),
        })
    }

    /// Stops all background tasks and closes every connection. Pending requests, open response
    /// streams and all later requests fail with [`TransportError::Closed`]. To let commits finish,
    /// close the clients first.
    ///
    /// # Dropping the future
    ///
    /// Once it was polled the driver is closed, but its tasks may not have ended yet.
    pub async fn close(&self) {
        let inner = &self.handle.inner;
        inner.close();
        inner.background.wait().await;
        inner.io.wait().await;
    }

    /// Returns the current queue sizes and task counts, and the totals since the driver started.
    pub fn stats(&self) -> IoStats {
        self.handle.inner.stats()
    }
}

impl Driver for TokioDriver {
    fn start(&self, action: Action<'_>, reply: Responder) -> Ticket {
        let inner = &self.handle.inner;
        match action {
            Action::Send(rpc) => inner.send(rpc, reply),
            Action::Open(rpc) => inner.open(rpc, reply),
            Action::Duplex { rpc, more } => inner.duplex(rpc, more, reply),
            Action::CreateSpillFile(folder) => inner.create_spill_file(folder, reply),
            Action::Http(call) => inner.http(call, reply),
            Action::Timestamp(request) => inner.timestamp(request, &request.url, reply),
            Action::ForwardedTimestamp { request, via } => inner.timestamp(request, via, reply),
            Action::Sleep { until, why: _ } => {
                let number = inner.timers.start(until, reply);
                Started::Sleep { number, until }.into()
            }
            // An action of a later version of the core. The dropped responder fails the call.
            _ => Ticket::default(),
        }
    }

    fn cancel(&self, ticket: Ticket) {
        thread_end::in_destructor(|| self.handle.inner.cancel(ticket.into()));
    }

    fn withdraw(&self, ticket: Ticket) -> bool {
        thread_end::in_destructor(|| self.handle.inner.withdraw(ticket.into()))
    }

    fn spawn(&self, task: Task) {
        self.handle.inner.background.spawn_unguarded(task);
    }

    fn now(&self) -> Instant {
        self.handle.inner.clock.now()
    }

    fn seed(&self) -> u64 {
        random_seed()
    }

    fn spaces_timestamps(&self) -> bool {
        true
    }

    fn reconnect(&self, store: &Endpoint) {
        self.handle.inner.reconnect(store);
    }

    fn report(&self, event: &Event) {
        let is_repeated = self.handle.inner.warnings.record(event, || self.now());
        Library::Events.call(|| log::write(event, is_repeated));
        #[cfg(feature = "metrics")]
        self.handle.inner.metrics.on_event(event);
    }

    #[cfg(feature = "tracing")]
    fn span(&self, call: &'static str) -> Option<Arc<dyn tikv_core::driver::Span>> {
        Some(Arc::new(log::CallSpan::begin(call)?))
    }

    #[cfg(feature = "tracing")]
    fn traces(&self) -> tikv_core::driver::TraceCategories {
        crate::telemetry::trace::wanted()
    }

    #[cfg(feature = "metrics")]
    fn measures(&self) -> bool {
        true
    }

    #[cfg(feature = "metrics")]
    fn measure(&self, measure: &Measure<'_>) {
        self.handle.inner.metrics.record(measure);
    }
}

impl Drop for DriverHandle {
    fn drop(&mut self) {
        thread_end::in_destructor(|| self.inner.close());
    }
}
