//! One cached region: its immutable id, range and peers, and its mutable leader, TTL and flags.
//!
//! `build` makes one from PD's data; `buckets` has its subranges.

mod buckets;
mod build;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64};
use std::time::Duration;

use tikv_proto::metapb;

pub(crate) use buckets::Buckets;
pub(crate) use build::{BuildError, RegionData};

use super::store::StoreEntry;
use crate::base::{Error, Instant, Key, KeyRange, Mutex};

/// The id and epoch of a region, which together identify a cache entry. (client-go: `RegionVerID`)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RegionVerId {
    pub(crate) id: u64,
    pub(crate) conf_ver: u64,
    pub(crate) ver: u64,
}

impl RegionVerId {
    /// Whether either counter is behind the other's.
    pub(crate) fn is_behind(self, other: RegionVerId) -> bool {
        self.ver < other.ver || self.conf_ver < other.conf_ver
    }

    /// The id and epoch of a region on the wire.
    pub(crate) fn of(meta: &metapb::Region) -> Self {
        let epoch = meta.region_epoch.unwrap_or_default();
        RegionVerId {
            id: meta.id,
            conf_ver: epoch.conf_ver,
            ver: epoch.version,
        }
    }

    /// The epoch for a request's context.
    pub(crate) fn epoch(self) -> metapb::RegionEpoch {
        metapb::RegionEpoch {
            conf_ver: self.conf_ver,
            version: self.ver,
        }
    }
}

impl fmt::Display for RegionVerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "region {} (conf_ver {}, version {})",
            self.id, self.conf_ver, self.ver
        )
    }
}

/// A cached region. Id, range and peers never change. Leader, expiry and flags are atomic, so a
/// request that holds the region sees the updates of others. (client-go: `Region`)
#[derive(Debug)]
#[repr(C)] // Keeps the fields that every lookup reads next to the reference count.
pub(crate) struct CachedRegion {
    /// Nanoseconds on the driver's clock after which the region must be loaded again; 0 once
    /// invalid.
    expires: AtomicU64,
    /// An index into `peers`.
    leader: AtomicU32,
    flags: AtomicU8,
    reason: AtomicU8,
    short_end: ShortKey,
    ttl: RegionTtl,
    ver_id: RegionVerId,
    range: KeyRange,
    peers: Box<[RegionPeer]>,
    other_peers: Box<[metapb::Peer]>,
    /// The state of the peers that are not usable, for errors. Nearly all regions have none, so this
    /// is a thin pointer.
    left_out: Option<Arc<String>>,
    /// Nanoseconds on the driver's clock.
    invalidated_at: AtomicU64,
    /// The index in `peers` of the store that forwards requests to the leader.
    proxy: AtomicU32,
    buckets: Mutex<Option<Arc<Buckets>>>,
}

/// A peer that requests can go to.
#[derive(Debug)]
pub(crate) struct RegionPeer {
    pub(crate) peer: metapb::Peer,
    pub(crate) store: Arc<StoreEntry>,
    /// The store's fail epoch when this peer was last known to be good.
    epoch: AtomicU32,
}

impl RegionPeer {
    fn new(peer: metapb::Peer, store: Arc<StoreEntry>) -> Self {
        RegionPeer {
            peer,
            epoch: AtomicU32::new(store.fail_epoch()),
            store,
        }
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch.load(Acquire)
    }

    /// Whether the store has failed since this peer was last known to be good.
    pub(crate) fn has_failed_store(&self) -> bool {
        self.epoch() != self.store.fail_epoch()
    }

    fn refresh_epoch(&self) {
        self.epoch.store(self.store.fail_epoch(), Release);
    }
}

/// The time for which an unused region stays cached. (client-go: `RegionCacheTTL`)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RegionTtl {
    /// The minimum, in milliseconds.
    pub(crate) base_ms: u32,
    /// The largest jitter that is added to the minimum, so that regions loaded together are not all
    /// reloaded together.
    pub(crate) jitter_ms: u32,
    /// Seeds the jitter.
    pub(crate) seed: u32,
}

