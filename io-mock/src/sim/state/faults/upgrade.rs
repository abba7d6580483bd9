//! Versions of stores and PD members that a seed draws, and rolling upgrades while faults happen.
//!
//! They have a random stream of their own, so a seed draws the same cluster and the same faults
//! with and without them. The oldest version among the stores never falls.

use std::fmt;
use std::time::Duration;

use crate::address_book::Node;
use crate::cluster::ClusterState;
use crate::cluster::version::ServerVersion;
use crate::sim::config::SimConfig;
use crate::sim::rng::SimRng;
use crate::sim::state::faults::effect::FaultEffect;
use crate::sim::state::faults::state::RollingUpgrade;
use crate::sim::state::{Event, Phase, SimState};
use crate::sim::trace::coverage::CoveragePoint;

const OLDEST: ServerVersion = ServerVersion::release(8, 5, 0);
const NEWEST: ServerVersion = ServerVersion::release(8, 5, 7);
/// The releases between these two that differ from the one before.
const BETWEEN: [ServerVersion; 4] = [
    ServerVersion::release(8, 5, 2),
    ServerVersion::release(8, 5, 3),
    ServerVersion::release(8, 5, 5),
    ServerVersion::release(8, 5, 6),
];

/// The versions of a run.
pub(crate) struct DrawnVersions {
    stores: Vec<ServerVersion>,
    members: Vec<ServerVersion>,
    upgrade: RollingUpgrade,
}

impl DrawnVersions {
    pub(crate) fn of(config: &SimConfig) -> Self {
        const MASTER: ServerVersion = ServerVersion::MASTER;
        let mut rng = SimRng::stream(config.seed, "versions");
        let between = BETWEEN[rng.index(BETWEEN.len())];
        let (starts, targets) = match rng.below(12) {
            0..3 => (vec![MASTER], vec![]),
            3 => (vec![OLDEST], vec![]),
            4 => (vec![NEWEST], vec![]),
            5 => (vec![between], vec![]),
            6 => (vec![OLDEST, between, NEWEST, MASTER], vec![]),
            7..10 => (vec![OLDEST], vec![NEWEST, MASTER]),
            10 => (vec![NEWEST], vec![MASTER]),
            _ => (vec![between, NEWEST, MASTER], vec![MASTER]),
        };
        let mut draw = |count: u64| -> Vec<ServerVersion> {
            let servers = 0..count.max(1);
            servers.map(|_| starts[rng.index(starts.len())]).collect()
        };
        let (stores, members) = (draw(config.stores), draw(config.pd_members));
        // Some upgrades end early, and some do not end before the faults do.
        let steps = (stores.len() + members.len()) * targets.len().max(1);
        let percent = rng.log_uniform(5..=150) as u32;
        let upgrade = RollingUpgrade {
            targets,
            pause: config.fault_duration * percent / 100 / steps as u32,
            pd_first: rng.bool(),
            rng,
        };
        DrawnVersions {
            stores,
            members,
            upgrade,
        }
    }

    /// Replaces `master` by its later version, for half of the seeds.
    pub(crate) fn draw_master(&mut self, seed: u64) {
        if SimRng::stream(seed, "later master").bool() {
            return;
        }
        let all = [
            &mut self.stores,
            &mut self.members,
            &mut self.upgrade.targets,
        ];
        for version in all.into_iter().flatten() {
            if *version == ServerVersion::MASTER {
                *version = ServerVersion::LATER_MASTER;
            }
        }
    }

    /// Keeps each server on the version that it starts with.
    pub(crate) fn cancel_upgrade(&mut self) {
        self.upgrade.targets.clear();
    }

    /// Sets the versions of a new cluster, and returns the upgrade that follows.
    pub(crate) fn apply(self, cluster: &mut ClusterState) -> RollingUpgrade {
        // PD members that join later get this one.
        cluster.set_server_version(self.members.iter().copied().min().unwrap_or_default());
        let stores: Vec<_> = cluster.store_ids().collect();
        for (store, version) in stores.into_iter().zip(self.stores) {
            cluster.set_store_version(store, version);
        }
        for (member, version) in self.members.into_iter().enumerate() {
            cluster.pd_mut().set_member_version(member, version);
        }
        self.upgrade
    }
}

impl fmt::Display for DrawnVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stores {:?} · PD {:?}", self.stores, self.members)?;
        let RollingUpgrade { targets, pause, .. } = &self.upgrade;
        if !targets.is_empty() {
            let pause_ms = pause.as_millis();
            write!(
                f,
                " · upgrades to {targets:?}, a server every {pause_ms} ms"
            )?;
        }
        Ok(())
    }
}

impl SimState {
    /// The oldest version among the stores that are not tombstones.
    pub(crate) fn oldest_store_version(&self) -> ServerVersion {
        let stores = self.live_stores().into_iter();
        let versions = stores.map(|store| self.cluster.store_version(store));
        versions.min().unwrap_or_default()
    }

    pub(crate) fn schedule_upgrade(&mut self) {
        let upgrade = self.faults.upgrade.as_mut();
        if let Some(upgrade) = upgrade.filter(|upgrade| !upgrade.targets.is_empty()) {
            let after = upgrade.rng.duration_with_mean(upgrade.pause);
            self.schedule(after, Event::FaultEffect(FaultEffect::UpgradeNext));
        }
    }

    /// Restarts one server with the next version. A store waits until the others have a majority.
    pub(crate) fn upgrade_next(&mut self) {
        if self.phase != Phase::Faults {
            return;
        }
        self.schedule_upgrade();
        let Some((node, version, down)) = self.pick_outdated() else {
            return;
        };
        match node {
            Node::Pd(member) => {
                self.log(|| format!("pd{member} restarts as {version}"));
                self.recorder.hit(CoveragePoint::PdUpgraded);
                let now_ms = self.now_ms();
                self.cluster
                    .pd_mut()
                    .upgrade_member(now_ms, member, version);
                self.reset_node(node);
                self.begin_pd_start(member);
            }
            Node::Store(store) if self.keeps_quorum_without(store) => {
                self.log(|| format!("s{store} is upgraded to {version}"));
                self.recorder.hit(CoveragePoint::StoreUpgraded);
                self.stop_store(store);
                self.cluster.set_store_version(store, version);
                self.schedule(down, Event::FaultEffect(FaultEffect::StartStore(store)));
            }
            Node::Store(_) => {}
        }
    }

    /// A server that lacks the first version that not all have, that version, and how long its
    /// restart takes at most.
    fn pick_outdated(&mut self) -> Option<(Node, ServerVersion, Duration)> {
        let stores = self.live_stores();
        let (cluster, upgrade) = (&self.cluster, self.faults.upgrade.as_mut()?);
        let outdated = |target: ServerVersion| {
            let members = 0..cluster.pd().members().len();
            let members = members.filter(|member| cluster.pd().member_version(*member) < target);
            let mut nodes: Vec<Node> = members.map(Node::Pd).collect();
            if nodes.is_empty() || !upgrade.pd_first {
                let stores = stores.iter().copied();
                let stores = stores.filter(|store| cluster.store_version(*store) < target);
                nodes.extend(stores.map(Node::Store));
            }
            (!nodes.is_empty()).then_some((nodes, target))
        };
        let (nodes, target) = upgrade.targets.iter().copied().find_map(outdated)?;
        let node = nodes[upgrade.rng.index(nodes.len())];
        let down = upgrade.rng.duration(Duration::ZERO..=upgrade.pause);
        Some((node, target, down))
    }
}
