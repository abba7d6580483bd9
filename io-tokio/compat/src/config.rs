//! The options of a client, and their translation to those of the native one.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Config {
    /// The PEM file of the certificate authorities. TLS is used if all three paths are set.
    pub ca_path: Option<PathBuf>,
    /// The PEM file of the client's certificate.
    pub cert_path: Option<PathBuf>,
    /// The PEM file of the client's private key.
    pub key_path: Option<PathBuf>,
    /// The timeout of one request, from 10 ms to a day. Default 2 s. A request is retried for as
    /// long as all attempts and delays of its [`Backoff`](crate::Backoff) could take together.
    pub timeout: Duration,
    /// Ignored: responses may have any size.
    pub grpc_max_decoding_message_size: usize,
    /// Ignored: requests may have any size.
    pub grpc_max_encoding_message_size: usize,
    /// The name of the keyspace, for clusters with API version 2. Default none.
    pub keyspace: Option<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ca_path: None,
            cert_path: None,
            key_path: None,
            timeout: DEFAULT_TIMEOUT,
            grpc_max_decoding_message_size: 4 << 20,
            grpc_max_encoding_message_size: 4 << 20,
            keyspace: None,
        }
    }
}

/// Writes builder methods that assign fields.
macro_rules! setters {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $Arg:ty),*): $($($field:ident).+ = $value:expr),+;)*) => {$(
        $(#[$doc])*
        #[must_use]
        pub fn $name(mut self, $($arg: $Arg),*) -> Self {
            $(self.$($field).+ = $value;)+
            self
        }
    )*};
}
pub(crate) use setters;

/// Sets the options that a native configuration and a simulated one have in common.
macro_rules! apply {
    ($config:expr, $native:ident, $endpoints:ident) => {
        let timeout = $config.request_timeout();
        // A request to each endpoint, one for the keyspace, and one for the stores.
        $native.connect_timeout = timeout.saturating_mul($endpoints.len() as u32 + 2);
        $native.pd.timeout = timeout;
        $native.requests.timeout = timeout;
        $native.requests.range_timeout = timeout;
        $native.requests.write_execution_limit = timeout - timeout / 10;
        // TiKV's own limit applies, which may have been raised.
        $native.requests.max_key_bytes = tikv::buffer::KEY_SIZE_MAX;
        // A program may hold a lock for as long as it runs, so that no other does its work.
        $native.txn.max_lock_ttl = Duration::MAX;
        $native.txn.max_age = Duration::MAX;
    };
}

impl Config {
    setters! {
        /// Uses TLS, with these PEM files.
        with_security(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>):
            ca_path = Some(ca.into()), cert_path = Some(cert.into()), key_path = Some(key.into());
        /// Sets the timeout of one request.
        with_timeout(timeout: Duration): timeout = timeout;
        /// Sets a size that is ignored.
        with_grpc_max_decoding_message_size(size: usize): grpc_max_decoding_message_size = size;
        /// Sets a size that is ignored.
        with_grpc_max_encoding_message_size(size: usize): grpc_max_encoding_message_size = size;
        /// Uses the keyspace `DEFAULT`, which every cluster with API version 2 has.
        with_default_keyspace(): keyspace = Some("DEFAULT".into());
        /// Uses a keyspace, which must exist.
        with_keyspace(name: &str): keyspace = Some(name.into());
    }

    /// The cluster of the simulation that this thread runs, if there is one, and the options for
    /// it.
    #[cfg(feature = "sim")]
    pub(crate) fn simulated(&self) -> Option<(tikv_mock::Cluster, tikv_mock::ProtocolConfig)> {
        let cluster = tikv_mock::Sim::current()?.cluster().clone();
        let (mut drawn, endpoints) = (cluster.client_config(), cluster.pd_endpoints());
        apply!(self, drawn, endpoints);
        // By id if it exists: PD finds no name after a fault has merged regions across its bounds.
        drawn.keyspace = self.keyspace.as_deref().map(|name| {
            let id = cluster.with(|it, _| {
                let found = it.pd().keyspaces().find(|(_, meta)| meta.name == name);
                found.map(|(id, _)| id)
            });
            id.map_or(name.into(), tikv::Keyspace::Id)
        });
        Some((cluster, drawn))
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout
            .clamp(Duration::from_millis(10), Duration::from_secs(24 * 3600))
    }

    /// The native options, and the endpoints without their scheme: only the paths decide on TLS.
    pub(crate) fn native(&self, endpoints: Vec<impl Into<String>>) -> (tikv::Config, Vec<String>) {
        let endpoints: Vec<_> = endpoints.into_iter().map(without_scheme).collect();
        let mut native = tikv::Config::default();
        if let (Some(ca), Some(cert), Some(key)) = (&self.ca_path, &self.cert_path, &self.key_path)
        {
            native.tls = Some(tikv::Tls::ca_file(ca).identity_files(cert, key));
        }
        native.keyspace = self.keyspace.as_deref().map(Into::into);
        apply!(self, native, endpoints);
        (native, endpoints)
    }
}

fn without_scheme(endpoint: impl Into<String>) -> String {
    let endpoint = endpoint.into();
    let text = endpoint.trim();
    let bare = text
        .strip_prefix("http://")
        .or(text.strip_prefix("https://"));
    bare.unwrap_or(text).to_owned()
}
