//! The version that each store runs, and upgrades.

use std::collections::BTreeMap;

use crate::cluster::ClusterState;
use crate::cluster::types::StoreId;
use crate::cluster::version::{Feature, MASTER_REPORTS, ServerVersion};

/// The versions of all stores.
#[derive(Clone, Debug, Default)]
pub(in crate::cluster) struct StoreVersions {
    /// The version of the stores without an entry in `by_store`, and of new ones.
    default: ServerVersion,
    by_store: BTreeMap<StoreId, ServerVersion>,
}

impl ClusterState {
    /// Sets the version of all stores and PD members, and of those that are added later. Restarts
    /// nothing. A changed [`Config::store_version`](crate::cluster::Config::store_version) remains
    /// the text that stores report.
    pub fn set_server_version(&mut self, version: ServerVersion) {
        self.store_versions = StoreVersions {
            default: version,
            by_store: BTreeMap::new(),
        };
        let reported = self.default_reported_version();
        for store in self.stores.values_mut() {
            store.meta.version.clone_from(&reported);
        }
        self.pd.set_version(version);
    }

    /// The version that a store runs.
    pub fn store_version(&self, store: StoreId) -> ServerVersion {
        let own = self.store_versions.by_store.get(&store);
        own.copied().unwrap_or(self.store_versions.default)
    }

    /// Sets the version that a store runs and reports, without a restart. Returns `false` if there
    /// is no such store.
    pub fn set_store_version(&mut self, store: StoreId, version: ServerVersion) -> bool {
        let exists = self.report_store_version(store, &version.reported());
        if exists {
            self.store_versions.by_store.insert(store, version);
        }
        exists
    }

    /// Sets the version text that PD lists for a store. The store behaves as before. Returns
    /// `false` if there is no such store.
    pub fn report_store_version(&mut self, store: StoreId, text: &str) -> bool {
        let store = self.stores.get_mut(&store);
        store.map(|it| it.meta.version = text.to_owned()).is_some()
    }

    /// Restarts a store with another version, which may be an older one. Its regions elect leaders
    /// on other stores. Returns `false` if there is no such store.
    pub fn upgrade_store(&mut self, now_ms: u64, store: StoreId, version: ServerVersion) -> bool {
        let exists = self.set_store_version(store, version);
        if exists {
            self.restart_store(now_ms, store);
        }
        exists
    }

    /// Restarts all PD members and then all stores with another version. Those that are added later
    /// have it too.
    pub fn upgrade(&mut self, now_ms: u64, version: ServerVersion) {
        for member in 0..self.pd.members().len() {
            self.pd.upgrade_member(now_ms, member, version);
        }
        for store in self.store_ids().collect::<Vec<_>>() {
            self.upgrade_store(now_ms, store, version);
        }
        self.store_versions.default = version;
        self.pd.set_version(version);
    }

    pub(crate) fn store_has(&self, store: StoreId, feature: Feature) -> bool {
        self.store_version(store).has(feature)
    }

    /// The version text of a new store.
    pub(crate) fn default_reported_version(&self) -> String {
        match self.config.store_version == MASTER_REPORTS {
            true => self.store_versions.default.reported(),
            false => self.config.store_version.clone(),
        }
    }
}
