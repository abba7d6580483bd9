//! Counts the rows of a copy, shows them on a terminal, and limits their rate.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt::{self, Display};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, sleep, sleep_until};

use crate::background;
use crate::failure::warn;
use crate::output::counted;

/// The idle time whose rate later batches may use.
const BURST: Duration = Duration::from_secs(1);

/// Prints as its number of rows.
pub(crate) struct Meter {
    bar: ProgressBar,
    /// In bytes per second.
    rate: Option<usize>,
    /// The time until which earlier batches have used the rate.
    used_until: Cell<Instant>,
    progressed: Cell<Instant>,
    rows: Cell<u64>,
    bytes: Cell<u64>,
    is_visible: bool,
}

impl Meter {
    /// The progress is visible only if standard error is a terminal.
    pub(crate) fn new(activity: &'static str, rate: Option<usize>, is_visible: bool) -> Self {
        let bar = match is_visible {
            true => ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear),
            false => ProgressBar::hidden(),
        };
        let template = "{spinner} {prefix}: {msg}, {bytes}, {bytes_per_sec}, {elapsed}";
        bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style()));
        let bar = bar.with_prefix(activity).with_message("0 rows");
        let is_visible = !bar.is_hidden();
        if is_visible {
            bar.enable_steady_tick(Duration::from_millis(200));
        }
        Meter {
            bar,
            rate,
            used_until: Cell::new(Instant::now()),
            progressed: Cell::new(Instant::now()),
            rows: Cell::new(0),
            bytes: Cell::new(0),
            is_visible,
        }
    }

    /// The size of a batch: `bytes`, or less so that a low rate is even.
    pub(crate) fn batch_bytes(&self, bytes: usize) -> usize {
        self.rate.map_or(bytes, |rate| bytes.min(rate / 4))
    }

    /// Waits until the rate allows so many more bytes.
    pub(crate) async fn pace(&self, bytes: usize) {
        if let Some(rate) = self.rate {
            let (now, used) = (Instant::now(), self.used_until.get());
            let start = used.max(now.checked_sub(BURST).unwrap_or(now));
            let end = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
            self.used_until.set(end);
            sleep_until(end).await;
        }
    }

    /// Records progress, also without rows.
    pub(crate) fn add(&self, rows: usize, bytes: usize) {
        self.progressed.set(Instant::now());
        self.rows.set(self.rows() + rows as u64);
        self.bytes.set(self.bytes.get() + bytes as u64);
        if self.is_visible {
            let (rows, bytes) = (self.to_string(), self.bytes.get());
            self.show(move |bar| {
                bar.set_position(bytes);
                bar.set_message(rows);
            });
        }
    }

    pub(crate) fn rows(&self) -> u64 {
        self.rows.get()
    }

    pub(crate) fn is_visible(&self) -> bool {
        self.is_visible
    }

    /// Warns after each `timeout`, or half a minute, without progress, other than waits for the
    /// rate.
    pub(crate) async fn warn_of_stalls(&self, timeout: Duration) -> Infallible {
        // An idle feed has a batch only about every second.
        let (limit, mut warnings) = (timeout.as_secs().clamp(5, 30), 0);
        loop {
            sleep(Duration::from_secs(1)).await;
            let stalled = self
                .progressed
                .get()
                .max(self.used_until.get())
                .elapsed()
                .as_secs();
            if stalled / limit > std::mem::replace(&mut warnings, stalled / limit) {
                self.warn(format!(
                    "no progress for {stalled}s; `tikv stores` checks a cluster"
                ));
            }
        }
    }

    pub(crate) fn set_activity(&self, activity: String) {
        self.show(|bar| bar.set_prefix(activity));
    }

    /// Prints a warning above the progress.
    pub(crate) fn warn(&self, message: impl Display + Send + 'static) {
        let bar = self.bar.clone();
        background::print(move || bar.suspend(|| warn(message)));
    }

    /// Removes the progress from the terminal.
    pub(crate) fn finish(&self) {
        let bar = self.bar.clone();
        background::print(move || bar.finish_and_clear());
        background::flush();
    }

    /// Each call of the bar waits while the terminal is blocked.
    fn show(&self, change: impl FnOnce(ProgressBar) + Send + 'static) {
        let bar = self.bar.clone();
        background::update(move || change(bar));
    }
}

impl Display for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&counted(self.rows(), "row"))
    }
}
