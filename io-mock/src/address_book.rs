//! The addresses of the stores and members of PD.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tikv_proto::metapb::StoreState;

use crate::cluster::ClusterState;
use crate::cluster::store::Store;

/// A process that serves requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Node {
    /// A store, by its id.
    Store(u64),
    /// A member of PD, counted from 0.
    Pd(usize),
}

#[cfg(feature = "sim")]
impl Node {
    /// A number that identifies the node among all nodes.
    pub(crate) fn number(self) -> u64 {
        match self {
            Node::Store(id) => id << 1,
            Node::Pd(member) => (member as u64) << 1 | 1,
        }
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Node::Store(id) => write!(f, "s{id}"),
            Node::Pd(member) => write!(f, "pd{member}"),
        }
    }
}

/// Maps addresses of stores and URLs of PD's members to nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook {
    by_address: BTreeMap<Arc<str>, Node>,
}

impl AddressBook {
    pub(crate) fn of(cluster: &ClusterState) -> Self {
        let stores = cluster.store_ids().filter_map(|id| {
            // A new store may use the address of a tombstone store.
            let alive = |store: &&Store| store.meta.state() != StoreState::Tombstone;
            let store = cluster.store(id).filter(alive)?;
            Some((Arc::from(store.meta.address.as_str()), Node::Store(id)))
        });
        let members = cluster
            .pd()
            .members()
            .iter()
            .enumerate()
            .flat_map(|(member, known)| {
                known
                    .client_urls
                    .iter()
                    .map(move |url| (Arc::from(url.as_str()), Node::Pd(member)))
            });
        AddressBook {
            by_address: stores.chain(members).collect(),
        }
    }

    /// Adds the present addresses. Earlier ones stay, unless another node has taken them.
    pub(crate) fn extend(&mut self, cluster: &ClusterState) {
        self.by_address.extend(AddressBook::of(cluster).by_address);
    }

    pub(crate) fn find(&self, address: &str) -> Option<Node> {
        self.by_address.get(address).copied()
    }

    /// The addresses that a client connects to.
    pub(crate) fn pd_endpoints(&self) -> Vec<String> {
        self.by_address
            .iter()
            .filter(|(_, node)| matches!(node, Node::Pd(_)))
            .map(|(url, _)| url.to_string())
            .collect()
    }
}
