//! Counts the rows of a copy, shows them on a terminal, and limits their rate.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, sleep_until};

use crate::args::RateArgs;

pub(super) struct Meter {
    pub(super) bar: ProgressBar,
    /// In bytes per second.
    rate: Option<usize>,
    /// The time until which earlier batches have used the rate.
    used_until: Cell<Instant>,
    rows: Cell<u64>,
}

impl Meter {
    /// The progress is visible only if standard error is a terminal.
    pub(super) fn new(activity: &'static str, limit: RateArgs, is_visible: bool) -> Self {
        let bar = match is_visible {
            true => ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear),
            false => ProgressBar::hidden(),
        };
        let template = "{spinner} {prefix}: {msg} {bytes}, {bytes_per_sec}, {elapsed}";
        bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style()));
        bar.set_prefix(activity);
        if !bar.is_hidden() {
            bar.enable_steady_tick(Duration::from_millis(200));
        }
        Meter {
            bar,
            rate: limit.rate,
            used_until: Cell::new(Instant::now()),
            rows: Cell::new(0),
        }
    }

    /// The size of a batch: `bytes`, or less so that a low rate is even.
    pub(super) fn batch_bytes(&self, bytes: usize) -> usize {
        self.rate.map_or(bytes, |rate| bytes.min(rate / 4))
    }

    /// Waits until the rate allows so many more bytes. Of an idle time, only a second is made up for.
    pub(super) async fn pace(&self, bytes: usize) {
        if let Some(rate) = self.rate {
            let now = Instant::now();
            let earliest = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
            let time = Duration::from_secs_f64(bytes as f64 / rate as f64);
            self.used_until
                .set(self.used_until.get().max(earliest) + time);
            sleep_until(self.used_until.get()).await;
        }
    }

    pub(super) fn add(&self, rows: usize, bytes: usize) {
        self.rows.set(self.rows() + rows as u64);
        self.bar
            .set_message(format!("{} rows,", HumanCount(self.rows())));
        self.bar.inc(bytes as u64);
    }

    pub(super) fn rows(&self) -> u64 {
        self.rows.get()
    }

    /// Removes the progress from the terminal, and returns the bytes so far.
    pub(super) fn finish(&self) -> HumanBytes {
        let bytes = self.bar.position();
        self.bar.finish_and_clear();
        HumanBytes(bytes)
    }
}
