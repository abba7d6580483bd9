//! Sends a coprocessor request to a region's replicas on TiFlash, until one of them serves it.

use tikv_proto::{errorpb, metapb};

use super::{Reply, Sender};
use crate::backoff::budget;
use crate::base::error::{ErrorKind, RegionRefusal};
use crate::base::{BackoffKind, Error, Result};
use crate::call::{Call, CallOptions};
use crate::routing::{RegionError, RegionVerId};
use crate::wire::Response;

impl Sender {
    /// Tries `peers` in turn, with a backoff after each failure, until the budget is used up.
    pub(super) async fn send_to_tiflash(
        &self,
        call: &mut Call<'_>,
        region: RegionVerId,
        peers: &[metapb::Peer],
    ) -> Result<Reply<Response>> {
        let io = call.io();
        let regions = &self.handle.cluster.regions;
        for (attempts, peer) in (1..u32::MAX).zip(peers.iter().cycle()) {
            let (kind, cause) = match self.send_to_peer(call, region, peer).await {
                Ok(mut reply) => match region_error_of(&reply.message) {
                    Some(refusal) if refusal.server_is_busy.is_some() => {
                        let cause = cause_of_busy(refusal, region.id, peer.store_id)?;
                        (BackoffKind::TiflashServerBusy, cause)
                    }
                    refusal => {
                        // The caller gets any other region error in the response.
                        if refusal.is_some() {
                            regions.invalidate(region, io.now());
                        }
                        reply.region = Some(region.id);
                        reply.attempts = attempts;
                        return Ok(reply);
                    }
                },
                Err(error @ Error::Transport(_)) if error.kind() == ErrorKind::Unavailable => {
                    (BackoffKind::TiflashRpc, error)
                }
                // The store may have left the cluster.
                Err(error @ Error::Pd { .. }) => (BackoffKind::TiflashRpc, error),
                Err(error) => return Err(error),
            };
            if attempts as usize == peers.len() {
                // The replicas may have moved.
                regions.invalidate(region, io.now());
            }
            call.back_off(kind, cause).await?;
        }
        regions.invalidate(region, io.now());
        Err(Error::NoReplica { region: region.id })
    }

    async fn send_to_peer(
        &self,
        call: &Call<'_>,
        region: RegionVerId,
        peer: &metapb::Peer,
    ) -> Result<Reply<Response>> {
        let mut options = CallOptions::clone(call.options());
        options.set_context(|context| {
            context.region_id = region.id;
            context.region_epoch = Some(region.epoch());
            context.peer = Some(*peer);
        });
        let attempt = Call::new(call.io(), &options, budget::READ_MS);
        let mut attempt = attempt.with_deadline(call.deadline());
        self.send_to_store(&mut attempt, peer.store_id).await
    }
}

fn region_error_of(response: &Response) -> Option<&errorpb::Error> {
    match response {
        Response::Coprocessor(response) => response.region_error.as_deref(),
        _ => None,
    }
}

/// The cause of the backoff after a store has responded with `server_is_busy`.
///
/// # Errors
///
/// The refusal means that the request is incompatible with the store, so no retry can succeed.
fn cause_of_busy(refusal: &errorpb::Error, region: u64, store: u64) -> Result<Error> {
    let error = RegionError::classify(refusal.clone());
    if error == RegionError::IncompatibleRequest {
        return Err(error.to_error(region, store));
    }
    Ok(Error::Region(Box::new(RegionRefusal {
        region,
        store,
        error: "server_is_busy",
        message: refusal.message.as_str().into(),
    })))
}
