//! Garbage collection on a PD without `GetGCState`, by the protocol that TiDB uses there.
//!
//! | state | where it is |
//! |---|---|
//! | transactions' safe point | the metadata key [`SAFE_POINT_KEY`], a decimal number |
//! | the same of a keyspace with its own collector | that key after `/keyspaces/tidb/ID` |
//! | barrier | a service safe point |
//! | GC safe point | `GetGCSafePoint`, `UpdateGCSafePoint` |
//!
//! A newer PD keeps its state under the same keys, so all of it survives an upgrade.
//!
//! No step is atomic with the next, and PD enforces only one rule: it stores no service safe point
//! below the lowest one. So that minimum never decreases. A round never goes above the minimum, and
//! a barrier counts only if it was stored; together, no round passes a barrier.
//!
//! All requests go to the one member that has rejected the newer method, and none is repeated here.
//! Where a newer PD would refuse a request, this file returns that error itself.
//! (TiDB: `gcworker`; client-go of 8.5: `EtcdSafePointKV`)

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join3;
use tikv_proto::{meta_storagepb, pdpb};

use super::state::{Advanced, GcAdvance, GcState};
use crate::base::grpc_code::UNAVAILABLE;
use crate::base::{Error, Feature, Result, Timestamp, TransportError};
use crate::call::Call;
use crate::pd::PdClient;
use crate::pd::path_names::is_clean_path;
use crate::plant;
use crate::wire::support::unsupported_by_pd;
use crate::wire::{Command, EtcdRangeRequest, PdRequest, Response};

const SAFE_POINT_KEY: &str = "/tidb/store/gcworker/saved_safe_point";
/// The range of keys in which each TiDB server keeps the start of its oldest transaction.
const MIN_START_KEYS: Range<&str> = "/tidb/server/minstartts/".."/tidb/server/minstartts0";
/// The service safe point of the collector, which never expires.
pub(super) const GC_WORKER: &str = "gc_worker";
/// The most writes of a safe point while other collectors write higher ones.
const WRITES_MAX: usize = 8;

/// One member of PD that has service safe points instead of barriers.
pub(super) struct ServiceSafePoints<'a> {
    pub(super) pd: &'a Arc<PdClient>,
    pub(super) member: &'a Arc<str>,
}