impl RegionTtl {
    /// 600 s and up to 60 s more.
    pub(crate) const fn new(seed: u32) -> Self {
        RegionTtl {
            base_ms: 600_000,
            jitter_ms: 60_000,
            seed,
        }
    }

    fn base_nanos(self) -> u64 {
        u64::from(self.base_ms) * 1_000_000
    }

    /// The next expiry. The jitter is a hash of region and time, so readers share no generator.
    pub(super) fn fresh(self, region: u64, now: Instant) -> Instant {
        let draw = mix(region ^ now.as_nanos() ^ (u64::from(self.seed) << 32));
        let jitter = (u64::from(self.jitter_ms) * (draw >> 32)) >> 32;
        now + Duration::from_nanos(self.base_nanos()) + Duration::from_millis(jitter)
    }
}

/// The reason why a cached region was invalidated. (client-go: `InvalidReason`)
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum InvalidReason {
    EpochNotMatch = 2,
    StoreNotFound = 3,
    Other = 4,
}

impl CachedRegion {
    pub(crate) fn ver_id(&self) -> RegionVerId {
        self.ver_id
    }

    pub(crate) fn id(&self) -> u64 {
        self.ver_id.id
    }

    /// The range, in the caller's keys.
    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    pub(crate) fn start(&self) -> &Key {
        self.range.start()
    }

    /// `None` for the last region.
    pub(crate) fn end(&self) -> Option<&Key> {
        self.range.end()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.range.starts_at_or_before(key) && self.ends_after(key)
    }

