//! Builds the metric events of a commit.

use super::mutation::Mutations;
use crate::base::{CommitMode, Committed, Error, Instant, Key, Result};
use crate::call::Call;
use crate::cluster::RegionLoader;
use crate::driver::Io;
use crate::telemetry::metrics::TxnMeasure;
use crate::txn::buffer::{Assertion, MemBuffer};

/// Counts the keys of a commit by their assertions.
pub(crate) fn assertions(io: &Io<'_>, mutations: &Mutations, buffer: &MemBuffer) {
    const KINDS: [&str; 4] = ["exist", "not-exist", "unknown", "none"];
    let mut counts = [0; KINDS.len()];
    for item in mutations.items() {
        let index = match buffer.flags(&item.key).unwrap_or_default().assertion() {
            Assertion::Exists => 0,
            Assertion::NotExists => 1,
            Assertion::Unknown => 2,
            Assertion::None => 3,
        };
        counts[index] += 1;
    }
    for (kind, keys) in KINDS.into_iter().zip(counts).filter(|(_, keys)| *keys > 0) {
        io.note(TxnMeasure::Assertions { kind, keys });
    }
}

/// Records the end of a commit, in its task. `tried` is the mode of its prewrites. A pipelined
/// commit has no `mutations`: its flushes have recorded them.
pub(super) fn ended(
    call: &Call<'_>,
    mutations: Option<&Mutations>,
    tried: Option<CommitMode>,
    result: &Result<Committed>,
) {
    if !call.is_measured() {
        return;
    }
    if let Some(mutations) = mutations {
        call.note(TxnMeasure::Writes {
            keys: mutations.len(),
            bytes: mutations.size(),
            is_internal: call.options().is_internal(),
        });
    }
    let (count, time) = call.io().task_backoffs();
    call.note(TxnMeasure::CommitBackoff { count, time });
    if let Err(error) = result {
        call.note(TxnMeasure::CommitFailed(
            tried.unwrap_or(CommitMode::TwoPhase),
        ));
        if matches!(error, Error::WriteConflict(_)) {
            call.note(TxnMeasure::WriteConflict);
        }
    }
}

/// The number of regions that hold the keys of a commit, according to the cache.
pub(super) fn regions(loader: &RegionLoader, mutations: &Mutations) -> usize {
    let mut rest = mutations.items();
    let mut count = 0;
    while let [first, others @ ..] = rest {
        let region = loader.cached(&Key::from(first.key.clone()));
        let in_region = region.map_or(0, |region| {
            others.partition_point(|it| region.contains(&it.key))
        });
        rest = &others[in_region..];
        count += 1;
    }
    count
}

/// Records the wait of a commit for PD's clock when it is dropped, if there was one.
pub(super) struct LagWait<'a> {
    io: &'a Io<'a>,
    /// The time of the first timestamp that was too low.
    since: Option<Instant>,
    attempts: u32,
    is_ok: bool,
}

impl<'a> LagWait<'a> {
    pub(super) fn new(io: &'a Io<'a>) -> Self {
        LagWait {
            io,
            since: None,
            attempts: 0,
            is_ok: false,
        }
    }

    pub(super) fn on_timestamp(&mut self, is_high_enough: bool) {
        self.attempts += 1;
        self.is_ok = is_high_enough;
        if !is_high_enough && self.since.is_none() {
            self.since = Some(self.io.now());
        }
    }
}

impl Drop for LagWait<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.io.note(TxnMeasure::CommitTsLag {
                attempts: self.attempts,
                time: self.io.now().since(since),
                is_ok: self.is_ok,
            });
        }
    }
}
