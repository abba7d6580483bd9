//! Decides how long an unsent request waits for its connection. No I/O, no clock.
//!
//! The address of a deleted pod drops packets, so an attempt to connect to it lasts until
//! `grpc.connect_timeout`. Meanwhile, other servers may know where the request should go. So the
//! request is withdrawn from the driver, and its sender asks them. The attempt to connect goes on,
//! and the request returns to it if no other address is known.

use std::time::Duration;

use crate::plant;

/// The waits for connections of one call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnectWait {
    /// The server of the current request.
    server: Server,
    /// The number of requests to stores that were withdrawn since one was served.
    withdrawals: u8,
    /// Whether the last request was withdrawn.
    was_withdrawn: bool,
}

/// The kind of server that a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Server {
    /// One for which the sender knows no replacement.
    #[default]
    Fixed,
    PdLeader,
    Store,
    /// A store at whose address another request has lately waited in vain.
    SilentStore,
}

impl ConnectWait {
    /// The time after which the current request is withdrawn. `None`: it waits until the attempt to
    /// connect ends.
    pub(crate) fn limit(&self) -> Option<Duration> {
        plant!(WaitAtSilentAddress => None);
        match self.server {
            Server::Fixed => None,
            Server::PdLeader => Some(PD_LIMIT),
            // Otherwise a call would wait once for each region of the store.
            Server::SilentStore if self.withdrawals == 0 => Some(Duration::ZERO),
            Server::Store | Server::SilentStore => {
                let limit = STORE_LIMITS_MS.get(usize::from(self.withdrawals))?;
                Some(Duration::from_millis(*limit))
            }
        }
    }

    pub(crate) fn on_withdrawn(&mut self) {
        if self.server != Server::PdLeader {
            self.withdrawals = self.withdrawals.saturating_add(1);
        }
        self.was_withdrawn = true;
    }

    /// Records the start of a request.
    pub(crate) fn on_request(&mut self, server: Server) {
        self.server = server;
        self.was_withdrawn = false;
    }

    /// Records that a store has served a request.
    pub(crate) fn on_served(&mut self) {
        self.withdrawals = 0;
    }

    pub(crate) fn was_withdrawn(&self) -> bool {
        self.was_withdrawn
    }
}

/// A request to PD keeps its deadline when it is withdrawn, and is not sent to other members. So it
/// can check often.
const PD_LIMIT: Duration = Duration::from_millis(250);
/// The limits for the requests of a call to stores. The first is longer than a TLS handshake between
/// continents. They grow, so that a lasting outage causes few requests to the other replicas. They
/// end, so that the call finally learns why the attempt to connect fails.
const STORE_LIMITS_MS: [u64; 8] = [500, 500, 500, 1_000, 1_000, 1_000, 1_000, 1_000];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_waits_longer_each_time_that_it_returns_to_a_store() {
        for (server, withdrawals, expected_ms) in [
            (Server::Fixed, 0, None),
            (Server::PdLeader, 0, Some(250)),
            (Server::PdLeader, 9, Some(250)),
            (Server::Store, 0, Some(500)),
            (Server::SilentStore, 0, Some(0)),
            (Server::SilentStore, 1, Some(500)),
            (Server::Store, 3, Some(1_000)),
            (Server::Store, 8, None),
        ] {
            let wait = ConnectWait {
                server,
                withdrawals,
                was_withdrawn: false,
            };
            let limit = wait.limit();
            assert_eq!(limit, expected_ms.map(Duration::from_millis), "{wait:?}");
        }
    }
}
