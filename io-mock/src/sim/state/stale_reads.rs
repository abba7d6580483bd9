//! Finds the stale reads that TiKV itself gets wrong.
//!
//! A leader serves a stale read above its safe timestamp without raising `max_ts`, so a later async
//! commit can end up below the read. A client avoids that by sending an ordinary read to the
//! leader, which it can only do if it knows the leader. See "Options that weaken isolation" in
//! `docs/src/locking.md`.

use bytes::Bytes;
use tikv_proto::kvrpcpb::Context;

use crate::address_book::Node;
use crate::check::Violation;
use crate::request;
use crate::sim::state::SimState;
use crate::sim::trace::describe::RequestRef;

const RETRY: &str = "retry_";

/// A stale read that a leader has served above its safe timestamp, to a client that took it for a
/// follower.
#[cfg_attr(not(feature = "workloads"), allow(dead_code))]
pub(crate) struct ReadOnUnknownLeader {
    pub(crate) ts: u64,
    /// The encoded bounds of the region.
    start: Bytes,
    end: Bytes,
    /// The number of writes that the cluster had applied.
    writes_before: usize,
}

impl SimState {
    /// Looks at a request that a node is about to execute: notes such a read, and reports one that
    /// the client has meant for the leader.
    pub(crate) fn note_stale_read(&mut self, node: Node, asked: RequestRef<'_>) {
        if let Some(context) = asked.context.filter(|context| context.stale_read)
            && let Some(region) = self.cluster.region(context.region_id)
            && let Some(leader) = region.leader.filter(|leader| Node::Store(*leader) == node)
            && let Some(ts) = request::read_version(asked.command)
            && !region.has_all_data_up_to(leader, ts)
        {
            match assumed_role(context) {
                Some("follower") => {
                    let read = ReadOnUnknownLeader {
                        ts,
                        start: region.meta.start_key.clone(),
                        end: region.meta.end_key.clone(),
                        writes_before: self.cluster.applied_writes().len(),
                    };
                    self.faults.reads_on_unknown_leaders.push(read);
                }
                // Before a retry, the client may learn of another leader after it has named the
                // role.
                Some("leader") if !context.request_source.starts_with(RETRY) => {
                    let detail = format!("s{leader} got {asked}, above its safe timestamp");
                    let violation = Violation::new("stale read sent to the leader", detail);
                    self.protocol_checks.report(violation);
                }
                _ => {}
            }
        }
    }

    /// The timestamps of such reads whose region has got a commit at or below them afterwards.
    #[cfg(any(test, feature = "workloads"))]
    pub(crate) fn stale_reads_overtaken(&self) -> std::collections::BTreeSet<u64> {
        let is_overtaken = |read: &&ReadOnUnknownLeader| {
            let mut later = self.cluster.applied_writes()[read.writes_before..].iter();
            later.any(|write| {
                let key = write.key.encoded();
                let is_inside = *key >= read.start && (read.end.is_empty() || *key < read.end);
                is_inside && write.commit_ts <= read.ts
            })
        };
        let reads = self.faults.reads_on_unknown_leaders.iter();
        reads.filter(is_overtaken).map(|read| read.ts).collect()
    }
}

/// The role that the client has assumed of the replica. It is in the source of a read whose caller
/// has named one: `stale_ROLE_NAME` at first, `retry_stale_FIRST_ROLE_NAME` later.
fn assumed_role(context: &Context) -> Option<&str> {
    let source = &context.request_source;
    let (source, skipped) = match source.strip_prefix(RETRY) {
        Some(retry) => (retry, 1),
        None => (source.as_str(), 0),
    };
    let roles = source.strip_prefix("stale_").unwrap_or(source);
    let role = roles.split('_').nth(skipped);
    role.filter(|role| matches!(*role, "leader" | "follower"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_names_the_role_of_the_replica() {
        for (source, role) in [
            ("stale_leader_external_app", Some("leader")),
            ("stale_follower_external_app", Some("follower")),
            ("retry_stale_follower_leader_external_app", Some("leader")),
            ("retry_stale_leader_follower_external_app", Some("follower")),
            ("", None),
        ] {
            let context = Context {
                request_source: source.into(),
                ..Default::default()
            };
            assert_eq!(assumed_role(&context), role, "{source}");
        }
    }
}
