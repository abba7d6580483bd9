//! Records requests that a correct client never sends. A real TiKV panics on them; here they get an
//! error. With [`Config::record_protocol_violations`](super::Config::record_protocol_violations)
//! they are also recorded, so that a test can fail even if the client ignores the error.
//!
//! A request that can damage an older store without a panic is recorded too, and then executed as
//! that store executes it.

use super::ClusterState;
use super::types::StoreId;

/// The prefixes of these errors.
const MARKERS: [&str; 2] = ["a real TiKV would panic", "invalid max_ts update"];
/// Maximum number of recorded violations.
const KEPT_MAX: usize = 100;

/// A request that a correct client never sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolViolation {
    /// The arrival time of the request.
    pub at_ms: u64,
    /// The store that received it.
    pub store: StoreId,
    /// The name of the request.
    pub command: &'static str,
    /// The error message.
    pub text: String,
}

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// The recorded violations. Empty unless the configuration enables it.
    pub fn protocol_violations(&self) -> &[ProtocolViolation] {
        &self.protocol_violations
    }

    /// Records a violation if an encoded response contains one of these errors.
    pub(crate) fn record_protocol_violation(
        &mut self,
        at_ms: u64,
        store: StoreId,
        command: &'static str,
        answer: &[u8],
    ) {
        if let Some(text) = mistake_in(answer) {
            self.add_protocol_violation(at_ms, store, command, text);
        }
    }

    /// Records a violation.
    pub(super) fn add_protocol_violation(
        &mut self,
        at_ms: u64,
        store: StoreId,
        command: &'static str,
        text: String,
    ) {
        if self.protocol_violations.len() < KEPT_MAX {
            self.protocol_violations.push(ProtocolViolation {
                at_ms,
                store,
                command,
                text,
            });
        }
    }
}

fn mistake_in(answer: &[u8]) -> Option<String> {
    let find = |marker: &&str| memchr::memmem::find(answer, marker.as_bytes());
    let start = MARKERS.iter().find_map(find)?;
    let text = answer.get(start..)?;
    let end = text.iter().position(|byte| byte.is_ascii_control());
    let text = text.get(..end.unwrap_or(text.len()))?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tikv_core::driver::{Driver, Endpoint, Instant, Io, Rpc};
    use tikv_proto::kvrpcpb::{self, Op};

    use crate::cluster::mvcc::max_ts::InvalidMaxTsAction;
    use crate::cluster::tests::{NOW, TestCluster, mutation, ts};
    use crate::cluster::{Config, tests};
    use crate::{Simulation, request};

    #[test]
    fn protocol_violations_are_recorded() {
        let mut b = TestCluster::with(Config {
            record_protocol_violations: true,
            ..Config::default()
        });
        b.cluster.config.invalid_max_ts = InvalidMaxTsAction::Refuse;
        let prewrite = |b: &TestCluster, op| kvrpcpb::PrewriteRequest {
            context: b.to(b"k").0,
            mutations: vec![mutation(op, b"k", b"v")],
            primary_lock: "k".into(),
            start_version: 5,
            ..Default::default()
        };
        let good = prewrite(&b, Op::Put).into();
        request::handle_store_request(&mut b.cluster, tests::NOW, 1, good).expect("an answer");
        assert_eq!(b.cluster.protocol_violations(), []);

        let bad = prewrite(&b, Op::Rollback).into();
        request::handle_store_request(&mut b.cluster, NOW, 1, bad).expect("an answer");
        let far = kvrpcpb::GetRequest {
            context: b.to(b"k").0,
            key: "k".into(),
            version: ts(NOW * 2, 0),
            ..Default::default()
        };
        request::handle_store_request(&mut b.cluster, NOW, 1, far.into()).expect("an answer");
        let kept: Vec<_> = b
            .cluster
            .protocol_violations()
            .iter()
            .map(|m| m.command)
            .collect();
        assert_eq!(kept, ["Prewrite", "Get"]);
        let text = &b.cluster.protocol_violations()[0].text;
        assert!(
            text.starts_with("a real TiKV would panic: mismatch Op"),
            "{text}"
        );
    }

    #[test]
    fn protocol_violation_fails_the_simulation() {
        let failure = Simulation::seed(1).try_run(async |sim| {
            let (store, context) = sim.with_cluster(|cluster, _| {
                let region = cluster.regions().iter().next().expect("a region");
                let leader = region.leader_peer().copied().expect("a leader");
                let store = cluster.store(leader.store_id).expect("a store");
                let address = store.meta.address.as_str();
                let context = kvrpcpb::Context {
                    region_id: region.meta.id,
                    region_epoch: region.meta.region_epoch,
                    peer: Some(leader),
                    ..Default::default()
                };
                (Endpoint::store(leader.store_id, address), context.into())
            });
            let driver: Arc<dyn Driver> = Arc::new(sim.driver());
            let command = kvrpcpb::RawGetKeyTtlRequest::default().into();
            let rpc = Rpc::new(&store, &command, Instant::FAR_FUTURE).with_context(&context);
            let _ = Io::new(&driver, "ttl").send(rpc).await;
            Ok(())
        });
        let failure = failure.expect_err("a store without TTL would have crashed");
        let text = failure.to_string();
        assert!(text.contains("request that would panic TiKV"), "{text}");
    }
}
