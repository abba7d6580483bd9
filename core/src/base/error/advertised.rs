//! The advice in errors about an address that the client has learned from PD and has never reached.

use std::fmt;

use super::{Error, RequestFailure, TransportError};

/// The kind of server that has advertised an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Advertiser {
    Pd,
    TsoService,
    Tikv,
    Tiflash,
    /// The part of TiFlash that takes part in Raft.
    TiflashProxy,
}

impl fmt::Display for Advertiser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let option = match self {
            Advertiser::Pd => "PD's --advertise-client-urls",
            Advertiser::TsoService => "the TSO server's --advertise-listen-addr",
            Advertiser::Tikv => "TiKV's --advertise-addr",
            Advertiser::Tiflash => "TiFlash's flash.service_addr or flash.proxy.engine-addr",
            Advertiser::TiflashProxy => "TiFlash's flash.proxy.advertise-addr",
        };
        write!(
            f,
            "PD advertises this address: if the server is up, set {option} to an address that this client can \
             reach, or map it with Config::grpc.address_map"
        )
    }
}

impl RequestFailure {
    /// Whether the connection to an address from PD has failed, and the client has never reached
    /// it. The server may be advertising a wrong address.
    pub fn was_never_reached(&self) -> bool {
        self.advertiser.is_some()
    }
}

impl Error {
    /// Adds the advice if this is a failure to connect. `advertiser` is called only in that case.
    pub(crate) fn advertised_by(mut self, advertiser: impl FnOnce() -> Option<Advertiser>) -> Self {
        if let Error::Transport(failure) = &mut self
            && let TransportError::Connect { .. } | TransportError::Deadline { sent: false, .. } =
                failure.error
            && !is_local_failure(&failure.error)
        {
            failure.advertiser = advertiser();
        }
        self
    }
}

/// Whether this process has run out of file descriptors or waits for its name servers, which says
/// nothing about the address. The text is that of the operating system, or of the driver's advice.
fn is_local_failure(error: &TransportError) -> bool {
    let TransportError::Connect { message, .. } = error else {
        return false;
    };
    message.contains("open files") || message.contains("DNS lookup")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_to_connect_gets_the_advice() {
        let address = || "a:1".into();
        let message = || "no".into();
        let deadline = |sent| TransportError::Deadline {
            address: address(),
            sent,
        };
        let connect = TransportError::Connect {
            address: address(),
            message: message(),
        };
        let status = TransportError::Status {
            address: address(),
            code: 14,
            message: message(),
        };
        for (error, expected) in [
            (connect, true),
            (deadline(false), true),
            (deadline(true), false),
            (status, false),
        ] {
            let error = error.at(Some(1)).advertised_by(|| Some(Advertiser::Tikv));
            let text = error.to_string();
            assert_eq!(text.contains("--advertise-addr"), expected, "{text}");
        }
    }
}
