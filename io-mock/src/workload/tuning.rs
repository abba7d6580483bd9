//! Draws the options of a client that may change its requests and its speed, but no result. The
//! checks of a workload hold with all of them. It also draws the timeouts of calls.

use std::time::Duration;

use tikv_core::config::PageSizing;
use tikv_core::{CircuitBreaker, ProtocolConfig};

use crate::sim::{Latency, Sim, SimRng};

/// The timeout of a client's calls, if it has one.
pub(super) fn draw_timeout(sim: &Sim, rng: &mut SimRng) -> Option<Duration> {
    if sim.config().latency != Latency::NONE {
        let millis = rng.log_uniform(10..=10_000);
        return rng.bool().then_some(Duration::from_millis(millis));
    }
    // Calls then spend much of their time in the last moments before their deadlines, where waits
    // are cut short.
    let commit = commit_time(sim);
    let timeout = rng.duration(commit / 4..=commit * 5);
    (rng.below(4) > 0).then_some(timeout)
}

/// Spends up to the time of a commit, in a run without latency. Otherwise calls would begin at the
/// same instant there, and their closures would end before another call could meet their locks.
pub(super) async fn work_without_latency(sim: &Sim) {
    if sim.config().latency == Latency::NONE {
        let longest = commit_time(sim);
        let time = sim.draw(|rng| rng.duration(Duration::ZERO..=longest));
        sim.sleep(time).await;
    }
}

/// The typical time of a commit in a run without latency, but at least a millisecond.
fn commit_time(sim: &Sim) -> Duration {
    sim.timing().write.max(Duration::from_millis(1))
}

/// Whether the clients of a run have options other than the defaults.
pub(super) fn is_tuned(seed: u64) -> bool {
    SimRng::stream(seed, "tuned").bool()
}

/// Changes how transactions scan, commit and resolve locks.
pub(super) fn transactions(config: &mut ProtocolConfig, rng: &mut SimRng) {
    if rng.bool() {
        config.txn.commit_concurrency = rng.range(1..=4) as usize;
    }
    if rng.bool() {
        config.txn.async_commit_max_keys = rng.range(1..=4) as usize;
        config.txn.async_commit_max_bytes = rng.range(10..=60) as usize;
    }
    if rng.bool() {
        config.txn.safe_window = Duration::from_millis(rng.log_uniform(1..=2_000));
    }
    config.txn.async_commit = rng.below(4) > 0;
    config.txn.one_pc = rng.below(4) > 0;
    config.txn.lock_backoff = Duration::from_millis(rng.log_uniform(2..=20));
    config.txn.resolve_lock_lite_threshold = rng.log_uniform(1..=512);
    let sizings = [PageSizing::ByBytes, PageSizing::Doubling, PageSizing::Fixed];
    config.requests.page_sizing = sizings[rng.index(sizings.len())];
}

/// Changes caches, timeouts and labels. Each timeout is above the slowest round trip.
pub(super) fn cluster(config: &mut ProtocolConfig, rng: &mut SimRng) {
    let mut secs = |range| Duration::from_secs(rng.log_uniform(range));
    config.connect_timeout = secs(10..=20);
    config.pd.timeout = secs(3..=5);
    config.oracle.low_resolution_interval = secs(1..=8) / 4;
    config.regions.ttl = secs(1..=600);
    config.regions.ttl_jitter = secs(1..=60);
    config.stores.liveness_timeout = secs(1..=2);
    config.stores.refresh_interval = secs(3..=10);
    config.requests.timeout = secs(12..=30);
    config.requests.write_execution_limit = config.requests.timeout * 2 / 3;
    config.requests.range_timeout = secs(12..=60);
    config.txn.max_lock_ttl = secs(600..=3_600);
    config.txn.max_pipelined_lock_ttl = config.txn.max_lock_ttl * 12;
    let interval = secs(5..=60);
    config.regions.refresh_interval = rng.bool().then_some(interval);
    config.regions.preload = rng.bool();
    config.oracle.safe_timestamps_from_pd = rng.bool();
    config.resource_control = rng.below(4) > 0;
    config.requests.raw_concurrency = rng.index(4);
    config.requests.tidb_origin = rng.bool();
    config.txn.max_stalled_tasks = rng.log_uniform(1..=64) as usize;
    config.zone = rng.bool().then(|| "a".to_owned());
    config.pd.caller_component = rng.bool().then(|| "workload".to_owned());
    if rng.bool() {
        let mut circuit_breaker = CircuitBreaker::default();
        circuit_breaker.error_percent = rng.range(10..=100) as u32;
        circuit_breaker.window = Duration::from_secs(rng.range(1..=5));
        circuit_breaker.min_requests_per_second = rng.below(2) as u32;
        circuit_breaker.cool_down = Duration::from_secs(rng.range(1..=3));
        circuit_breaker.probes = rng.range(1..=2) as u32;
        config.pd.circuit_breaker = Some(circuit_breaker);
    }
}
