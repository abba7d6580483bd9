//! Builds a cached region from the data of PD or a store: its usable peers and its leader.
//!
//! Unusable peers are left out. If another peer is usable, the peers on unresolved stores are left
//! out too, so that no request waits for all stores to be resolved. (client-go: `newRegion`)

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64};

use bytes::{BufMut, BytesMut};
use tikv_proto::metapb;

use super::{
    Buckets, CachedRegion, Flag, NO_PROXY, REASON_NONE, RegionPeer, RegionTtl, RegionVerId,
    ShortKey,
};
use crate::base::{Error, Instant, Key, KeyRange, Mutex, TransportError};
use crate::routing::store::{Engine, ResolveState, StoreTable};

/// A region as PD described it, with its bounds already decoded to the caller's keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionData {
    /// Id, epoch and peers. The bounds in it are not read.
    pub(crate) meta: metapb::Region,
    pub(crate) range: KeyRange,
    /// The leader, if PD knows it. A peer with id 0 means none.
    pub(crate) leader: Option<metapb::Peer>,
    /// Peers from which the region's leader has received no message for a while.
    pub(crate) down: Vec<metapb::Peer>,
    /// Peers that lag behind the leader. The cache ignores them.
    pub(crate) pending: Vec<metapb::Peer>,
    pub(crate) buckets: Option<Arc<Buckets>>,
}

/// The reason why PD's data yields no usable region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BuildError {
    /// PD named no peer at all.
    #[error("region {0} has no peers")]
    NoPeers(u64),
    /// Every peer is down, removed, a witness, or not on a TiKV store.
    #[error(transparent)]
    NoAvailablePeers(Error),
    /// All usable peers are on unresolved stores: resolve these, then build again.
    #[error("region {region} has only peers on unknown stores {stores:?}")]
    Unresolved { region: u64, stores: Vec<u64> },
}

impl RegionData {
    /// The unresolved stores of this region. Resolve them before [`CachedRegion::build`], which
    /// leaves out their peers. Adds unknown stores to `stores`.
    pub(crate) fn unresolved_stores(&self, stores: &StoreTable) -> Vec<u64> {
        let mut unresolved = Vec::new();
        for peer in &self.meta.peers {
            let store = stores.get_or_add(peer.store_id);
            if store.resolve_state() == ResolveState::Unresolved {
                unresolved.push(peer.store_id);
            }
        }
        unresolved
    }

    /// The peers that a cached region would have: those on TiKV, then the others.
    pub(crate) fn usable_peers(&self, stores: &StoreTable) -> Vec<metapb::Peer> {
        let UsablePeers { tikv, others, .. } = UsablePeers::among(self, stores);
        tikv.iter().map(|own| own.peer).chain(others).collect()
    }

    /// The cause for a region with [no available peers](BuildError::NoAvailablePeers). PD has only
    /// reported their state, so the error is that of the leader's store, and lists all peers.
    fn outage_cause(&self, stores: &StoreTable) -> Error {
        let peers = self.describe_peers(stores, &[]);
        let message = format!(
            "region {} has no available peers: {peers}; if these stores are lost, the region needs \
             PD's online unsafe recovery",
            self.meta.id
        );

        let leader = self.known_leader().or(self.meta.peers.first());
        let store = stores.get_or_add(leader.map_or(0, |peer| peer.store_id));
        let address = store.address().filter(|it| !it.is_empty());
        let error = TransportError::Connect {
            address: address.unwrap_or_else(|| "the store".into()),
            message: message.into(),
        };
        let mut cause = error.at(Some(store.id()));
        if let Error::Transport(failure) = &mut cause {
            failure.region = Some(self.meta.id);
        }
        cause
    }

    /// The state of each peer that is not among the `usable` ones.
    fn describe_peers(&self, stores: &StoreTable, usable: &[RegionPeer]) -> String {
        let is_left_out = |peer: &&metapb::Peer| usable.iter().all(|it| it.peer.id != peer.id);
        let describe = |peer: &metapb::Peer| {
            let state = match stores.get_or_add(peer.store_id).resolve_state() {
                ResolveState::Tombstone => "has been removed from the cluster",
                _ if self.is_down(peer) => "is down",
                _ if peer.is_witness => "has only a witness",
                ResolveState::Unresolved => "has no known address",
                ResolveState::Resolved | ResolveState::NeedCheck => "is not TiKV",
            };
            format!("store {} {state}", peer.store_id)
        };
        let left_out = self.meta.peers.iter().filter(is_left_out);
        Vec::from_iter(left_out.map(describe)).join(", ")
    }