impl ServiceSafePoints<'_> {
    pub(super) async fn state(&self, call: &mut Call<'_>) -> Result<GcState> {
        let mut for_cluster = call.split();
        let mut for_keyspace = call.split();
        let request = pdpb::GetGcSafePointRequest::default();
        let (cluster_entries, keyspace_safe_point, gc_response) = join3(
            self.metadata(&mut for_cluster, SAFE_POINT_KEY, ""),
            self.keyspace_safe_point(&mut for_keyspace),
            self.pd.call_member(call, self.member, request),
        )
        .await;
        let gc_safe_point = gc_response?.safe_point.into();
        let cluster_entries = cluster_entries?;
        let cluster_safe_point = parse_safe_point(SAFE_POINT_KEY, cluster_entries.first())?;
        // The stores of such a cluster collect every keyspace by the cluster's safe point, so both
        // safe points apply.
        let txn_safe_point = cluster_safe_point.max(keyspace_safe_point?);
        Ok(GcState::new(txn_safe_point, gc_safe_point))
    }

    /// The safe point that a collector of the client's keyspace has saved; zero without one.
    async fn keyspace_safe_point(&self, call: &mut Call<'_>) -> Result<Timestamp> {
        if !self.pd.gc_settings.may_have_own_gc() {
            return Ok(Timestamp::ZERO);
        }
        let Some(id) = self.pd.codec().keyspace() else {
            return Ok(Timestamp::ZERO);
        };
        let key = format!("/keyspaces/tidb/{id}{SAFE_POINT_KEY}");
        let saved = self.metadata(call, key.clone(), String::new()).await?;
        parse_safe_point(&key, saved.first())
    }

    /// Advances the transactions' safe point to `target`, or to the lowest barrier or transaction
    /// of TiDB.
    pub(super) async fn advance(&self, call: &mut Call<'_>, target: Timestamp) -> Result<Advanced> {
        let mut new = target;
        let mut blocker = String::new();
        let Range { start, end } = MIN_START_KEYS;
        if let Some((key, start_ts)) = oldest_transaction(&self.metadata(call, start, end).await?)
            && start_ts <= new
        {
            new = start_ts.previous();
            blocker = format!("the TiDB transaction that began at {start_ts} ({key})");
        }

        let lowest = self.update(call, GC_WORKER, new, i64::MAX).await?;
        if lowest.min_safe_point < new.as_u64() {
            new = lowest.min_safe_point.into();
            let name = String::from_utf8_lossy(&lowest.service_id);
            blocker = format!("the barrier {name:?} at {new}");
            // Lower the collector's service safe point to the barrier. Otherwise the minimum would
            // jump to the target once this barrier is gone, and PD would reject new barriers for
            // versions that are still there.
            self.update(call, GC_WORKER, new, i64::MAX).await?;
        }

        let saved = self.state(call).await?.txn_safe_point;
        let effective = self.pd.gc_settings.effective_safe_point(saved);
        let mut old = effective;
        // The write comes before the check of `target`: it also restores a higher value that an
        // earlier attempt has overwritten.
        let to_save = new.max(effective);
        if saved < to_save {
            let replaced = self.save_txn_safe_point(call, to_save).await?;
            old = old.max(replaced);
        }
        if effective > target {
            let message =
                format!("the safe point is {effective} already; it can't go back to {target}");
            return Err(Error::pd("AdvanceTxnSafePoint", message));
        }
        let new = new.max(old).min(target);
        Ok(Advanced { old, new, blocker })
    }

    /// Advances the GC safe point, unless the transactions' safe point is below `target` by now.
    pub(super) async fn advance_gc_safe_point(
        &self,
        call: &mut Call<'_>,
        target: Timestamp,
    ) -> Result<GcAdvance> {
        if self.state(call).await?.txn_safe_point < target {
            return Ok(GcAdvance::TxnSafePointLowered);
        }
        let request = pdpb::UpdateGcSafePointRequest {
            safe_point: target.as_u64(),
            ..Default::default()
        };
        let response = self.pd.call_member(call, self.member, request).await?;
        if response.new_safe_point >= target.as_u64() {
            Ok(GcAdvance::Done)
        } else {
            Err(Error::pd(
                "UpdateGCSafePoint",
                format!("the GC safe point stays at {}", response.new_safe_point),
            ))
        }
    }

    /// Sets a barrier just below `at`, or at `at` if the safe point may be there already.
    pub(super) async fn set_barrier(
        &self,
        call: &mut Call<'_>,
        id: &str,
        at: Timestamp,
        ttl_seconds: i64,
    ) -> Result<()> {
        self.check_id(id)?;
        if ttl_seconds == 0 {
            // PD would delete the barrier.
            return Err(Error::pd("SetGcBarrier", "the time to live is 0"));
        }
        let below = self.update(call, id, at.previous(), ttl_seconds).await?;
        self.confirm_barrier(call, id, at, ttl_seconds, below.min_safe_point)
            .await
    }

    /// Checks that a barrier holds: PD reports success for a barrier that is too late, and stores
    /// nothing. `lowest` is the lowest service safe point after the request for a barrier just
    /// below `at`.
    async fn confirm_barrier(
        &self,
        call: &mut Call<'_>,
        id: &str,
        at: Timestamp,
        ttl_seconds: i64,
        lowest: u64,
    ) -> Result<()> {
        plant!(TrustLateBarrier => Ok(()));
        let too_old = |safe_point| Error::SnapshotTooOld {
            start_ts: at,
            safe_point,
        };
        if lowest > at.previous().as_u64() {
            let exact = self.update(call, id, at, ttl_seconds).await?;
            if exact.min_safe_point > at.as_u64() {
                return Err(too_old(exact.min_safe_point.into()));
            }
        }
        // A collector that keeps no service safe point may have passed the barrier meanwhile.
        let safe_point = self.state(call).await?.txn_safe_point;
        if safe_point > at {
            self.delete_barrier(call, id).await?;
            return Err(too_old(safe_point));
        }
        Ok(())
    }

    pub(super) async fn delete_barrier(&self, call: &mut Call<'_>, id: &str) -> Result<()> {
        self.check_id(id)?;
        self.update(call, id, Timestamp::ZERO, 0).await.map(drop)
    }

    fn check_id(&self, id: &str) -> Result<()> {
        if ["", GC_WORKER].contains(&id) {
            let message = format!("a barrier can't have the name {id:?}");
            return Err(Error::pd("SetGcBarrier", message));
        }
        if is_clean_path(id) {
            Ok(())
        } else {
            Err(unsupported_by_pd(
                Feature::UnrestrictedBarrierNames,
                self.member,
            ))
        }
    }

    /// Sets a service safe point, or deletes it if `ttl` is 0. The response has the lowest one.
    pub(super) async fn update(
        &self,
        call: &mut Call<'_>,
        id: &str,
        at: Timestamp,
        ttl: i64,
    ) -> Result<pdpb::UpdateServiceGcSafePointResponse> {
        let request = pdpb::UpdateServiceGcSafePointRequest {
            service_id: id.to_owned().into(),
            ttl,
            safe_point: at.as_u64(),
            ..Default::default()
        };
        self.pd.call_member(call, self.member, request).await
    }

    /// Writes the transactions' safe point, and returns the one before. `Put` can't compare, so a
    /// higher value of another collector is written back.
    async fn save_txn_safe_point(
        &self,
        call: &mut Call<'_>,
        safe_point: Timestamp,
    ) -> Result<Timestamp> {
        let mut written = safe_point;
        let mut before = Timestamp::ZERO;
        for _ in 0..WRITES_MAX {
            let request = meta_storagepb::PutRequest {
                key: SAFE_POINT_KEY.into(),
                value: written.as_u64().to_string().into(),
                prev_kv: true,
                ..Default::default()
            };
            let response = self.call_metadata(call, request).await?;
            before = before.max(parse_safe_point(SAFE_POINT_KEY, response.prev_kv.as_ref())?);
            self.pd.gc_settings.on_overwritten(before);
            if before <= written {
                return Ok(before);
            }
            written = before;
        }
        let message = "other collectors keep changing the safe point";
        Err(Error::pd("AdvanceTxnSafePoint", message))
    }

    /// Reads a range of PD's metadata, or one key if `range_end` is empty.
    pub(super) async fn metadata<K: Into<Bytes>>(
        &self,
        call: &mut Call<'_>,
        key: K,
        range_end: K,
    ) -> Result<Vec<meta_storagepb::KeyValue>> {
        let key = key.into();
        let range_end = range_end.into();
        // PD does not forward reads of its metadata, but the etcd of each member has it.
        if self.pd.forwarder().is_some() {
            let request = Command::EtcdRange(EtcdRangeRequest { key, range_end });
            return match self.pd.call_member(call, self.member, request).await? {
                Response::EtcdRange(found) => Ok(found.kvs),
                other => Err(Error::protocol(format!(
                    "PD answered EtcdRange with {}",
                    other.label()
                ))),
            };
        }
        let request = meta_storagepb::GetRequest {
            key,
            range_end,
            ..Default::default()
        };
        Ok(self.call_metadata(call, request).await?.kvs)
    }

    /// Sends a request to the metadata storage. Only a PD with the newer methods refuses these keys,
    /// so the member has then been upgraded. The error makes the caller retry with those methods.
    async fn call_metadata<M: PdRequest>(
        &self,
        call: &mut Call<'_>,
        request: M,
    ) -> Result<M::Response> {
        match self.pd.call_member(call, self.member, request).await {
            Err(Error::Unsupported(refusal)) if refusal.feature == Feature::MetadataKeys => {
                self.pd.support.reset();
                let upgraded = TransportError::Status {
                    address: self.member.clone(),
                    code: UNAVAILABLE,
                    message: "PD has been upgraded, and needs other requests for GC".into(),
                };
                Err(upgraded.at(None))
            }
            response => response,
        }
    }
}

