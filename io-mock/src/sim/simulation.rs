//! [`Simulation`], which names a simulation test and its options. [`simulate`](crate::simulate) runs it.

use std::fmt;

use super::faults::list::Faults;
use super::seeded_run::SeededRun;
use crate::cluster::types::StoreId;
use crate::cluster::version::ServerVersion;
use crate::start_versions::StartVersions;

/// A simulation test with options; see [`simulate`](crate::simulate).
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run`"]
pub struct Simulation {
    pub(crate) name: String,
    pub(crate) runs: u64,
    pub(crate) faults: Faults,
    pub(crate) keyspaces: Vec<String>,
    pub(crate) versions: StartVersions,
}

/// The seeds of a test, if nothing else is asked for.
const RUNS: u64 = 200;

impl Simulation {
    /// A test of this name: 200 seeds, every fault.
    pub fn new(name: &str) -> Self {
        Simulation {
            name: name.to_owned(),
            runs: RUNS,
            faults: Faults::all(),
            keyspaces: Vec::new(),
            versions: StartVersions::default(),
        }
    }

    /// One run of this seed, without faults and without checks.
    pub fn seed(seed: u64) -> SeededRun {
        SeededRun::new(seed)
    }

    /// How many seeds to run. `TIKV_SIM_RUNS` has precedence.
    pub fn runs(mut self, seeds: u64) -> Self {
        self.runs = seeds;
        self
    }

    /// Creates a keyspace, in which raw values may also have a TTL. [`Sim::client`](crate::Sim::client) is in the first
    /// one; [`Cluster::in_keyspace`](crate::Cluster::in_keyspace) reaches the others.
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspaces.push(name.into());
        self
    }

    /// Sets the version of all stores and PD members: a [`ServerVersion`], or a text such as
    /// `"8.5.7"`. Default: `master`.
    ///
    /// # Panics
    ///
    /// The text is not a [`ServerVersion`].
    #[track_caller]
    pub fn server_version(
        mut self,
        version: impl TryInto<ServerVersion, Error: fmt::Display>,
    ) -> Self {
        self.versions.all = Some(ServerVersion::of(version));
        self
    }

    /// Sets the version of one store. Store ids start at 1. It is ignored if the seed draws fewer.
    ///
    /// # Panics
    ///
    /// The text is not a [`ServerVersion`].
    #[track_caller]
    pub fn store_version(
        mut self,
        store: StoreId,
        version: impl TryInto<ServerVersion, Error: fmt::Display>,
    ) -> Self {
        self.versions
            .stores
            .push((store, ServerVersion::of(version)));
        self
    }

    /// Sets the version of one PD member, counted from 0. It is ignored if the seed draws fewer.
    ///
    /// # Panics
    ///
    /// The text is not a [`ServerVersion`].
    #[track_caller]
    pub fn pd_member_version(
        mut self,
        member: usize,
        version: impl TryInto<ServerVersion, Error: fmt::Display>,
    ) -> Self {
        self.versions
            .members
            .push((member, ServerVersion::of(version)));
        self
    }

    /// Makes PD list a store with any version text. The store behaves as its version does.
    pub fn reported_store_version(mut self, store: StoreId, text: impl Into<String>) -> Self {
        self.versions.reported.push((store, text.into()));
        self
    }

    /// Makes the stores collect garbage as next-generation stores do; see
    /// [`ClusterState::set_next_gen`](crate::cluster::ClusterState::set_next_gen).
    pub fn next_gen(mut self) -> Self {
        self.versions.next_gen = true;
        self
    }

    /// Which faults may happen.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.faults = faults;
        self
    }
}
