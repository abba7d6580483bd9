//! Decides which backoffs may end early, and on whose recovery. No I/O, no clock.

use smallvec::{SmallVec, smallvec};

use crate::base::error::server_text::ServerText;
use crate::base::grpc_code::RESOURCE_EXHAUSTED;
use crate::base::{BackoffKind, Error, TransportError};
use crate::plant;

/// A part of the cluster that can fail, and serve again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    /// The leader of PD, or the server that allocates timestamps.
    Pd,
    /// The store with this id.
    Store(u64),
    /// The leader of the region with this id.
    Leader(u64),
}

/// The services that a backoff waits for. The recovery of any one of them ends it.
pub(crate) type Awaited = SmallVec<[Service; 2]>;

/// The services whose recovery ends the backoff after `cause`. There are none if the server has
/// asked for the backoff, or if the success of another request says nothing about this one.
pub(crate) fn awaited_services(kind: BackoffKind, cause: &Error) -> Awaited {
    plant!(SleepThroughRecovery => Awaited::new());
    match kind {
        BackoffKind::PdRpc if is_pd_outage(cause) => smallvec![Service::Pd],
        BackoffKind::TikvRpc | BackoffKind::RegionMiss | BackoffKind::RegionScheduling => {
            region_services(cause)
        }
        _ => Awaited::new(),
    }
}

/// Whether PD could not be reached, has no leader, or is starting.
fn is_pd_outage(cause: &Error) -> bool {
    let shows_outage =
        |text: &str| ServerText::NotLeader.is_in(text) || ServerText::Starting.is_in(text);
    match cause {
        Error::Transport(failure) => !is_refusal_of_load(&failure.error),
        Error::Pd { message, .. } => shows_outage(message),
        _ => false,
    }
}

fn is_refusal_of_load(error: &TransportError) -> bool {
    matches!(error, TransportError::Status { code, message, .. }
        if *code == RESOURCE_EXHAUSTED || ServerText::RateLimit.is_in(message))
}

fn region_services(cause: &Error) -> Awaited {
    match cause {
        Error::Transport(failure) if !is_refusal_of_load(&failure.error) => {
            let store = failure.store.map(Service::Store);
            let leader = failure.region.map(Service::Leader);
            store.into_iter().chain(leader).collect()
        }
        Error::Region(refusal) if matches!(refusal.error, "not_leader" | "region_not_found") => {
            smallvec![Service::Leader(refusal.region)]
        }
        Error::NoReplica { region } => smallvec![Service::Leader(*region)],
        _ => Awaited::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::Service::{Leader, Pd, Store};
    use super::*;
    use crate::base::RegionRefusal;
    use crate::base::grpc_code::{UNAVAILABLE, UNKNOWN};

    fn status(code: u32, message: &str, store: Option<u64>) -> Error {
        let error = TransportError::Status {
            address: "server".into(),
            code,
            message: message.into(),
        };
        let mut error = error.at(store);
        if let Error::Transport(failure) = &mut error {
            failure.region = store.map(|_| 7);
        }
        error
    }

    fn region_error(name: &'static str) -> Error {
        Error::Region(Box::new(RegionRefusal::new(7, 1, name, "")))
    }

    #[test]
    fn only_the_backoff_after_an_outage_can_end_early() {
        use BackoffKind::*;
        let pd = |message| Error::pd("Tso", message);
        let store_down = || status(UNAVAILABLE, "", Some(1));
        let table: [(_, _, &[Service]); 17] = [
            (PdRpc, status(UNAVAILABLE, "", None), &[Pd]),
            (PdRpc, pd("no leader"), &[Pd]),
            (PdRpc, pd("server not started"), &[Pd]),
            (PdRpc, status(RESOURCE_EXHAUSTED, "", None), &[]),
            (PdRpc, status(UNKNOWN, "rate limit exceeded", None), &[]),
            (PdRpc, pd("etcdserver: too many requests"), &[]),
            (PdRpc, pd("PD returned no matching region"), &[]),
            (TikvRpc, store_down(), &[Store(1), Leader(7)]),
            (TikvRpc, status(RESOURCE_EXHAUSTED, "", Some(1)), &[]),
            (RegionMiss, store_down(), &[Store(1), Leader(7)]),
            (RegionMiss, Error::NoReplica { region: 7 }, &[Leader(7)]),
            (RegionScheduling, region_error("not_leader"), &[Leader(7)]),
            (RegionScheduling, region_error("read_index_not_ready"), &[]),
            (RegionMiss, region_error("server_is_busy"), &[]),
            (TikvServerBusy, region_error("server_is_busy"), &[]),
            (TikvDiskFull, region_error("disk_full"), &[]),
            (TxnLockFast, store_down(), &[]),
        ];
        for (kind, cause, expected) in table {
            let awaited = awaited_services(kind, &cause);
            assert_eq!(&awaited[..], expected, "{kind} after {cause}");
        }
    }
}
