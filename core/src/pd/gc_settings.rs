//! The settings that say which safe points apply to a client, and the one that it may have to
//! restore. `keyspaces` loads the settings, and `gc` sends the requests that depend on them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tikv_proto::keyspacepb::KeyspaceMeta;

use crate::base::Timestamp;

/// The setting that says whether a keyspace has its own safe points.
const GC_MANAGEMENT_TYPE: &str = "gc_management_type";

/// The garbage collection of the client's keyspace. The default is that of a client without one.
#[derive(Default)]
pub(super) struct GcSettings {
    has_own_gc: AtomicBool,
    may_have_own_gc: AtomicBool,
    /// The highest safe point in PD's metadata that this client has overwritten.
    overwritten: AtomicU64,
}

impl GcSettings {
    /// Applies the configuration of the client's keyspace, which can change while it runs.
    pub(super) fn on_keyspace_loaded(&self, meta: &KeyspaceMeta) {
        self.has_own_gc.store(has_own_gc(meta), Ordering::Relaxed);
        self.may_have_own_gc
            .store(may_have_own_gc(meta), Ordering::Relaxed);
    }

    /// Whether the keyspace is configured to have its own safe points.
    pub(super) fn has_own_gc(&self) -> bool {
        self.has_own_gc.load(Ordering::Relaxed)
    }

    /// Whether the keyspace has its own safe points for some versions of PD, or for its collector.
    pub(super) fn may_have_own_gc(&self) -> bool {
        self.may_have_own_gc.load(Ordering::Relaxed)
    }

    /// Records the value that a write of the safe point has replaced.
    pub(super) fn on_overwritten(&self, safe_point: Timestamp) {
        self.overwritten
            .fetch_max(safe_point.as_u64(), Ordering::Relaxed);
    }

    /// The safe point that is in effect if PD's metadata has `saved`. An earlier attempt may have
    /// overwritten a higher value, and failed to write it back.
    pub(super) fn effective_safe_point(&self, saved: Timestamp) -> Timestamp {
        saved.max(self.overwritten.load(Ordering::Relaxed).into())
    }
}

/// Whether a keyspace is configured to have its own safe points.
pub(super) fn has_own_gc(meta: &KeyspaceMeta) -> bool {
    let kind = meta.config.get(GC_MANAGEMENT_TYPE);
    kind.is_some_and(|kind| kind == "keyspace_level")
}

/// Collectors also follow an older setting. PD's server does so only in later builds of `master`.
/// (PD Go client: `IsKeyspaceUsingKeyspaceLevelGC`)
pub(super) fn may_have_own_gc(meta: &KeyspaceMeta) -> bool {
    let version = meta.config.get("safe_point_version");
    if meta.config.contains_key(GC_MANAGEMENT_TYPE) {
        has_own_gc(meta)
    } else {
        version.is_some_and(|version| version == "v2")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_setting_counts_only_without_the_newer_one() {
        let own = (GC_MANAGEMENT_TYPE, "keyspace_level");
        let unified = (GC_MANAGEMENT_TYPE, "unified");
        let older = ("safe_point_version", "v2");
        // One value for all rows: each load replaces the settings of the previous one.
        let settings = GcSettings::default();
        for (config, expected) in [
            (vec![own], (true, true)),
            (vec![], (false, false)),
            (vec![older], (false, true)),
            (vec![older, unified], (false, false)),
            (vec![("safe_point_version", "v1")], (false, false)),
        ] {
            let entries = config
                .iter()
                .map(|&(key, value)| (key.into(), value.into()));
            settings.on_keyspace_loaded(&KeyspaceMeta {
                config: entries.collect(),
                ..Default::default()
            });
            let found = (settings.has_own_gc(), settings.may_have_own_gc());
            assert_eq!(found, expected, "{config:?}");
        }
    }

    #[test]
    fn an_overwritten_safe_point_stays_in_effect() {
        let settings = GcSettings::default();
        assert_eq!(settings.effective_safe_point(5.into()).as_u64(), 5);
        settings.on_overwritten(9.into());
        settings.on_overwritten(7.into());
        assert_eq!(settings.effective_safe_point(5.into()).as_u64(), 9);
        assert_eq!(settings.effective_safe_point(12.into()).as_u64(), 12);
    }
}
