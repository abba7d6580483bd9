//! Which stores there are, at which addresses, and which regions have peers on them.
//!
//! A store may take over the address that another one has left, so a client with an old address
//! reaches the wrong store, which refuses the request.

use std::ops::RangeInclusive;
use std::time::Duration;

use tikv_proto::metapb::{PeerRole, StoreState};

use crate::address_book::{AddressBook, Node};
use crate::cluster::region::{RegionId, StoreId};
use crate::sim::fault_plan::list::Fault;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::transport::network::Outage;
use crate::sim::state::{Event, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const LEAVING: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(2);
/// Faults add no store if there are so many.
const STORES_MAX: usize = 7;

impl SimState {
    pub(crate) fn inject_topology_fault(&mut self, fault: Fault) {
        match fault {
            Fault::AddRemovePeer => self.add_or_remove_peer(),
            Fault::RelocateRegion => self.relocate_some_region(),
            Fault::StoreAddressChange => self.change_store_address(),
            Fault::AddRemoveStore => match self.fault_events.rng(fault).bool() {
                true => self.add_store(),
                false => self.take_store_offline(),
            },
            _ => {}
        }
    }

    /// The stores that are not tombstones.
    pub(crate) fn live_stores(&self) -> Vec<StoreId> {
        let lives = |store: &StoreId| {
            let store = self.cluster.store(*store);
            store.is_some_and(|store| store.meta.state() != StoreState::Tombstone)
        };
        self.cluster.store_ids().filter(lives).collect()
    }

    pub(crate) fn pick_running_store(&mut self, fault: Fault) -> Option<StoreId> {
        let mut up = self.live_stores();
        up.retain(|&store| self.cluster.is_up(store));
        self.fault_events.rng(fault).choose(&up).copied()
    }

    /// Updates the addresses at which nodes are reached.
    pub(crate) fn refresh_addresses(&mut self) {
        self.nodes = AddressBook::of(&self.cluster);
    }

    /// Adds a follower to a region, or removes one.
    fn add_or_remove_peer(&mut self) {
        let now_ms = self.now_ms();
        let alive = self.live_stores();
        let Some(id) = self.pick_region(Fault::AddRemovePeer) else {
            return;
        };
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        let (with, without): (Vec<StoreId>, Vec<StoreId>) = alive
            .into_iter()
            .partition(|&store| region.peer_of_store(store).is_some());
        let followers: Vec<StoreId> = with
            .into_iter()
            .filter(|&store| region.leader.is_some_and(|leader| leader != store))
            .collect();
        let rng = self.fault_events.rng(Fault::AddRemovePeer);
        let gets = rng.bool();
        let (from, what) = match gets {
            true => (without, "gets a peer on"),
            false => (followers, "loses its peer on"),
        };
        let Some(&store) = rng.choose(&from) else {
            return;
        };
        let done = match gets {
            true => self.cluster.add_peer(now_ms, id, store, PeerRole::Voter) != 0,
            false => self.cluster.remove_peer(now_ms, id, store),
        };
        if done {
            self.recorder
                .log(self.now, || format!("r{id} {what} s{store}"));
            self.recorder.hit(CoveragePoint::PeerAddedOrRemoved);
            self.after_region_change(&[id]);
        }
    }

    /// Moves all peers of a region to other stores.
    fn relocate_some_region(&mut self) {
        let Some(id) = self.pick_region(Fault::RelocateRegion) else {
            return;
        };
        let mut stores = self.live_stores();
        stores.retain(|&store| self.cluster.is_up(store) && !self.is_isolated(store));
        let Some(region) = self.cluster.region(id) else {
            return;
        };
        // Stores that have a peer already complete the number.
        let (mut to, mut back): (Vec<StoreId>, Vec<StoreId>) = stores
            .into_iter()
            .partition(|&store| region.peer_of_store(store).is_none());
        back.retain(|&store| region.leader != Some(store));
        let (count, leads) = (region.meta.peers.len().min(3), region.leader.is_some());
        while to.len() < count && !back.is_empty() {
            let rng = self.fault_events.rng(Fault::RelocateRegion);
            let place = rng.index(back.len());
            to.push(back.swap_remove(place));
        }
        if leads {
            self.relocate_region(id, &to);
        }
    }

    fn relocate_region(&mut self, id: RegionId, to: &[StoreId]) {
        let now_ms = self.now_ms();
        for &store in to {
            self.cluster.add_peer(now_ms, id, store, PeerRole::Voter);
        }
        let can_lead = |store: &&StoreId| {
            let region = self.cluster.region(id);
            region.is_some_and(|region| self.can_lead(region, **store))
        };
        let Some(&other) = to.iter().find(can_lead) else {
            self.after_region_change(&[id]);
            return;
        };
        self.cluster.transfer_leader(now_ms, id, other);
        let region = self.cluster.region(id);
        let peers = region.map(|region| region.meta.peers.clone());
        for peer in peers.unwrap_or_default() {
            if !to.contains(&peer.store_id) {
                self.cluster.remove_peer(now_ms, id, peer.store_id);
            }
        }
        self.recorder
            .log(self.now, || format!("r{id} moves to stores {to:?}"));
        self.recorder.hit(CoveragePoint::RegionMoved);
        self.after_region_change(&[id]);
    }

    /// Restarts a store with another address. Another store may take over the old one.
    fn change_store_address(&mut self) {
        let fault = Fault::StoreAddressChange;
        let Some(store) = self
            .pick_running_store(fault)
            .filter(|&store| self.keeps_quorum_without(store))
        else {
            return;
        };
        let address = self.faults.pick_address(self.fault_events.rng(fault));
        self.change_address(store, address);
        let other = self
            .pick_running_store(fault)
            .filter(|&other| self.keeps_quorum_without(other));
        if let Some(other) = other
            && self.fault_events.rng(fault).bool()
            && let Some(address) = self.faults.free_addresses.pop()
        {
            self.change_address(other, address);
            self.recorder.hit(CoveragePoint::AddressReused);
        }
    }

    fn change_address(&mut self, store: StoreId, address: String) {
        self.stop_store(store);
        self.recorder
            .log(self.now, || format!("s{store} gets the address {address}"));
        self.recorder.hit(CoveragePoint::StoreAddressChanged);
        if let Some(moved) = self.cluster.store_mut(store) {
            let old = std::mem::replace(&mut moved.meta.address, address);
            moved.meta.peer_address.clone_from(&moved.meta.address);
            self.faults.free_addresses.push(old);
        }
        self.refresh_addresses();
    }

    fn add_store(&mut self) {
        let now_ms = self.now_ms();
        if self.live_stores().len() >= STORES_MAX {
            return;
        }
        let oldest = self.oldest_store_version();
        let store = self.cluster.add_store(now_ms);
        // A client can't know of an older store before it has joined.
        if self.cluster.store_version(store) != oldest {
            self.cluster.set_store_version(store, oldest);
        }
        let rng = self.fault_events.rng(Fault::AddRemoveStore);
        let address = self.faults.pick_address(rng);
        if let Some(new) = self.cluster.store_mut(store) {
            new.meta.address.clone_from(&address);
            new.meta.peer_address = address;
        }
        self.refresh_addresses();
        self.recorder.log(self.now, || format!("s{store} joins"));
        self.recorder.hit(CoveragePoint::StoreJoined);
        let regions: Vec<RegionId> = self.cluster.regions().ids().collect();
        for id in regions {
            if self.fault_events.rng(Fault::AddRemoveStore).bool()
                && self.cluster.add_peer(now_ms, id, store, PeerRole::Voter) != 0
            {
                self.after_region_change(&[id]);
            }
        }
    }

    fn take_store_offline(&mut self) {
        let store = self.pick_running_store(Fault::AddRemoveStore);
        // The remaining stores must survive another failure.
        let Some(store) = store.filter(|_| self.live_stores().len() > 2) else {
            return;
        };
        if self.cluster.set_store_offline(store) {
            self.recorder
                .log(self.now, || format!("s{store} goes offline"));
            let after = self.rng.duration(LEAVING);
            let end = FaultEffect::RemoveStore(store);
            self.schedule(after, Event::FaultEffect(end));
        }
    }

    /// Removes an offline store after its regions have moved to others.
    pub(crate) fn remove_store(&mut self, store: StoreId) {
        let now_ms = self.now_ms();
        let regions = self.cluster.regions().iter();
        let on_it = regions.filter(|region| region.peer_of_store(store).is_some());
        let on_it: Vec<RegionId> = on_it.map(|region| region.meta.id).collect();
        let mut others = self.live_stores();
        others.retain(|&other| {
            other != store && self.cluster.is_up(other) && !self.is_isolated(other)
        });
        for &id in &on_it {
            for &other in &others {
                self.cluster.add_peer(now_ms, id, other, PeerRole::Voter);
            }
        }
        let address = self.cluster.store(store).map(|it| it.meta.address.clone());
        if self.cluster.is_up(store) && others.len() > 1 && self.cluster.remove_store(now_ms, store)
        {
            self.recorder
                .log(self.now, || format!("s{store} is removed"));
            self.recorder.hit(CoveragePoint::StoreRemoved);
            self.faults.free_addresses.extend(address);
            self.take_down(Node::Store(store), Outage::ConnectionRefused);
            self.refresh_addresses();
            if self.rng.bool() {
                let after = self.rng.duration(LEAVING);
                let end = FaultEffect::RemoveTombstones;
                self.schedule(after, Event::FaultEffect(end));
            }
        } else {
            self.cluster.set_store_up(store);
        }
        self.after_region_change(&on_it);
    }

    pub(crate) fn remove_tombstones(&mut self) {
        self.cluster.remove_tombstones();
        self.refresh_addresses();
    }

    /// Keeps removed stores unreachable.
    pub(crate) fn keep_tombstones_unreachable(&mut self) {
        let alive = self.live_stores();
        let stores: Vec<StoreId> = self.cluster.store_ids().collect();
        for store in stores {
            if !alive.contains(&store) {
                self.take_down(Node::Store(store), Outage::ConnectionRefused);
            }
        }
    }

    pub(crate) fn repair_stores(&mut self) {
        for store in self.live_stores() {
            self.cluster.set_store_up(store);
            if let Some(closing) = self.cluster.store_mut(store) {
                closing.load.closing = false;
            }
        }
    }
}
