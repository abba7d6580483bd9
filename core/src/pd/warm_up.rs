//! The requests that a new client sends ahead of its first call, which each save it a round trip.
//!
//! Nothing waits for them, and they are not repeated: after a failure, the first call that needs
//! the response sends a request of its own.

use std::sync::Arc;

use tikv_proto::pdpb;

use super::PdClient;
use crate::backoff::budget;
use crate::base::KeyMode;
use crate::call::Call;
use crate::driver::Io;

impl PdClient {
    /// Starts the requests in the background. The client must have entered its keyspace.
    pub(crate) fn warm_up(self: &Arc<Self>, io: &Io<'_>) {
        if self.codec().mode() == KeyMode::Txn {
            drop(self.look_up_allocator(io));
        }
        // Lookups that are forwarded do not use `QueryRegion`.
        if self.forwarder().is_none() {
            self.probe_query_region(io);
        }
    }

    /// Finds out whether PD has `QueryRegion`, with a request for no region. PD does not report its
    /// version over gRPC.
    fn probe_query_region(self: &Arc<Self>, io: &Io<'_>) {
        let pd = self.clone();
        self.probe.run(io, "query_regions", move |io| async move {
            let mut call = Call::new(&io, &pd.call_options, budget::UNLIMITED);
            // This records it if the method is missing.
            let probed = pd.call_once(&mut call, pdpb::QueryRegionRequest::default());
            let _ = probed.await;
        });
    }

    /// Ends only if the probe finds that PD lacks `QueryRegion`. So a lookup that began before the
    /// probe's response neither waits for the probe, nor for a refusal of its own.
    pub(super) async fn probe_refused(&self) {
        if self.probe.wait().await.is_err() || !self.support.lacks_query_region() {
            std::future::pending().await
        }
    }
}
