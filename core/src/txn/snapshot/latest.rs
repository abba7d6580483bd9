//! Reads the newest value of one key, without a timestamp from PD where that is safe.
//!
//! A leader serves a get at [`Timestamp::MAX`] from its newest commit. It bypasses only locks
//! that cannot hide a commit:
//!
//! | lock on the key | TiKV | why |
//! |---|---|---|
//! | pessimistic, shared, or without a write | bypasses it | no value is prewritten |
//! | primary of a two-phase commit | bypasses it | the commit would have removed it |
//! | secondary, async commit, or 1PC in memory | returns it | it may be committed |
//!
//! After a lock, the read continues at a new timestamp. At the maximum one, a retry could meet the
//! next writer of a hot key again and again. At a fixed one, only earlier transactions block it.
//! (client-go: stays at the maximum, and bypasses each later transaction at the next retry)

use std::sync::Arc;

use bytes::Bytes;
use tikv_proto::kvrpcpb;

use super::{ReadServices, SnapshotReader, ValueRequest, locks_of};
use crate::base::{Key, Result, Timestamp, boxed};
use crate::call::Call;
use crate::cluster::LookupKey;
use crate::dispatch::{RequestKind, SendOptions, SendOutcome, send};
use crate::txn::timestamps::new_timestamp;

impl ReadServices {
    /// Reads the newest committed value of a key, `None` if it has none.
    pub(crate) async fn get_latest(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: &Key,
    ) -> Result<Option<Bytes>> {
        let cluster = &self.cluster;
        let options = SendOptions::new(RequestKind::Get);
        // The version of a next-generation store does not say how it treats the locks of 1PC.
        while !call.config().next_gen {
            let region = cluster.regions.locate(call, LookupKey::At(key)).await?;
            let leader = &region.peers()[region.leader_index()].store;
            if !leader.has_safe_latest_reads() {
                break;
            }

            let request = kvrpcpb::GetRequest {
                key: key.as_bytes().clone(),
                version: Timestamp::MAX.as_u64(),
                ..Default::default()
            };
            let sent = send(cluster, call, &region, request, &options).await;
            let reply = match sent.outcome? {
                SendOutcome::Response(reply) => reply,
                SendOutcome::Relocate(relocate) => {
                    relocate.back_off(call).await?;
                    continue;
                }
            };
            if let Some(error) = reply.error {
                // Any key error other than a lock fails the read.
                locks_of(*error)?;
                break;
            }

            // The request may have followed the leader to an older store.
            let mut stores = region.peers().iter().map(|peer| &peer.store);
            let served_by = stores.find(|store| Some(store.id()) == call.last_store());
            if !served_by.is_some_and(|store| store.has_safe_latest_reads()) {
                break;
            }
            if reply.not_found {
                return Ok(None);
            }
            return Ok(Some(ValueRequest::Value.check(reply.value, 0)?.value));
        }
        boxed(self.get_at_new_timestamp(call, key)).await
    }

    async fn get_at_new_timestamp(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        key: &Key,
    ) -> Result<Option<Bytes>> {
        let version = new_timestamp(&self.cluster.oracle, call).await?;
        let reader = SnapshotReader::new(self.clone(), version);
        let found = reader.get(call, key, ValueRequest::Value).await?;
        Ok(found.map(|found| found.value))
    }
}
