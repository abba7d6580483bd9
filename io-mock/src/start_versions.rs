//! The versions with which a cluster starts, as all builders collect them.

use crate::cluster::ClusterState;
use crate::cluster::types::StoreId;
use crate::cluster::version::ServerVersion;

/// The versions of a new cluster. Those of single servers have precedence.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartVersions {
    pub(crate) all: Option<ServerVersion>,
    pub(crate) stores: Vec<(StoreId, ServerVersion)>,
    pub(crate) members: Vec<(usize, ServerVersion)>,
    /// Version texts that stores report in place of their own.
    pub(crate) reported: Vec<(StoreId, String)>,
    pub(crate) next_gen: bool,
}

/// Defines the setters of a builder that has a field `versions`. `$if_absent` says what happens to
/// the version of a server that the cluster lacks.
macro_rules! version_setters {
    ($if_absent:literal) => {
        /// Sets the version of all stores and PD members. Accepts a
        /// [`ServerVersion`](crate::ServerVersion), or a string such as `"8.5.7"`. Default:
        /// `master`. With any version, the mock stores no safe points for `watch_gc_safe_points` to
        /// report.
        ///
        /// # Panics
        ///
        /// The text is not a [`ServerVersion`](crate::ServerVersion).
        #[track_caller]
        pub fn server_version(
            mut self,
            version: impl TryInto<$crate::ServerVersion, Error: std::fmt::Display>,
        ) -> Self {
            self.versions.all = Some($crate::ServerVersion::of(version));
            self
        }

        /// Sets the version of one store. Store ids start at 1.
        #[doc = $if_absent]
        ///
        /// # Panics
        ///
        /// The text is not a [`ServerVersion`](crate::ServerVersion).
        #[track_caller]
        pub fn store_version(
            mut self,
            store: $crate::cluster::types::StoreId,
            version: impl TryInto<$crate::ServerVersion, Error: std::fmt::Display>,
        ) -> Self {
            self.versions
                .stores
                .push((store, $crate::ServerVersion::of(version)));
            self
        }

        /// Sets the version of one PD member, counted from 0.
        #[doc = $if_absent]
        ///
        /// # Panics
        ///
        /// The text is not a [`ServerVersion`](crate::ServerVersion).
        #[track_caller]
        pub fn pd_member_version(
            mut self,
            member: usize,
            version: impl TryInto<$crate::ServerVersion, Error: std::fmt::Display>,
        ) -> Self {
            self.versions
                .members
                .push((member, $crate::ServerVersion::of(version)));
            self
        }

        /// Makes PD list a store with any version text. The store behaves as its version does.
        pub fn reported_store_version(
            mut self,
            store: $crate::cluster::types::StoreId,
            text: impl Into<String>,
        ) -> Self {
            self.versions.reported.push((store, text.into()));
            self
        }

        /// Makes the stores collect garbage as next-generation stores do; see
        /// [`ClusterState::set_next_gen`](crate::cluster::ClusterState::set_next_gen).
        pub fn next_gen(mut self) -> Self {
            self.versions.next_gen = true;
            self
        }
    };
}
pub(crate) use version_setters;

impl StartVersions {
    /// Sets the versions. Returns an error for a store or PD member that the cluster lacks, after
    /// it has set those of all others.
    pub(crate) fn apply(&self, cluster: &mut ClusterState) -> Result<(), String> {
        if let Some(version) = self.all {
            cluster.set_server_version(version);
        }
        if self.next_gen {
            cluster.set_next_gen(true);
        }
        let mut result = Ok(());
        for &(store, version) in &self.stores {
            if !cluster.set_store_version(store, version) {
                result = Err(no_store(store));
            }
        }
        for (store, text) in &self.reported {
            if !cluster.report_store_version(*store, text) {
                result = Err(no_store(*store));
            }
        }
        for &(member, version) in &self.members {
            if !cluster.pd_mut().set_member_version(member, version) {
                result = Err(no_member(member));
            }
        }
        result
    }
}

pub(crate) fn no_store(store: StoreId) -> String {
    format!("there is no store {store}; store ids start at 1")
}

pub(crate) fn no_member(member: usize) -> String {
    format!("PD has no member {member}; members are counted from 0")
}
