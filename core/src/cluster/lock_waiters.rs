//! The stores' lists of the transactions that wait for a lock, which all commits of a client share.
//!
//! For each request, TiKV copies the waiters of all its clients, on the one thread that also ends
//! their waits. So a client has at most one such request in flight for each store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb::GetLockWaitInfoRequest;

use crate::backoff::budget;
use crate::base::{Instant, Mutex, Timestamp, Why};
use crate::call::Call;
use crate::driver::{Endpoint, Io, Rpc};
use crate::task::Flights;
use crate::wire::{Command, Response};

/// The time limit for a store's list. The batches that wait for it are not resent meanwhile.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The latest list of each store, by the id of the store.
#[derive(Default)]
pub(crate) struct LockWaiters {
    lists: Mutex<BTreeMap<u64, Arc<WaiterList>>>,
    requests: Arc<Flights<u64, Arc<WaiterList>>>,
}

struct WaiterList {
    requested_at: Instant,
    /// The start timestamps of the transactions for whose locks others wait. Empty if the request
    /// has failed.
    holders: BTreeSet<u64>,
}

impl WaiterList {
    fn has_waiter_for(&self, holder: Timestamp) -> bool {
        self.holders.contains(&holder.as_u64())
    }
}

impl LockWaiters {
    /// Whether a store lists a waiter for a lock of `holder`. It uses a list that is in flight or
    /// younger than `age_max`, if there is one. `false` if no list arrives in time.
    pub(crate) async fn exist(
        self: &Arc<Self>,
        call: &Call<'_>,
        (id, store): (u64, Arc<Endpoint>),
        holder: Timestamp,
        age_max: Duration,
    ) -> bool {
        let cached = self.lists.lock().get(&id).cloned();
        if let Some(list) = cached.filter(|list| call.now() < list.requested_at + age_max) {
            return list.has_waiter_for(holder);
        }

        // The interceptors and statistics of the first caller see the request.
        let waiters = self.clone();
        let call_options = call.options().clone();
        let request = move |io: Io<'static>| async move {
            let mut call = Call::new(&io, &call_options, budget::PREWRITE_MS);
            let list = Arc::new(request_list(&mut call, &store).await);
            waiters.lists.lock().insert(id, list.clone());
            list
        };
        let response = self.requests.join(call.io(), "lock_waiters", id, request);
        let received = call.wait(Why::Response, response).await;
        matches!(received, Ok(Ok(list)) if list.has_waiter_for(holder))
    }
}

async fn request_list(call: &mut Call<'_>, store: &Arc<Endpoint>) -> WaiterList {
    let requested_at = call.now();
    let command = Command::from(GetLockWaitInfoRequest::default());
    let rpc = Rpc::new(store, &command, requested_at + TIMEOUT);
    let holders = match call.send(rpc).await {
        Ok(Response::GetLockWaitInfo(list)) => {
            list.entries.iter().map(|it| it.wait_for_txn).collect()
        }
        _ => BTreeSet::new(),
    };
    WaiterList {
        requested_at,
        holders,
    }
}
