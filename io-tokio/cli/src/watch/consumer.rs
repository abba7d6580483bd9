//! Decides which of the printed checkpoints the consumer has passed, so that the barrier can move.
//!
//! A consumer sends no confirmation. But it reads more only when it has handled what it has read
//! before. So, as in the library, each read confirms the earlier ones. The confirmation also waits
//! for a fixed time, since a file or a filter takes the output at once.

use std::collections::VecDeque;
use std::time::Duration;

use tikv::Timestamp;
use tokio::time::Instant;

pub(super) struct Consumer {
    delay: Duration,
    /// The bytes that were printed.
    printed: u64,
    /// The checkpoints in the pipe, each with the offset of its end. The pipe's size bounds them.
    unread: VecDeque<(u64, Timestamp)>,
    /// The last checkpoint that has left the pipe.
    last_read: Timestamp,
    /// The next checkpoint to confirm, the bytes that were read by then, and that time.
    candidate: Option<(Timestamp, u64, Instant)>,
    confirmed: Timestamp,
}

impl Consumer {
    pub(super) fn new(start: Timestamp, delay: Duration) -> Self {
        Consumer {
            delay,
            printed: 0,
            unread: VecDeque::new(),
            last_read: start,
            candidate: None,
            confirmed: start,
        }
    }

    /// Records a batch of at least `bytes`, after which the pipe holds `unread_bytes`. Returns the
    /// oldest checkpoint from which the consumer may have to resume.
    pub(super) fn on_batch(
        &mut self,
        checkpoint: Timestamp,
        bytes: usize,
        unread_bytes: u64,
        now: Instant,
    ) -> Timestamp {
        self.printed += bytes as u64;
        self.unread.push_back((self.printed, checkpoint));
        // Bytes that were not counted, such as colours or warnings, only make this too low.
        let read = self.printed.saturating_sub(unread_bytes);
        while let Some(&(_, checkpoint)) = self.unread.front().filter(|(end, _)| *end <= read) {
            self.last_read = checkpoint;
            self.unread.pop_front();
        }
        let is_passed = |&mut (_, offset, since): &mut (_, u64, Instant)| {
            read > offset && now >= since + self.delay
        };
        if let Some((checkpoint, ..)) = self.candidate.take_if(is_passed) {
            self.confirmed = checkpoint;
        }
        self.candidate.get_or_insert((self.last_read, read, now));
        self.confirmed
    }
}

/// The bytes of standard output that its reader has not taken. Only Linux reports them, for a pipe.
pub(super) fn unread_bytes() -> u64 {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{FileType, fstat};

        let output = std::io::stdout();
        if fstat(&output).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo) {
            return rustix::io::ioctl_fionread(&output).unwrap_or(0);
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checkpoint 1 is printed at second 1, and so on. Each takes ten bytes.
    #[test]
    fn a_checkpoint_is_confirmed_by_a_later_read_after_the_delay() {
        for (reader, read, expected) in [
            ("prompt", [10, 20, 30, 40, 50, 60], [0, 0, 1, 1, 3, 3]),
            ("absent", [0; 6], [0; 6]),
            ("stuck", [10, 15, 15, 15, 15, 15], [0, 0, 1, 1, 1, 1]),
            ("buffered", [0, 0, 30, 30, 30, 60], [0, 0, 0, 0, 0, 3]),
        ] {
            let (start, secs) = (Instant::now(), Duration::from_secs);
            let mut consumer = Consumer::new(Timestamp::ZERO, secs(2));
            let batch = |(at, read): (u64, u64)| {
                consumer
                    .on_batch(at.into(), 10, at * 10 - read, start + secs(at))
                    .as_u64()
            };
            let found: Vec<_> = (1..).zip(read).map(batch).collect();
            assert_eq!(found, expected, "{reader}");
        }
    }

    /// The reader fills its buffer only when it is empty, and stalls at random.
    #[test]
    fn no_checkpoint_is_confirmed_before_a_buffered_reader_has_handled_it() {
        for seed in 0..200 {
            let (mut random, start) = (oorandom::Rand64::new(seed), Instant::now());
            let mut consumer = Consumer::new(Timestamp::ZERO, Duration::from_secs(2));
            // Each checkpoint is the offset of its end.
            let (mut printed, mut read, mut handled, mut confirmed) = (0, 0, 0, 0);
            for second in 0..200 {
                let (bytes, uncounted) = (random.rand_range(10..50), random.rand_range(0..3));
                printed += bytes + uncounted;
                if random.rand_range(0..4) == 0 {
                    handled = read.min(handled + random.rand_range(0..400));
                }
                if handled == read {
                    read = printed.min(read + random.rand_range(1..500));
                }
                let now = start + Duration::from_secs(second);
                confirmed = consumer
                    .on_batch(printed.into(), bytes as usize, printed - read, now)
                    .as_u64();
                assert!(confirmed <= handled, "seed {seed}");
            }
            assert!(confirmed > 0, "seed {seed}");
        }
    }
}