    /// Whether `end` can be the end of a range in this region, `None` being the end of all keys.
    pub(crate) fn contains_by_end(&self, end: Option<&[u8]>) -> bool {
        match end {
            None => self.end().is_none(),
            Some(end) => end > &**self.start() && self.end().is_none_or(|own| end <= &**own),
        }
    }

    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        match self.short_end.is_after(key) {
            Some(after) => after,
            None => self.end().is_none_or(|end| key < &**end),
        }
    }

    /// The TiKV peers that requests can go to; at least one.
    pub(crate) fn peers(&self) -> &[RegionPeer] {
        &self.peers
    }

    /// The store of the cached leader.
    #[inline]
    pub(crate) fn leader_store(&self) -> &Arc<StoreEntry> {
        &self.peers[self.leader_index()].store
    }

    /// The error of the leader's store, if it is unreachable.
    pub(crate) fn leader_outage_cause(&self) -> Option<Error> {
        self.leader_store().outage_cause()
    }

    /// The error of an unreachable store with a peer, preferably the leader's.
    pub(crate) fn outage_cause(&self) -> Option<Error> {
        let others = || self.peers.iter().find_map(|peer| peer.store.outage_cause());
        self.leader_outage_cause().or_else(others)
    }

    /// Names the stores of all peers, for a region without a leader. The store that reports that is
    /// alive, so the fault is with the others.
    pub(crate) fn describe_peers(&self) -> String {
        let describe = |peer: &RegionPeer| match peer.store.outage_cause() {
            Some(_) => format!("store {} is unreachable", peer.store.id()),
            None => format!("store {}", peer.store.id()),
        };
        let usable = self.peers.iter().map(describe);
        Vec::from_iter(usable.chain(self.left_out.as_deref().cloned())).join(", ")
    }

    /// The peers on TiFlash stores, which get no key-value requests.
    pub(crate) fn other_peers(&self) -> &[metapb::Peer] {
        &self.other_peers
    }

    /// The index of the cached leader in [`peers`](Self::peers).
    pub(crate) fn leader_index(&self) -> usize {
        self.leader.load(Acquire) as usize
    }

    /// The index of the peer whose store last forwarded to the leader, while the leader is
    /// unreachable.
    pub(crate) fn proxy_index(&self) -> Option<usize> {
        let index = self.proxy.load(Relaxed);
        (index != NO_PROXY).then_some(index as usize)
    }

    /// Records the store that forwards to the leader.
    pub(crate) fn set_proxy(&self, index: Option<usize>) {
        if self.proxy_index() != index {
            let index = index.map_or(NO_PROXY, |index| index as u32);
            self.proxy.store(index, Relaxed);
        }
    }

    /// Whether the leader is known. If not, the first peer is tried as the leader.
    pub(crate) fn has_leader(&self) -> bool {
        !self.has_flag(Flag::Leaderless)
    }

    /// The index of a usable peer. Both peer id and store must match.
    pub(crate) fn index_of(&self, peer: &metapb::Peer) -> Option<usize> {
        self.peers
            .iter()
            .position(|own| build::is_same_peer(&own.peer, peer))
    }

    /// Makes the peer at `index` the leader. If that is a change, its store epoch is refreshed.
    /// (client-go: `switchWorkLeaderToPeer`)
    pub(crate) fn switch_leader(&self, index: usize) {
        let Some(peer) = self.peers.get(index) else {
            return;
        };
        if self.leader_index() != index {
            peer.refresh_epoch();
            self.leader.store(index as u32, Release);
        }
        self.clear_flag(Flag::Leaderless);
    }

    /// Whether the region has expired or is invalid. Does not renew the TTL.
    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        let expires = self.expires.load(Acquire);
        expires == INVALID || now.as_nanos() > expires
    }

    /// Whether the region is usable. Renews the TTL.
    pub(crate) fn is_valid(&self, now: Instant) -> bool {
        let expires = self.expires.load(Acquire);
        if expires == INVALID || now.as_nanos() > expires {
            return false;
        }
        // The TTL is renewed only once less than its minimum remains, so readers seldom write.
        let inside_jitter = expires - now.as_nanos() > self.ttl.base_nanos();
        if !inside_jitter && !self.has_flag(Flag::ExpireAfterTtl) {
            self.renew(expires, now);
        }
        true
    }

    /// Restarts the TTL, unless a concurrent invalidation or renewal has changed it from `expires`.
    fn renew(&self, expires: u64, now: Instant) {
        let fresh = self.ttl.fresh(self.id(), now).as_nanos();
        let _ = self
            .expires
            .compare_exchange(expires, fresh, AcqRel, Relaxed);
    }

    /// Marks the region as unusable. The first reason is kept. (client-go: `Region.invalidate`)
    pub(crate) fn invalidate(&self, reason: InvalidReason, now: Instant) {
        let is_first = self
            .reason
            .compare_exchange(REASON_NONE, reason as u8, AcqRel, Relaxed)
            .is_ok();
        if is_first {
            self.invalidated_at.store(now.as_nanos(), Release);
        }
        self.expires.store(INVALID, Release);
    }

    /// The reason for the invalidation, if there was one.
    pub(crate) fn invalid_reason(&self) -> Option<InvalidReason> {
        [
            InvalidReason::EpochNotMatch,
            InvalidReason::StoreNotFound,
            InvalidReason::Other,
        ]
        .into_iter()
        .find(|reason| *reason as u8 == self.reason.load(Acquire))
    }

    /// The time since the invalidation.
    pub(super) fn invalid_for(&self, now: Instant) -> Option<Duration> {
        self.invalid_reason()?;
        let since = Instant::from_nanos(self.invalidated_at.load(Acquire));
        Some(now.since(since))
    }

    pub(crate) fn has_flag(&self, flag: Flag) -> bool {
        self.flags.load(Acquire) & flag as u8 != 0
    }

    pub(crate) fn set_flag(&self, flag: Flag) {
        self.flags.fetch_or(flag as u8, AcqRel);
    }

    pub(crate) fn clear_flag(&self, flag: Flag) {
        if self.has_flag(flag) {
            self.flags.fetch_and(!(flag as u8), AcqRel);
        }
    }

    /// Clears the reload flag. Returns `true` to the one caller that cleared it.
    pub(super) fn take_reload(&self) -> bool {
        let ready = Flag::DelayedReady as u8;
        self.has_flag(Flag::DelayedReady) && self.flags.fetch_and(!ready, AcqRel) & ready != 0
    }

    pub(crate) fn buckets(&self) -> Option<Arc<Buckets>> {
        self.buckets.lock().clone()
    }

    /// Replaces the buckets if these are newer.
    pub(crate) fn update_buckets(&self, newer: Arc<Buckets>) {
        let mut own = self.buckets.lock();
        if own
            .as_ref()
            .is_none_or(|own| own.version() < newer.version())
        {
            *own = Some(newer);
        }
    }

    /// Whether both have the same peers on the same stores, in any order.
    pub(super) fn has_peers_of(&self, other: &CachedRegion) -> bool {
        self.peers.len() == other.peers.len()
            && self.other_peers.len() == other.other_peers.len()
            && self
                .peers
                .iter()
                .all(|own| other.peers.iter().any(|peer| own.peer == peer.peer))
    }

    /// Updates leader, buckets and TTL from a reload of the same region. Requests in flight keep
    /// their object.
    pub(super) fn renew_from(&self, newer: &CachedRegion, now: Instant) {
        if newer.has_leader() {
            let leader = &newer.peers[newer.leader_index()].peer;
            if let Some(index) = self.index_of(leader) {
                self.switch_leader(index);
            }
        }
        for peer in &self.peers {
            peer.refresh_epoch();
        }
        if let Some(buckets) = newer.buckets() {
            self.update_buckets(buckets);
        }

        // The flags become those of the reload, except `Leaderless`: a leader that is cached stays
        // known even if PD has none.
        let leaderless = self.flags.load(Acquire) & Flag::Leaderless as u8;
        let newer_flags = newer.flags.load(Acquire) & !(Flag::Leaderless as u8);
        self.flags.store(newer_flags | leaderless, Release);
        let expires = self.expires.load(Acquire);
        if expires != INVALID {
            self.renew(expires, now);
        }
    }
}

