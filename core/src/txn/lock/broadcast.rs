//! Broadcasts the status of a pipelined transaction to all stores. Its locks may be in any region,
//! and a store that knows their transaction need not check its primary. Nothing depends on the
//! delivery. (client-go: `broadcastToAllStores`)

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::kvrpcpb;

use crate::backoff::budget;
use crate::base::Why;
use crate::call::Call;
use crate::cluster::Cluster;
use crate::driver::Io;
use crate::routing::StoreEntry;
use crate::task::join_all;
use crate::wire::Command;

/// The timeout of each request (client-go: `broadcastRpcTimeout`).
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the status to all stores after `delay`, in the background.
pub(crate) fn broadcast(
    io: &Io<'_>,
    cluster: &Arc<Cluster>,
    delay: Duration,
    status: kvrpcpb::TxnStatus,
) {
    let cluster = cluster.clone();
    io.spawn("broadcast", move |io| async move {
        if !delay.is_zero() {
            io.sleep_until(io.now() + delay, Why::Broadcast).await;
        }
        let command = Command::BroadcastTxnStatus(kvrpcpb::BroadcastTxnStatusRequest {
            txn_status: vec![status],
            ..Default::default()
        });
        if cluster.stores.table.missing().used_by(&command).is_some() {
            // A store of an older version, which lacks this request, has joined the cluster. The
            // broadcast can be left out, since it only saves readers a request.
            return;
        }
        let stores = cluster.stores.table.tikv_stores();
        let sends = stores
            .iter()
            .map(|it| send_status(&io, &cluster, it, &command));
        join_all(sends).await;
    });
}

async fn send_status(io: &Io<'_>, cluster: &Cluster, store: &StoreEntry, command: &Command) {
    if let Some(endpoint) = store.endpoint() {
        let mut call = Call::new(io, &cluster.call_options, budget::UNLIMITED);
        let command = command.clone();
        let deadline = io.now() + TIMEOUT;
        let sent = cluster.stores.send(&mut call, &endpoint, command, deadline);
        let _ = sent.await;
    }
}
