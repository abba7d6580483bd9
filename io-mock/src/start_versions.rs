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

impl StartVersions {
    /// Sets the versions. Returns an error for a store or PD member that the cluster lacks, after it
    /// has set those of all others.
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
