//! Opens one HTTP/2 connection: the address as PD knows it, the options, TLS.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tikv_core::driver::TransportError;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

use crate::config::GrpcConfig;
use crate::status;
use crate::tls::Tls;

/// After how long without a result another attempt to connect begins.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// The largest HTTP/2 frame that a server may send. With the default of 16 KiB, a page of a scan takes many system
/// calls. A connection may keep a buffer of this size.
const FRAME_BYTES_MAX: u32 = 1 << 20;

/// Makes connections, all of the same kind.
#[derive(Debug)]
pub(crate) struct Connector {
    config: GrpcConfig,
    tls: Option<Tls>,
}

impl Connector {
    pub(crate) fn new(config: GrpcConfig, tls: Option<Tls>) -> Self {
        Connector { config, tls }
    }

    /// Connects to a store's address or a URL of PD. Ends after
    /// [`connect_timeout`](GrpcConfig::connect_timeout) at the latest.
    ///
    /// While one attempt hangs, others begin beside it: lost packets are repeated so seldom that a server
    /// that has come back would be noticed late.
    pub(crate) async fn connect(&self, address: &Arc<str>) -> Result<Channel, TransportError> {
        let mut attempts = FuturesUnordered::new();
        attempts.push(self.attempt(address));
        loop {
            match tokio::time::timeout(ATTEMPT_INTERVAL, attempts.next()).await {
                Ok(Some(result)) => return result,
                Ok(None) | Err(_) => attempts.push(self.attempt(address)),
            }
        }
    }

    async fn attempt(&self, address: &Arc<str>) -> Result<Channel, TransportError> {
        let timeout = self.config.connect_timeout;
        let endpoint = self
            .endpoint(address)
            .map_err(|message| TransportError::Address {
                address: address.clone(),
                message,
            })?;
        let secured = match &self.tls {
            Some(tls) => tls.secure(endpoint),
            None => Ok(endpoint),
        };
        // It was possible when the client was made, so a file is being replaced.
        let endpoint = secured.map_err(|message| TransportError::Connect {
            address: address.clone(),
            message: message.into(),
        })?;
        match tokio::time::timeout(timeout, endpoint.connect()).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(status::connect_failed(address, &error, self.tls.is_some())),
            Err(_) => Err(TransportError::Connect {
                address: address.clone(),
                message: format!("no connection within {timeout:?}").into(),
            }),
        }
    }

    /// A client for raw messages of any size to a store, with compression.
    pub(crate) fn store_client(&self, channel: Channel) -> Grpc<Channel> {
        self.compressed(unlimited(channel))
    }

    #[cfg(feature = "gzip")]
    fn compressed(&self, client: Grpc<Channel>) -> Grpc<Channel> {
        use tonic::codec::CompressionEncoding;

        use crate::config::Compression;

        // Whether responses are compressed is up to the store. `pool::messages` accepts the same encodings.
        let client = client.accept_compressed(CompressionEncoding::Gzip);
        match self.config.compression {
            Compression::None => client,
            Compression::Gzip => client.send_compressed(CompressionEncoding::Gzip),
        }
    }

    #[cfg(not(feature = "gzip"))]
    fn compressed(&self, client: Grpc<Channel>) -> Grpc<Channel> {
        client
    }

    pub(crate) fn config(&self) -> &GrpcConfig {
        &self.config
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, Arc<str>> {
        let config = &self.config;
        let host = address.split_once("://").map_or(address, |(_, host)| host);
        let scheme = if self.is_secure(address)? {
            "https"
        } else {
            "http"
        };
        Ok(Endpoint::from_shared(format!("{scheme}://{host}"))
            .map_err(|error| format!("not an address: {}", status::chain(&error)))?
            .connect_timeout(config.connect_timeout)
            .http2_keep_alive_interval(config.keepalive_interval)
            .keep_alive_timeout(config.keepalive_timeout)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(config.window_bytes)
            .initial_connection_window_size(config.window_bytes))
    }

    /// TLS is used when the driver has been given an authority to trust, and never otherwise: a
    /// URL that asks for it then is an error, not a plain connection.
    fn is_secure(&self, address: &str) -> Result<bool, Arc<str>> {
        let secure = self.tls.is_some();
        if !secure && address.starts_with("https://") {
            return Err("the address asks for TLS, but `Config::tls` is not set".into());
        }
        Ok(secure)
    }
}

/// A client for raw messages of any size.
pub(crate) fn unlimited(channel: Channel) -> Grpc<Channel> {
    Grpc::new(channel)
        .max_decoding_message_size(usize::MAX)
        .max_encoding_message_size(usize::MAX)
}
