//! The statistics of TiKV's read pool.

use std::time::Duration;

use tikv_proto::kvrpcpb;

use super::ReportValue;

/// The count, sum, maximum and minimum of a set of samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias("Summary", "Distribution"))]
pub struct Spread<T> {
    /// The number of samples. If it is zero, the other fields have no meaning.
    pub count: u64,
    /// The sum.
    pub total: T,
    /// The maximum.
    pub max: T,
    /// The minimum.
    pub min: T,
}

impl<T: Copy + Default + Ord> Spread<T> {
    fn new(count: u64, total: T, max: T, min: T) -> Self {
        match count {
            0 => Spread::default(),
            _ => Spread {
                count,
                total,
                max,
                min,
            },
        }
    }

    fn of_one(value: T) -> Self {
        Spread::new(1, value, value, value)
    }

    fn add(&mut self, other: &Self, sum: fn(T, T) -> T) {
        match (self.count, other.count) {
            (_, 0) => {}
            (0, _) => *self = *other,
            _ => {
                self.count = self.count.saturating_add(other.count);
                self.total = sum(self.total, other.total);
                self.max = self.max.max(other.max);
                self.min = self.min.min(other.min);
            }
        }
    }
}

impl Spread<Duration> {
    /// Converts times in nanoseconds. A total of zero was not measured, so it has no samples.
    fn of_nanos(count: u64, total: u64, max: u64, min: u64) -> Self {
        let count = if total == 0 { 0 } else { count };
        let [total, max, min] = [total, max, min].map(Duration::from_nanos);
        Spread::new(count, total, max, min)
    }
}

/// The statistics of TiKV's read pool. Each request is a task, which yields to others when it runs
/// for long (client-go: `util.PoolTaskDetails`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadPoolStats {
    /// Polls per task. A poll lasts until the task ends or yields.
    pub polls: Spread<u64>,
    /// Dispatches to a thread per task.
    pub dispatches: Spread<u64>,
    /// Wall time from the start of a task to its end.
    pub time: Spread<Duration>,
    /// Time waiting for a thread.
    pub queue_wait: Spread<Duration>,
    /// Time waiting to be woken, for example by a snapshot of the region.
    pub wake_wait: Spread<Duration>,
    /// Time slices of other tasks that ran before a dispatch, if TiKV's fair queue is enabled.
    pub turns_waited: Spread<u64>,
    /// CPU time per poll.
    pub cpu: Spread<Duration>,
    /// Wall time per poll.
    pub wall: Spread<Duration>,
}

impl ReadPoolStats {
    pub(super) fn add(&mut self, other: &ReadPoolStats) {
        self.polls.add(&other.polls, u64::saturating_add);
        self.dispatches.add(&other.dispatches, u64::saturating_add);
        self.time.add(&other.time, Duration::saturating_add);
        self.queue_wait
            .add(&other.queue_wait, Duration::saturating_add);
        self.wake_wait
            .add(&other.wake_wait, Duration::saturating_add);
        self.turns_waited
            .add(&other.turns_waited, u64::saturating_add);
        self.cpu.add(&other.cpu, Duration::saturating_add);
        self.wall.add(&other.wall, Duration::saturating_add);
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static str, ReportValue)> {
        [
            ("tasks", self.polls.count.into()),
            ("poll_count", self.polls.total.into()),
            ("dispatch_count", self.dispatches.total.into()),
            ("task_wall_time", self.time.total.into()),
            ("queue_wait", self.queue_wait.total.into()),
            ("max_queue_wait", self.queue_wait.max.into()),
            ("wake_wait", self.wake_wait.total.into()),
            ("waited_task_slices", self.turns_waited.total.into()),
            ("poll_cpu", self.cpu.total.into()),
            ("poll_wall", self.wall.total.into()),
            ("max_poll_wall", self.wall.max.into()),
        ]
        .into_iter()
    }
}

