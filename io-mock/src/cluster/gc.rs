//! GC: deletes old versions. TiKV asks PD for the safe point every ten seconds; here GC runs when
//! it is called.
//!
//! As in TiKV, reads are not checked against the safe point: a read below it may miss versions.
//! [`Config::fail_reads_below_gc`](super::Config::fail_reads_below_gc) makes such reads fail.

use bytes::Bytes;
use tikv_proto::kvrpcpb::ApiVersion;

use super::ClusterState;
use super::key::Key;
use super::mvcc::engine::Modify;
use super::mvcc::write_record::WriteKind;

impl ClusterState {
    /// Deletes the versions that no read at or above the safe point can see.
    pub fn run_gc_to(&mut self, safe_point: u64) {
        self.gc_ran_up_to = self.gc_ran_up_to.max(safe_point);
        self.collect(|_| safe_point);
    }

    /// Sets whether the stores collect garbage as next-generation stores do: in a keyspace with
    /// keyspace-level GC, by the safe point of that keyspace. No other behaviour of such stores is
    /// simulated.
    pub fn set_next_gen(&mut self, next_gen: bool) {
        self.next_gen = next_gen;
    }

    /// Runs GC up to the cluster's GC safe point, and returns it. It also applies to keyspaces with
    /// keyspace-level GC, unless the stores are of the [next generation](Self::set_next_gen).
    pub fn run_gc(&mut self) -> u64 {
        let shared = self.pd.gc().gc_safe_point;
        if !self.next_gen || self.config.api_version != ApiVersion::V2 {
            self.run_gc_to(shared);
            return shared;
        }
        let own = self.pd.keyspace_level_safe_points();
        let lowest = own.values().copied().fold(shared, u64::min);
        self.gc_ran_up_to = self.gc_ran_up_to.max(lowest);
        self.collect(|key| {
            let own = keyspace_of(key).and_then(|keyspace| own.get(&keyspace));
            own.copied().unwrap_or(shared)
        });
        shared
    }

    /// Runs GC with a safe point for each key.
    fn collect(&mut self, safe_point: impl Fn(&Key) -> u64) {
        let all = Bytes::new();
        let mut changes = Vec::new();
        for (key, history) in self.engine.histories(&all, &all) {
            let mut covered = false;
            for (commit_ts, write) in history.from(safe_point(key)) {
                let keep = !covered && write.kind == WriteKind::Put;
                covered |= matches!(write.kind, WriteKind::Put | WriteKind::Delete);
                if keep {
                    continue;
                }
                changes.push(Modify::DeleteWrite(key.clone(), commit_ts));
                // Checkers need the values of deleted versions.
                let goes = write.short_value.is_none() && !self.config.record_applied_writes;
                if write.kind == WriteKind::Put && goes {
                    changes.push(Modify::DeleteValue(key.clone(), write.start_ts));
                }
            }
        }
        for change in changes {
            self.engine.apply(change);
        }
    }
}

/// The keyspace of a key in API v2: the three bytes after the mode prefix.
fn keyspace_of(key: &Key) -> Option<u32> {
    match key.encoded().as_ref() {
        [b'x', a, b, c, ..] => Some(u32::from_be_bytes([0, *a, *b, *c])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::ApiVersion;

    use crate::cluster::Config;
    use crate::cluster::tests::{NOW, TestCluster};

    fn write(b: &mut TestCluster, k: &[u8]) {
        for start_ts in [5, 8] {
            b.must_prewrite_put(k, b"v", k, start_ts);
            b.must_commit(k, start_ts, start_ts + 1);
        }
    }

    #[test]
    fn gc_removes_versions_only_up_to_the_safe_point_in_pd() {
        let mut b = TestCluster::new();
        write(&mut b, b"k");
        assert_eq!(b.cluster.run_gc(), 0);
        b.must_get(b"k", 7, b"v");
        let reached = b.cluster.pd_mut().advance_safe_points(NOW, 10);
        assert_eq!(reached, Ok(10));
        b.must_get(b"k", 7, b"v");
        assert_eq!(b.cluster.run_gc(), 10);
        b.must_get_none(b"k", 7);
        b.must_get(b"k", 10, b"v");
    }

    #[test]
    fn keyspace_level_gc_has_its_own_safe_point_only_on_next_generation_stores() {
        let mut b = TestCluster::with(Config {
            api_version: ApiVersion::V2,
            ..Config::default()
        });
        let own = [("gc_management_type", "keyspace_level")];
        let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let created = b.cluster.create_keyspace(NOW, "own", own.into());
        let [_, a, z, c] = created.expect("it is new").to_be_bytes();
        let (kept, gone) = ([b'x', a, z, c, b'k'], *b"x\0\0\0k");
        write(&mut b, &kept);
        write(&mut b, &gone);
        b.cluster
            .pd_mut()
            .advance_safe_points(NOW, 10)
            .expect("nothing is in the way");
        b.cluster.set_next_gen(true);
        b.cluster.run_gc();
        b.must_get_none(&gone, 7);
        b.must_get(&kept, 7, b"v");
        b.cluster.set_next_gen(false);
        b.cluster.run_gc();
        b.must_get_none(&kept, 7);
    }

    #[test]
    fn reads_below_gc_fail_with_api_v2_as_well() {
        let mut b = TestCluster::with(Config {
            api_version: ApiVersion::V2,
            fail_reads_below_gc: true,
            ..Config::default()
        });
        let k = b"x\0\0\0k";
        write(&mut b, k);
        let advanced = b.cluster.pd_mut().advance_safe_points(NOW, 10);
        advanced.expect("nothing is in the way");
        b.must_get(k, 7, b"v");
        b.cluster.run_gc();
        assert!(b.must_get_err(k, 7).abort.contains("GC safe point"));
        b.must_get(k, 10, b"v");
    }
}
