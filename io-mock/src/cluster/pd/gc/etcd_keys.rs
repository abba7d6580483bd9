//! The parts of the GC state that clients can read and write as etcd keys: transaction safe points,
//! and the oldest running transactions of TiDB nodes.
//!
//! In PD the keys are the state. Here the state is in [`GcState`](super::GcState), and this file
//! keeps both equal. A leader with GC states caches the transaction safe point, so it misses a
//! write to the key until it advances a safe point or is elected again.

use std::collections::BTreeMap;
use std::str;

use bytes::Bytes;
use tikv_proto::meta_storagepb::KeyValue;
use tikv_proto::pdpb::{GetGcStateRequest, GetGcStateResponse};

use super::{GC_WORKER, NULL_KEYSPACE};
use crate::cluster::error::GrpcError;
use crate::cluster::pd::Pd;
use crate::cluster::pd::meta_storage::Range;

pub(in crate::cluster::pd) const TXN_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// The name of a TiDB node follows it.
const MIN_START_TS: &str = "/tidb/server/minstartts/";
/// The prefix of the same keys for a keyspace with its own GC. The keyspace's id follows it.
const KEYSPACE: &str = "/keyspaces/tidb/";

/// The transaction safe points in etcd and in the leader's cache, by keyspace.
#[derive(Clone, Debug, Default)]
pub(in crate::cluster::pd) struct SafePointCopies {
    /// The values that were last copied to or from the keys.
    published: BTreeMap<u32, u64>,
    cached: BTreeMap<u32, Cached>,
}

#[derive(Clone, Copy, Debug)]
enum Cached {
    Current,
    /// The key has been written since this value was cached.
    Stale(u64),
}

impl SafePointCopies {
    /// Empties the cache, as an election does.
    pub(in crate::cluster::pd) fn clear_cache(&mut self) {
        self.cached.clear();
    }

    /// Reloads the cache of a keyspace, as advancing one of its safe points does.
    pub(super) fn reload(&mut self, keyspace: u32) {
        self.cached.insert(keyspace, Cached::Current);
    }
}

impl Pd {
    /// Sets the oldest running transaction of an old TiDB node, or removes it. The keyspace has its
    /// own GC, or is `u32::MAX`.
    pub fn set_min_start_ts(&mut self, keyspace: u32, node: &str, ts: Option<u64>) {
        let key = Bytes::from(format!("{}{MIN_START_TS}{node}", prefix(keyspace)));
        let value = ts.map(|ts| Bytes::from(ts.to_string()));
        self.import_gc_key(&key, value.as_deref());
        match value {
            Some(value) => drop(self.meta.put(key, value)),
            None => drop(self.meta.delete(&Range {
                start: key,
                end: Bytes::new(),
            })),
        }
        self.watched += 1;
    }

    /// Answers `GetGCState`, from the leader's cache if the request excludes barriers.
    pub(crate) fn get_cached_gc_state(
        &mut self,
        now_ms: u64,
        member: usize,
        request: GetGcStateRequest,
    ) -> Result<GetGcStateResponse, GrpcError> {
        let keyspace = self.gc_scope(request.keyspace_scope.as_ref(), false).ok();
        let keyspace = keyspace.filter(|_| request.exclude_gc_barriers);
        let mut response = self.get_gc_state(now_ms, member, request)?;
        if let (Some(keyspace), Some(state)) = (keyspace, &mut response.gc_state) {
            let cached = self.gc.copies.cached.entry(keyspace);
            if let Cached::Stale(ts) = cached.or_insert(Cached::Current) {
                state.txn_safe_point = *ts;
            }
        }
        Ok(response)
    }

    /// Writes the transaction safe points that have moved to their keys.
    pub(crate) fn publish_safe_points(&mut self) {
        let own = self.gc.own.iter().map(|(id, state)| (*id, state));
        for (id, state) in own.chain([(NULL_KEYSPACE, &self.gc.shared)]) {
            let ts = state.txn_safe_point;
            if self.gc.copies.published.insert(id, ts).unwrap_or(0) != ts {
                let key = format!("{}{TXN_SAFE_POINT}", prefix(id));
                self.meta.put(key.into(), ts.to_string().into());
                self.watched += 1;
            }
        }
    }

    /// The entries of the service safe points, for a read that begins in their folder. They are
    /// built on demand, so they have no revisions and no events.
    pub(in crate::cluster::pd) fn service_entries(&self, range: &Range) -> Option<Vec<KeyValue>> {
        let folder = format!("/pd/{}/gc/safe_point/service/", self.cluster_id);
        if !range.start.starts_with(folder.as_bytes()) {
            return None;
        }
        let mut services = self.service_safe_points();
        let worker = self.gc.shared.gc_worker;
        services.extend(worker.map(|ts| (GC_WORKER.to_owned(), ts, i64::MAX)));
        services.sort();
        let entries = services.into_iter().map(|(id, ts, until_s)| KeyValue {
            key: format!("{folder}{id}").into(),
            value: format!(
                r#"{{"service_id":{},"expired_at":{until_s},"safe_point":{ts}}}"#,
                serde_json::Value::from(id.as_str())
            )
            .into(),
            ..KeyValue::default()
        });
        Some(entries.filter(|it| range.contains(&it.key)).collect())
    }

    /// Changes the GC state if a client is about to write one of its keys, or to delete it.
    pub(in crate::cluster::pd) fn import_gc_key(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some((keyspace, key)) = str::from_utf8(key).ok().and_then(split_keyspace) else {
            return;
        };
        let ts = value.and_then(number);
        if let Some(node) = key.strip_prefix(MIN_START_TS) {
            let running = &mut self.gc.of_mut(keyspace).min_start_ts;
            match ts {
                Some(ts) => running.insert(node.to_owned(), ts),
                None => running.remove(node),
            };
        } else if key == TXN_SAFE_POINT {
            self.publish_safe_points();
            // PD fails at its next look at a value that is not a number; here nothing changes.
            let Some(ts) = ts.or(value.is_none_or(<[u8]>::is_empty).then_some(0)) else {
                return;
            };
            let old = std::mem::replace(&mut self.gc.of_mut(keyspace).txn_safe_point, ts);
            self.gc.copies.published.insert(keyspace, ts);
            if let Some(cached @ Cached::Current) = self.gc.copies.cached.get_mut(&keyspace)
                && old != ts
            {
                *cached = Cached::Stale(old);
            }
        }
    }
}

fn prefix(keyspace: u32) -> String {
    match keyspace {
        NULL_KEYSPACE => String::new(),
        id => format!("{KEYSPACE}{id}"),
    }
}

/// The keyspace of a key, and the key without its [`prefix`].
fn split_keyspace(key: &str) -> Option<(u32, &str)> {
    let Some(rest) = key.strip_prefix(KEYSPACE) else {
        return Some((NULL_KEYSPACE, key));
    };
    let (id, key) = rest.split_at(rest.find('/')?);
    Some((id.parse().ok()?, key))
}

fn number(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_safe_point_key_names_its_keyspace() {
        for keyspace in [NULL_KEYSPACE, 7] {
            let key = format!("{}{TXN_SAFE_POINT}", prefix(keyspace));
            assert_eq!(split_keyspace(&key), Some((keyspace, TXN_SAFE_POINT)));
        }
        for other in ["/keyspaces/tidb/x/y", "/keyspaces/tidb/7"] {
            assert_eq!(split_keyspace(other), None);
        }
    }
}