/// The report of one task. A time that was not measured is zero.
impl From<&kvrpcpb::PoolTaskDetails> for ReadPoolStats {
    fn from(task: &kvrpcpb::PoolTaskDetails) -> Self {
        let dispatches = task.dispatch_count;
        let fair_dispatches = if task.fair_queue_enabled {
            dispatches
        } else {
            0
        };
        let task_nanos = task.total_wall_nanos;
        ReadPoolStats {
            polls: Spread::of_one(task.poll_count),
            dispatches: Spread::of_one(dispatches),
            time: Spread::of_nanos(1, task_nanos, task_nanos, task_nanos),
            queue_wait: Spread::of_nanos(
                dispatches,
                task.total_queue_wait_nanos,
                task.max_queue_wait_nanos,
                task.min_queue_wait_nanos,
            ),
            // The first dispatch has no wake wait.
            wake_wait: Spread::of_nanos(
                dispatches.saturating_sub(1).max(1),
                task.total_wake_wait_nanos,
                task.max_wake_wait_nanos,
                task.min_wake_wait_nanos,
            ),
            turns_waited: Spread::new(
                fair_dispatches,
                task.total_fair_queue_waited_task_slices,
                task.max_fair_queue_waited_task_slices,
                task.min_fair_queue_waited_task_slices,
            ),
            cpu: Spread::of_nanos(
                task.poll_count,
                task.poll_cpu_nanos,
                task.max_poll_cpu_nanos,
                task.min_poll_cpu_nanos,
            ),
            wall: Spread::of_nanos(
                task.poll_count,
                task.poll_wall_nanos,
                task.max_poll_wall_nanos,
                task.min_poll_wall_nanos,
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> u64 {
        ms * 1_000_000
    }

    fn spread(count: u64, total: u64, max: u64, min: u64) -> Spread<Duration> {
        let [total, max, min] = [total, max, min].map(Duration::from_millis);
        Spread::new(count, total, max, min)
    }

    fn sum(tasks: &[kvrpcpb::PoolTaskDetails]) -> ReadPoolStats {
        let mut sum = ReadPoolStats::default();
        tasks.iter().for_each(|task| sum.add(&task.into()));
        sum
    }

    fn first() -> kvrpcpb::PoolTaskDetails {
        kvrpcpb::PoolTaskDetails {
            poll_count: 5,
            dispatch_count: 3,
            total_wall_nanos: ms(10),
            total_queue_wait_nanos: ms(6),
            max_queue_wait_nanos: ms(3),
            min_queue_wait_nanos: ms(1),
            total_wake_wait_nanos: ms(4),
            max_wake_wait_nanos: ms(3),
            min_wake_wait_nanos: ms(1),
            fair_queue_enabled: true,
            total_fair_queue_waited_task_slices: 9,
            max_fair_queue_waited_task_slices: 5,
            min_fair_queue_waited_task_slices: 1,
            poll_cpu_nanos: ms(5),
            max_poll_cpu_nanos: ms(2),
            min_poll_cpu_nanos: 500_000,
            poll_wall_nanos: ms(8),
            max_poll_wall_nanos: ms(4),
            min_poll_wall_nanos: ms(1),
        }
    }

    #[test]
    fn pool_task_details_merge_from_pb_and_merge() {
        let second = kvrpcpb::PoolTaskDetails {
            poll_count: 2,
            dispatch_count: 1,
            total_queue_wait_nanos: ms(2),
            max_queue_wait_nanos: ms(2),
            min_queue_wait_nanos: ms(2),
            fair_queue_enabled: false,
            total_fair_queue_waited_task_slices: 100,
            max_fair_queue_waited_task_slices: 100,
            min_fair_queue_waited_task_slices: 100,
            poll_cpu_nanos: ms(2),
            max_poll_cpu_nanos: 1_500_000,
            min_poll_cpu_nanos: 400_000,
            poll_wall_nanos: ms(3),
            max_poll_wall_nanos: ms(2),
            min_poll_wall_nanos: 800_000,
            ..Default::default()
        };
        let with_min = |spread, micros| Spread {
            min: Duration::from_micros(micros),
            ..spread
        };
        let of_two = sum(&[first(), second]);
        let count = |count, total, max, min| Spread::new(count, total, max, min);
        let expected = ReadPoolStats {
            polls: count(2, 7, 5, 2),
            dispatches: count(2, 4, 3, 1),
            time: spread(1, 10, 10, 10),
            queue_wait: spread(4, 8, 3, 1),
            wake_wait: spread(2, 4, 3, 1),
            turns_waited: count(3, 9, 5, 1),
            cpu: with_min(spread(7, 7, 2, 0), 400),
            wall: with_min(spread(7, 11, 4, 0), 800),
        };
        assert_eq!(of_two, expected);
        let third = kvrpcpb::PoolTaskDetails {
            poll_count: 8,
            dispatch_count: 4,
            total_wall_nanos: ms(20),
            total_queue_wait_nanos: ms(12),
            max_queue_wait_nanos: ms(5),
            min_queue_wait_nanos: ms(2),
            total_wake_wait_nanos: ms(6),
            max_wake_wait_nanos: ms(4),
            min_wake_wait_nanos: ms(2),
            fair_queue_enabled: true,
            total_fair_queue_waited_task_slices: 8,
            max_fair_queue_waited_task_slices: 4,
            min_fair_queue_waited_task_slices: 0,
            poll_cpu_nanos: ms(8),
            max_poll_cpu_nanos: ms(3),
            min_poll_cpu_nanos: 300_000,
            poll_wall_nanos: ms(10),
            max_poll_wall_nanos: ms(5),
            min_poll_wall_nanos: 700_000,
        };
        let mut of_three = of_two;
        of_three.add(&sum(&[third]));
        let expected = ReadPoolStats {
            polls: count(3, 15, 8, 2),
            dispatches: count(3, 8, 4, 1),
            time: spread(2, 30, 20, 10),
            queue_wait: spread(8, 20, 5, 1),
            wake_wait: spread(5, 10, 4, 1),
            turns_waited: count(7, 17, 5, 0),
            cpu: with_min(spread(15, 15, 3, 0), 300),
            wall: with_min(spread(15, 21, 5, 0), 700),
        };
        assert_eq!(of_three, expected);
    }

    /// (client-go: `TestPoolTaskDetailsMergeMinimumPresence`)
    #[test]
    fn pool_task_details_merge_minimum_presence() {
        let minima = |one, other| {
            let both = sum(&[one, other]);
            let mut of_sums = sum(&[one]);
            of_sums.add(&sum(&[other]));
            assert_eq!(both, of_sums);
            let times = [both.queue_wait, both.wake_wait, both.cpu, both.wall];
            (times.map(|it| it.min.as_millis()), both.turns_waited.min)
        };
        let without_waits = kvrpcpb::PoolTaskDetails {
            poll_count: 2,
            dispatch_count: 1,
            total_wall_nanos: ms(3),
            poll_cpu_nanos: ms(1),
            max_poll_cpu_nanos: ms(1),
            poll_wall_nanos: ms(2),
            max_poll_wall_nanos: ms(2),
            ..Default::default()
        };
        let second = kvrpcpb::PoolTaskDetails {
            total_queue_wait_nanos: ms(10),
            max_queue_wait_nanos: ms(7),
            min_queue_wait_nanos: ms(3),
            min_wake_wait_nanos: ms(2),
            min_poll_cpu_nanos: ms(1),
            min_poll_wall_nanos: ms(2),
            ..first()
        };
        assert_eq!(minima(without_waits, second), ([3, 2, 0, 0], 1));
        let with_zeros = kvrpcpb::PoolTaskDetails {
            min_queue_wait_nanos: 0,
            min_wake_wait_nanos: 0,
            total_fair_queue_waited_task_slices: 0,
            max_fair_queue_waited_task_slices: 0,
            min_fair_queue_waited_task_slices: 0,
            min_poll_cpu_nanos: 0,
            min_poll_wall_nanos: 0,
            ..first()
        };
        assert_eq!(minima(with_zeros, second), ([0; 4], 0));
    }

    /// The text of a report that has only these statistics.
    fn text(read_pool: ReadPoolStats) -> String {
        let mut report = super::super::StatsReport::default();
        report.server.read_pool = read_pool;
        report.to_string()
    }

    fn task(poll_count: u64, dispatch_count: u64) -> kvrpcpb::PoolTaskDetails {
        kvrpcpb::PoolTaskDetails {
            poll_count,
            dispatch_count,
            ..Default::default()
        }
    }

    /// The counts give the averages. (client-go: `TestPoolTaskDetailsStringUsesAverageTimes`)
    #[test]
    fn pool_task_details_string_uses_average_times() {
        let timed = |polls, dispatches, time_ms| kvrpcpb::PoolTaskDetails {
            total_wall_nanos: ms(time_ms),
            total_queue_wait_nanos: ms(6),
            max_queue_wait_nanos: ms(4),
            min_queue_wait_nanos: ms(1),
            total_wake_wait_nanos: ms(4),
            max_wake_wait_nanos: ms(3),
            min_wake_wait_nanos: ms(1),
            fair_queue_enabled: true,
            total_fair_queue_waited_task_slices: 9,
            max_fair_queue_waited_task_slices: 5,
            min_fair_queue_waited_task_slices: 2,
            poll_cpu_nanos: ms(4),
            max_poll_cpu_nanos: ms(2),
            min_poll_cpu_nanos: 500_000,
            poll_wall_nanos: ms(6),
            max_poll_wall_nanos: ms(3),
            min_poll_wall_nanos: 750_000,
            ..task(polls, dispatches)
        };
        let pool = sum(&[timed(5, 4, 12), timed(3, 2, 8)]);
        assert_eq!(
            [pool.polls, pool.dispatches, pool.turns_waited],
            [
                Spread::new(2, 8, 5, 3),
                Spread::new(2, 6, 4, 2),
                Spread::new(6, 18, 5, 2)
            ]
        );
        let times = [
            pool.time,
            pool.queue_wait,
            pool.wake_wait,
            pool.cpu,
            pool.wall,
        ];
        let micros = times.map(|it| {
            [it.total, it.total / it.count as u32, it.max, it.min].map(|time| time.as_micros())
        });
        let expected = [
            [20_000, 10_000, 12_000, 8_000],
            [12_000, 2_000, 4_000, 1_000],
            [8_000, 2_000, 3_000, 1_000],
            [8_000, 1_000, 2_000, 500],
            [12_000, 1_500, 3_000, 750],
        ];
        assert_eq!(micros, expected);
        let expected = "read_pool:{tasks:2, poll_count:8, dispatch_count:6, task_wall_time:20ms, \
            queue_wait:12ms, max_queue_wait:4ms, wake_wait:8ms, waited_task_slices:18, \
            poll_cpu:8ms, poll_wall:12ms, max_poll_wall:3ms}";
        assert_eq!(text(pool), expected);
    }

    /// (client-go: `TestPoolTaskDetailsStringOmitsAverageWithNoSamples`)
    #[test]
    fn pool_task_details_string_omits_average_with_no_samples() {
        let mut pool = sum(&[task(0, 0)]);
        assert_eq!([pool.polls, pool.dispatches], [Spread::of_one(0); 2]);
        assert_eq!(pool.turns_waited, Spread::default());
        pool.queue_wait = Spread {
            count: 0,
            ..spread(1, 2, 2, 2)
        };
        assert_eq!(
            text(pool),
            "read_pool:{tasks:1, queue_wait:2ms, max_queue_wait:2ms}"
        );
    }

    /// (client-go: `TestPoolTaskDetailsStringFormatsFractionalCountAverages`)
    #[test]
    fn pool_task_details_string_formats_fractional_count_averages() {
        let tasks = [(5, 4), (2, 3), (1, 0)].map(|(polls, turns)| kvrpcpb::PoolTaskDetails {
            fair_queue_enabled: true,
            total_fair_queue_waited_task_slices: turns,
            max_fair_queue_waited_task_slices: turns,
            min_fair_queue_waited_task_slices: turns,
            ..task(polls, 1)
        });
        let pool = sum(&tasks);
        assert_eq!(
            [pool.polls, pool.dispatches, pool.turns_waited],
            [
                Spread::new(3, 8, 5, 1),
                Spread::new(3, 3, 1, 1),
                Spread::new(3, 7, 4, 0)
            ]
        );
        let expected = "read_pool:{tasks:3, poll_count:8, dispatch_count:3, waited_task_slices:7}";
        assert_eq!(text(pool), expected);
    }

    /// The count distinguishes a fair queue without waits from none.
    ///
    /// (client-go: `TestPoolTaskDetailsStringKeepsZeroFairQueueWait`)
    #[test]
    fn pool_task_details_string_keeps_zero_fair_queue_wait() {
        for (fair_queue_enabled, samples) in [(true, 2), (false, 0)] {
            let pool = sum(&[kvrpcpb::PoolTaskDetails {
                fair_queue_enabled,
                ..task(2, 2)
            }]);
            assert_eq!([pool.polls, pool.dispatches], [Spread::of_one(2); 2]);
            assert_eq!(pool.turns_waited, Spread::new(samples, 0, 0, 0));
            assert_eq!(
                text(pool),
                "read_pool:{tasks:1, poll_count:2, dispatch_count:2}"
            );
        }
    }

    #[test]
    fn sums_saturate_instead_of_overflowing() {
        let extreme = kvrpcpb::PoolTaskDetails {
            poll_count: u64::MAX,
            ..first()
        };
        let of_both = sum(&[extreme, first()]);
        assert_eq!(of_both.polls.total, u64::MAX);
        assert_eq!(of_both.cpu.count, u64::MAX);
    }
}