/// The safe point in the entry of `key`; zero before the first round.
fn parse_safe_point(key: &str, entry: Option<&meta_storagepb::KeyValue>) -> Result<Timestamp> {
    match entry.filter(|entry| !entry.value.is_empty()) {
        None => Ok(Timestamp::ZERO),
        Some(entry) => parse_timestamp(entry).ok_or_else(|| {
            let value = String::from_utf8_lossy(&entry.value);
            Error::protocol(format!(
                "the safe point in PD's key {key} is not a number: {value:?}"
            ))
        }),
    }
}

/// The key and the start timestamp of TiDB's oldest transaction. As in TiDB, an entry without a
/// timestamp is skipped.
fn oldest_transaction(entries: &[meta_storagepb::KeyValue]) -> Option<(String, Timestamp)> {
    let starts = entries
        .iter()
        .filter_map(|it| Some((it, parse_timestamp(it)?)));
    let starts = starts.filter(|(_, start_ts)| !start_ts.is_zero());
    let (entry, start_ts) = starts.min_by_key(|(_, start_ts)| *start_ts)?;
    Some((String::from_utf8_lossy(&entry.key).into(), start_ts))
}

fn parse_timestamp(entry: &meta_storagepb::KeyValue) -> Option<Timestamp> {
    let number: u64 = str::from_utf8(&entry.value).ok()?.parse().ok()?;
    Some(number.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &'static str, value: &'static str) -> meta_storagepb::KeyValue {
        meta_storagepb::KeyValue {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }
    }

    #[test]
    fn the_saved_safe_point_is_a_number_or_absent() {
        assert_eq!(parse_safe_point("k", None), Ok(Timestamp::ZERO));
        assert_eq!(
            parse_safe_point("k", Some(&entry("k", ""))),
            Ok(Timestamp::ZERO)
        );
        assert_eq!(
            parse_safe_point("k", Some(&entry("k", "42"))),
            Ok(42.into())
        );
        for value in ["-1", "4 2", "x", "18446744073709551616"] {
            assert!(
                parse_safe_point("k", Some(&entry("k", value))).is_err(),
                "{value}"
            );
        }
    }

    #[test]
    fn the_oldest_transaction_has_the_lowest_timestamp() {
        let entries = [("a", "9"), ("b", "0"), ("c", "x"), ("d", "7")];
        let entries = entries.map(|(key, value)| entry(key, value));
        assert_eq!(oldest_transaction(&entries), Some(("d".into(), 7.into())));
        assert_eq!(oldest_transaction(&entries[1..3]), None);
    }
}
