//! Counts the requests of a client by their kind and their route.

use std::collections::BTreeMap;

use tikv_core::driver::Action;

/// The route of a request, as far as it changes its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Direct,
    /// A replica read, which takes load off the leader.
    Replica,
    /// Through another store or member of PD.
    Forwarded,
}

/// The number of requests of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestTally(BTreeMap<(&'static str, Route), u32>);

impl RequestTally {
    /// Counts an action if it is a request.
    pub(crate) fn count(&mut self, action: &Action<'_>) {
        let kind = match action {
            Action::Send(rpc) | Action::Open(rpc) | Action::Duplex { rpc, .. } => {
                let route = match rpc.via {
                    Some(_) => Route::Forwarded,
                    None if rpc.context.is_some_and(|it| it.attempt.replica_read) => Route::Replica,
                    None => Route::Direct,
                };
                (rpc.command.label(), route)
            }
            Action::Timestamp(_) => ("Tso", Route::Direct),
            Action::ForwardedTimestamp { .. } => ("Tso", Route::Forwarded),
            Action::Http(_) => ("HTTP", Route::Direct),
            _ => return,
        };
        *self.0.entry(kind).or_default() += 1;
    }

    /// Describes a kind of request that this has more often than `other`.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn excess_over(&self, other: &RequestTally) -> Option<String> {
        self.0.iter().find_map(|(kind @ (label, route), count)| {
            let others = other.0.get(kind).copied().unwrap_or(0);
            (*count > others).then(|| format!("{count} {label} ({route:?}) instead of {others}"))
        })
    }
}
