//! The statistics of the measurements: medians, and ratios to the best peer. No I/O.

use std::time::Duration;

use crate::load::Client;
use crate::ycsb::Workload;

/// One run of one client. Times are in µs.
#[derive(Clone, Copy, Default)]
pub struct Figures {
    /// Operations per second.
    pub rate: f64,
    pub p50: f64,
    pub p99: f64,
    /// The client's CPU time per operation, or its instructions in thousands.
    pub cpu: f64,
    /// The store's CPU time per operation, if that is measured.
    pub store_cpu: f64,
}

pub type Figure = fn(&Figures) -> f64;

/// The rounds of each client in one row.
pub struct Measured<'a> {
    pub clients: &'a [Client],
    pub rounds: Vec<Vec<Figures>>,
}

/// A figure of this client, divided by that of a peer.
pub struct Ratio {
    pub peer: Client,
    /// The ratio of the medians.
    pub median: f64,
    /// The lowest and the highest ratio within one round.
    pub spread: (f64, f64),
}

impl Measured<'_> {
    /// The median of each client.
    pub fn medians(&self, figure: Figure) -> Vec<f64> {
        let of = |rounds: &Vec<Figures>| median(rounds.iter().map(figure).collect());
        self.rounds.iter().map(of).collect()
    }

    /// The ratio of client number `own` to the peer with the best median. `None` without a peer.
    pub fn to_best(&self, own: usize, figure: Figure, is_higher_better: bool) -> Option<Ratio> {
        let medians = self.medians(figure);
        let score = |index: &usize| medians[*index] * if is_higher_better { 1.0 } else { -1.0 };
        let peers = (0..self.clients.len()).filter(|index| self.clients[*index].is_peer());
        let best = peers.max_by(|a, b| score(a).total_cmp(&score(b)))?;
        let pairs = self.rounds[own].iter().zip(&self.rounds[best]);
        let ratios = pairs.map(|(own, best)| figure(own) / figure(best));
        Some(Ratio {
            peer: self.clients[best],
            median: medians[own] / medians[best],
            spread: ratios.fold((f64::MAX, 0.0), |(low, high), it| {
                (low.min(it), high.max(it))
            }),
        })
    }
}

/// The operations per second that this client would reach if only its round trips took time.
pub fn limit(workload: Workload, callers: usize, round_trip: Duration) -> f64 {
    // A read takes one round trip, a write or a scan two, a read-modify-write three.
    let round_trips = match workload {
        Workload::A => 1.5,
        Workload::B | Workload::D => 1.05,
        Workload::C => 1.0,
        Workload::E | Workload::F => 2.0,
    };
    callers as f64 / (round_trips * round_trip.as_secs_f64())
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    (all[(all.len() - 1) / 2] + all[all.len() / 2]) / 2.0
}