    fn is_down(&self, peer: &metapb::Peer) -> bool {
        self.down.iter().any(|down| is_same_peer(down, peer))
    }

    /// The leader, if PD reported one.
    pub(crate) fn known_leader(&self) -> Option<&metapb::Peer> {
        self.leader.as_ref().filter(|leader| leader.id != 0)
    }
}

impl CachedRegion {
    /// Builds a region from PD's data.
    ///
    /// # Errors
    ///
    /// The region has no peers, no peer is usable, or the stores of all candidates are unresolved.
    pub(crate) fn build(
        data: RegionData,
        stores: &StoreTable,
        ttl: RegionTtl,
        now: Instant,
    ) -> Result<Arc<CachedRegion>, BuildError> {
        let ver_id = RegionVerId::of(&data.meta);
        if data.meta.peers.is_empty() {
            return Err(BuildError::NoPeers(ver_id.id));
        }
        let usable = UsablePeers::among(&data, stores);
        if usable.tikv.is_empty() {
            return Err(if usable.unresolved.is_empty() {
                BuildError::NoAvailablePeers(data.outage_cause(stores))
            } else {
                BuildError::Unresolved {
                    region: ver_id.id,
                    stores: usable.unresolved,
                }
            });
        }

        let leader = data.known_leader().and_then(|leader| {
            usable
                .tikv
                .iter()
                .position(|own| is_same_peer(&own.peer, leader))
        });
        let mut flags = 0;
        if !data.down.is_empty() || !usable.unresolved.is_empty() {
            flags |= Flag::ExpireAfterTtl as u8;
        }
        if leader.is_none() {
            flags |= Flag::Leaderless as u8;
        }

        let has_left_out = usable.tikv.len() + usable.others.len() < data.meta.peers.len();
        let left_out = has_left_out.then(|| Arc::new(data.describe_peers(stores, &usable.tikv)));
        let range = in_one_buffer(&data.range);
        Ok(Arc::new(CachedRegion {
            expires: AtomicU64::new(ttl.fresh(ver_id.id, now).as_nanos()),
            leader: AtomicU32::new(leader.unwrap_or(0) as u32),
            flags: AtomicU8::new(flags),
            reason: AtomicU8::new(REASON_NONE),
            ttl,
            short_end: ShortKey::new(range.end()),
            ver_id,
            range,
            peers: usable.tikv.into(),
            other_peers: usable.others.into(),
            left_out,
            invalidated_at: AtomicU64::new(0),
            proxy: AtomicU32::new(NO_PROXY),
            buckets: Mutex::new(data.buckets),
        }))
    }
}

/// The peers requests can go to, by kind of store.
#[derive(Default)]
struct UsablePeers {
    tikv: Vec<RegionPeer>,
    others: Vec<metapb::Peer>,
    unresolved: Vec<u64>,
}

impl UsablePeers {
    fn among(data: &RegionData, stores: &StoreTable) -> Self {
        let mut usable = UsablePeers::default();
        for peer in &data.meta.peers {
            let leads = data
                .known_leader()
                .is_some_and(|leader| is_same_peer(leader, peer));
            if data.is_down(peer) || (peer.is_witness && !leads) {
                continue;
            }
            let store = stores.get_or_add(peer.store_id);
            match store.resolve_state() {
                ResolveState::Tombstone => {}
                ResolveState::Unresolved => usable.unresolved.push(peer.store_id),
                ResolveState::Resolved | ResolveState::NeedCheck => match store.engine() {
                    Engine::Tikv => usable.tikv.push(RegionPeer::new(*peer, store)),
                    Engine::Tiflash | Engine::TiflashCompute => usable.others.push(*peer),
                },
            }
        }
        usable
    }
}

/// Whether both the peer id and the store id match.
pub(super) fn is_same_peer(a: &metapb::Peer, b: &metapb::Peer) -> bool {
    a.id == b.id && a.store_id == b.store_id
}

/// Copies both bounds into one buffer, so that they do not keep their response in memory.
fn in_one_buffer(range: &KeyRange) -> KeyRange {
    let end_len = range.end().map_or(0, |end| end.len());
    let mut buf = BytesMut::with_capacity(range.start().len() + end_len);
    buf.put_slice(range.start());
    if let Some(end) = range.end() {
        buf.put_slice(end);
    }
    let mut start = buf.freeze();
    let end = start.split_off(range.start().len());
    KeyRange::new(start, range.end().map(|_| Key::from(end)))
}