/// The reload state of a region that is still valid. (client-go: `syncFlags`)
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flag {
    /// Lookups do not renew the region's TTL.
    ExpireAfterTtl = 1,
    /// A reload is pending: the next sweep of the cache sets `DelayedReady`.
    DelayedPending = 2,
    /// The next lookup starts a reload; the region is used until that ends.
    DelayedReady = 4,
    /// PD knew no leader, or named one that is not among the usable peers.
    Leaderless = 8,
    /// The region lacks a replica that reads prefer. The next search for such replicas includes it.
    LacksReplica = 16,
}

/// The first bytes of a region's end key, inline: enough to compare most keys without another
/// memory access.
#[derive(Debug)]
struct ShortKey {
    len: u8,
    bytes: [u8; SHORT_LEN],
}

impl ShortKey {
    fn new(key: Option<&Key>) -> Self {
        let mut bytes = [0; SHORT_LEN];
        let len = match key {
            None => UNBOUNDED,
            Some(key) => {
                let kept = key.len().min(SHORT_LEN);
                bytes[..kept].copy_from_slice(&key[..kept]);
                u8::try_from(key.len()).map_or(LONG, |len| len.min(LONG))
            }
        };
        ShortKey { len, bytes }
    }

    /// Whether the end key is after `key`; `None` if the inline bytes are not enough.
    fn is_after(&self, key: &[u8]) -> Option<bool> {
        let kept = usize::from(self.len);
        if kept <= SHORT_LEN {
            return Some(key < &self.bytes[..kept]);
        }
        if self.len == UNBOUNDED {
            return Some(true);
        }
        match key[..key.len().min(SHORT_LEN)].cmp(&self.bytes[..]) {
            std::cmp::Ordering::Less => Some(true),
            std::cmp::Ordering::Greater => Some(false),
            std::cmp::Ordering::Equal => None,
        }
    }
}

/// Hashes a number with the finalizer of SplitMix64.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

/// The expiry of an invalid region: the earliest time, so that it also counts as expired.
const INVALID: u64 = 0;
const REASON_NONE: u8 = 0;
const NO_PROXY: u32 = u32::MAX;
/// The number of bytes that a [`ShortKey`] stores.
const SHORT_LEN: usize = 23;
/// The `len` of a [`ShortKey`] whose key has at least this many bytes.
const LONG: u8 = 254;
/// The `len` of a [`ShortKey`] for the end of all keys.
const UNBOUNDED: u8 = 255;
