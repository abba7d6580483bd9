//! The counts of one or more runs of a cell.

use std::time::Duration;

#[derive(Default)]
pub(super) struct CellTally {
    pub(super) groups: Vec<Tally>,
    /// The measured time.
    pub(super) time: Duration,
    /// Without those for timestamps.
    pub(super) requests: u64,
    pub(super) timestamps: u64,
    /// The events of the model, also outside of the measured time.
    pub(super) events: u64,
}

impl CellTally {
    pub(super) fn add(&mut self, run: &CellTally) {
        self.groups.resize_with(run.groups.len(), Tally::default);
        for (sum, group) in self.groups.iter_mut().zip(&run.groups) {
            sum.successes.extend(&group.successes);
            sum.latencies.extend(&group.latencies);
            sum.failed += group.failed;
            sum.undetermined += group.undetermined;
        }
        self.events += run.events;
        self.time += run.time;
        self.requests += run.requests;
        self.timestamps += run.timestamps;
    }

    /// The successful calls a second of one group.
    fn rate(&self, group: usize) -> f64 {
        self.groups[group].succeeded() as f64 / self.time.as_secs_f64()
    }

    /// Divides a count by the successful calls of all groups.
    pub(super) fn per_success(&self, count: u64) -> f64 {
        ratio(count, self.groups.iter().map(Tally::succeeded).sum())
    }
}

/// The calls of one group that ended in the measured time.
#[derive(Default)]
pub(super) struct Tally {
    /// One count for each caller of each run.
    pub(super) successes: Vec<u64>,
    /// Of successful calls. Those that end after the measured time count too, or starvation would
    /// shorten the tail.
    pub(super) latencies: Vec<Duration>,
    /// Includes the undetermined calls.
    pub(super) failed: u64,
    pub(super) undetermined: u64,
}

impl Tally {
    fn succeeded(&self) -> u64 {
        self.successes.iter().sum()
    }

    pub(super) fn p99(&self) -> Option<Duration> {
        let mut latencies = self.latencies.clone();
        latencies.sort_unstable();
        latencies.get(latencies.len() * 99 / 100).copied()
    }

    /// The successes of the slowest caller, divided by the mean of all callers.
    pub(super) fn worst_share(&self) -> f64 {
        let least = self.successes.iter().min().unwrap_or(&0);
        ratio(least * self.successes.len() as u64, self.succeeded())
    }

    pub(super) fn percent_of_calls(&self, count: u64) -> f64 {
        100.0 * ratio(count, self.succeeded() + self.failed)
    }
}

/// The mean of a group's rates. A rate over the total time would let one long run decide.
pub(super) fn mean_rate(runs: &[CellTally], group: usize) -> f64 {
    runs.iter().map(|run| run.rate(group)).sum::<f64>() / runs.len() as f64
}

/// The standard error of [`mean_rate`]. It needs two runs.
pub(super) fn standard_error(runs: &[CellTally], group: usize) -> Option<f64> {
    let (rates, count) = (runs.iter().map(|run| run.rate(group)), runs.len() as f64);
    let mean = mean_rate(runs, group);
    let squares: f64 = rates.map(|rate| (rate - mean).powi(2)).sum();
    (runs.len() > 1).then(|| (squares / (count - 1.0) / count).sqrt())
}

fn ratio(count: u64, total: u64) -> f64 {
    count as f64 / total.max(1) as f64
}
