//! Serves one connection to the cluster of the simulator. It has no listeners: the simulator
//! decides which servers run, and at which addresses.

use std::sync::Arc;

use super::listener::serve_calls;
use super::pd::PdServer;
use super::state::{SharedCluster, Simulator};
use super::store::StoreServer;
use crate::address_book::Node;
use crate::network::Stream;

/// Handles the calls of a connection to a node, until it ends.
pub(crate) async fn serve_simulated(stream: Stream, node: Node, simulator: Box<dyn Simulator>) {
    let (stream, state) = (Box::new(stream), SharedCluster::simulated(simulator));
    match node {
        Node::Store(id) => serve_calls(stream, Arc::new(StoreServer::new(state, id))).await,
        Node::Pd(member) => serve_calls(stream, Arc::new(PdServer::new(state, member))).await,
    }
}
