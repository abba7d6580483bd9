//! Connects clients on the tokio driver.

use std::sync::Arc;

use tikv_core::{Endpoints, RawClient, Result, TransactionClient};
use tokio::runtime::Handle;

use crate::config::Config;
use crate::driver::TokioDriver;

/// Connects a transactional client with the default options. (client-go: `txnkv.NewClient`)
///
/// It retries for [`Config::connect_timeout`], also if a host name does not resolve yet. Connect
/// once and clone the client: clones share connections and caches. When the runtime on which it was
/// connected ends, its calls fail with [`Error::Closed`](crate::Error::Closed).
///
/// Connecting takes two round trips to PD, and one more with a keyspace. The first read then takes
/// up to three: the timestamp, the region and the value. Each new connection adds its handshakes; a
/// store gets none until it is used.
///
/// ```no_run
/// # async fn example() -> tikv::Result<()> {
/// let client = tikv::connect("127.0.0.1:2379").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// No endpoint is valid, or no member of PD responded in time.
/// [`Error::Unsupported`](crate::Error::Unsupported): a store is older than TiKV 8.5.
///
/// # Panics
///
/// Outside of a tokio runtime.
///
/// # Dropping the future
///
/// No client is left behind.
#[doc(alias = "NewClient")]
pub async fn connect(pd: impl Into<Endpoints>) -> Result<TransactionClient> {
    Config::default().connect(pd).await
}

/// Connects a raw client with the default options. (client-go: `rawkv.NewClient`)
///
/// ```no_run
/// # async fn example() -> tikv::Result<()> {
/// let client = tikv::connect_raw("127.0.0.1:2379").await?;
/// client.put("user/7", "Ada").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// As [`connect`].
///
/// # Panics
///
/// Outside of a tokio runtime.
///
/// # Dropping the future
///
/// No client is left behind.
#[doc(alias = "NewClient")]
pub async fn connect_raw(pd: impl Into<Endpoints>) -> Result<RawClient> {
    Config::default().connect_raw(pd).await
}

impl Config {
    /// Connects a transactional client with these options. (client-go: `NewKVStore`)
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use tikv::{Config, Tls};
    ///
    /// # async fn example(ca: Vec<u8>) -> tikv::Result<()> {
    /// let mut config = Config::default().with_tls(Tls::ca_pem(ca));
    /// config.pd.timeout = Duration::from_secs(1);
    /// let client = config.connect("pd0:2379,pd1:2379").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// An option or an endpoint is not valid, no member of PD responded in time, or a store is
    /// older than TiKV 8.5.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    ///
    /// # Dropping the future
    ///
    /// No client is left behind.
    pub async fn connect(self, pd: impl Into<Endpoints>) -> Result<TransactionClient> {
        self.connect_on(Handle::current(), pd.into()).await
    }

    /// Connects a raw client with these options.
    ///
    /// ```no_run
    /// # async fn example() -> tikv::Result<()> {
    /// let mut config = tikv::Config::default();
    /// config.keyspace = Some(tikv::Keyspace::Name("shop".into()));
    /// let client = config.connect_raw("pd0:2379,pd1:2379").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    ///
    /// # Dropping the future
    ///
    /// No client is left behind.
    pub async fn connect_raw(self, pd: impl Into<Endpoints>) -> Result<RawClient> {
        self.connect_raw_on(Handle::current(), pd.into()).await
    }

    pub(crate) async fn connect_on(
        self,
        runtime: Handle,
        pd: Endpoints,
    ) -> Result<TransactionClient> {
        let driver = TokioDriver::on(runtime, &self)?;
        let pd = self.endpoints(pd);
        TransactionClient::connect_on(Arc::new(driver), pd, self.protocol()).await
    }

    pub(crate) async fn connect_raw_on(self, runtime: Handle, pd: Endpoints) -> Result<RawClient> {
        let driver = TokioDriver::on(runtime, &self)?;
        let pd = self.endpoints(pd);
        RawClient::connect_on(Arc::new(driver), pd, self.protocol()).await
    }

    fn endpoints(&self, pd: Endpoints) -> Endpoints {
        pd.with_tls(self.tls.is_some())
    }
}
