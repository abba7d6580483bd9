//! Lists the barriers in PD, with requests that change nothing.

use std::sync::Arc;
use std::time::Duration;

use tikv_proto::pdpb;

use super::service_safe_points::GC_WORKER;
use crate::base::{Error, Result, Timestamp};
use crate::call::Call;
use crate::pd::PdClient;

/// A barrier in PD, of any process. On PD 8.5, it is a service safe point. From
/// [`Gc::status`](crate::Gc::status). (client-go: `GCBarrierInfo`)
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BarrierInfo {
    /// The name. A client in a keyspace appends `@` and the keyspace's id to the names of its
    /// barriers.
    pub name: String,
    /// The timestamp that the safe point must not pass.
    pub at: Timestamp,
    /// The remaining time to live, in whole seconds; `None` if it never expires. PD lists an
    /// expired barrier, with a time to live of zero, until a round of garbage collection removes
    /// the barrier.
    pub ttl: Option<Duration>,
    /// Whether the barrier also applies to keyspaces with their own safe point.
    pub is_global: bool,
}

impl BarrierInfo {
    fn new(name: String, at: u64, ttl_seconds: i64, is_global: bool) -> Self {
        let ttl = Duration::from_secs(ttl_seconds.try_into().unwrap_or(0));
        BarrierInfo {
            name,
            at: at.into(),
            ttl: (ttl_seconds != i64::MAX).then_some(ttl),
            is_global,
        }
    }
}

impl PdClient {
    /// The barriers that apply to the client's keys, the lowest first. `now` is PD's time.
    pub(crate) async fn gc_barriers(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        now: Timestamp,
    ) -> Result<Vec<BarrierInfo>> {
        let found = retry_on_leader!(self, call, |leader| self.barriers_at(call, &leader, now));
        let mut barriers: Vec<BarrierInfo> = found?;
        // This is the collector's own service safe point.
        barriers.retain(|barrier| barrier.name != GC_WORKER);
        barriers.sort_by(|a, b| (a.at, &a.name).cmp(&(b.at, &b.name)));
        Ok(barriers)
    }

    async fn barriers_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        now: Timestamp,
    ) -> Result<Vec<BarrierInfo>> {
        let mut barriers = Vec::new();
        for (index, keyspace_scope) in self.scopes().enumerate() {
            let request = pdpb::GetGcStateRequest {
                keyspace_scope,
                // The global barriers are the same in every scope.
                include_global_gc_barriers: index == 0,
                ..Default::default()
            };
            let response = match self.call_member(call, leader, request).await {
                Err(Error::Unsupported(_)) => return self.services_at(call, leader, now).await,
                response => response?,
            };
            // PD returns the cluster's state for a keyspace that has none. It is listed once.
            let states = response.gc_state.into_iter();
            let scoped = states.filter(|state| index == 0 || state.is_keyspace_level_gc);
            for barrier in scoped.flat_map(|state| state.gc_barriers) {
                barriers.push(BarrierInfo::new(
                    barrier.barrier_id,
                    barrier.barrier_ts,
                    barrier.ttl_seconds,
                    false,
                ));
            }
            let global = response.global_gc_barriers.into_iter();
            for barrier in global.flat_map(|list| list.barriers) {
                barriers.push(BarrierInfo::new(
                    barrier.barrier_id,
                    barrier.barrier_ts,
                    barrier.ttl_seconds,
                    true,
                ));
            }
        }
        Ok(barriers)
    }

    /// Reads the service safe points from PD's storage: its only gRPC method for them writes.
    async fn services_at(
        self: &Arc<Self>,
        call: &mut Call<'_>,
        leader: &Arc<str>,
        now: Timestamp,
    ) -> Result<Vec<BarrierInfo>> {
        let folder = format!("/pd/{}/gc/safe_point/service", self.cluster_id());
        // `0` is the character after `/`, so this range has all keys of the folder.
        let start = format!("{folder}/");
        let end = format!("{folder}0");
        let entries = self
            .service_safe_points(leader)
            .metadata(call, start, end)
            .await?;
        let barriers = entries.iter().map(|entry| {
            parse_service(&entry.value, now).ok_or_else(|| {
                let key = String::from_utf8_lossy(&entry.key);
                Error::protocol(format!("PD's key {key} does not hold a service safe point"))
            })
        });
        barriers.collect()
    }
}

/// Parses the JSON of a service safe point, whose `expired_at` is in Unix seconds.
fn parse_service(value: &[u8], now: Timestamp) -> Option<BarrierInfo> {
    let json: serde_json::Value = serde_json::from_slice(value).ok()?;
    let ttl_seconds = match json.get("expired_at")?.as_i64()? {
        i64::MAX => i64::MAX,
        at => at.saturating_sub_unsigned(now.physical_ms() / 1000),
    };
    let name = json.get("service_id")?.as_str()?.to_owned();
    let at = json.get("safe_point")?.as_u64()?;
    Some(BarrierInfo::new(name, at, ttl_seconds, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_safe_point_is_listed_with_its_remaining_ttl() {
        let now = Timestamp::new(100_000, 0);
        for (expired_at, left) in [(160, Some(60)), (99, Some(0)), (i64::MAX, None)] {
            let json = format!(r#"{{"service_id":"br","expired_at":{expired_at},"safe_point":7}}"#);
            let found = parse_service(json.as_bytes(), now).unwrap();
            let expected = ("br", 7.into(), left.map(Duration::from_secs));
            assert_eq!((&*found.name, found.at, found.ttl), expected);
        }
        assert_eq!(parse_service(b"{}", now), None);
    }
}
