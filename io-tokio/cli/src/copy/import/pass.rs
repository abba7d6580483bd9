//! One pass over the input of an import, which compares several batches with the cluster at once.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, Shared};
use futures_util::{FutureExt, StreamExt, stream};

use super::conflicts::Conflicts;
use crate::copy::CLEAN_UP_TIME;
use crate::copy::batch::{Batch, Row, unix_time};
use crate::copy::client::Client;
use crate::copy::comparison::{Comparison, Difference};
use crate::copy::file::input::{Input, Limits};
use crate::copy::meter::Meter;
use crate::copy::tally::Tally;
use crate::failure::{Failure, Interrupted, is_undetermined};
use crate::steps::StepRunner;

pub(super) const BATCH_BYTES: usize = 1 << 20;
const CONCURRENT_BATCHES: usize = 8;

/// Ends at Ctrl-C.
pub(crate) type Stop = Shared<LocalBoxFuture<'static, ()>>;

pub(super) struct Pass<'a> {
    pub(super) meter: Meter,
    /// Without one, the cluster is not read, and all rows are missing.
    pub(super) client: Option<Client>,
    /// Whether it reads or writes the cluster, so that the rate applies.
    pub(super) uses_cluster: bool,
    /// The checksums of the batches that this or an earlier pass has read.
    pub(super) checksums: RefCell<Vec<u32>>,
    /// The raw rows so far whose TTL has ended.
    pub(super) expired: Cell<u64>,
    /// Whether the keys that the cluster has are no differences.
    pub(super) only_missing: bool,
    /// Whether each row that differs is written, even if its key occurs again.
    pub(super) overwrite: bool,
    pub(super) limits: Limits,
    pub(super) page_size: Option<u32>,
    pub(super) timeout: Duration,
    pub(super) stop: &'a Stop,
}

impl Pass<'_> {
    pub(super) fn into_checksums(self) -> Vec<u32> {
        self.checksums.into_inner()
    }

    /// Counts the differences for which `counts` holds, up to the end or an error.
    pub(super) async fn tally(
        &self,
        input: Input,
        counts: fn(&Difference) -> bool,
    ) -> (Tally, Result<(), Failure>) {
        let tally = RefCell::new(Tally::default());
        let conflicts = RefCell::new(Conflicts::default());
        let may_be_superseded = input.range.is_none() && !self.overwrite;
        let add = async |mut differences: Vec<Difference>| {
            conflicts
                .borrow_mut()
                .take_from(&mut differences, |_| may_be_superseded);
            tally
                .borrow_mut()
                .add(differences.iter().filter(|it| counts(it)));
            Ok(())
        };
        let on_rows = |rows: &[Row]| conflicts.borrow_mut().supersede(rows);
        let ended = self.run(input, on_rows, add).await;
        let mut tally = tally.into_inner();
        tally.add(&conflicts.into_inner().finish());
        tally.is_partial = ended.is_err();
        (tally, ended)
    }

    /// Passes the rows of each batch to `on_rows`, and then its differences to `handle`.
    pub(super) async fn run(
        &self,
        input: Input,
        on_rows: impl Fn(&[Row]),
        handle: impl AsyncFn(Vec<Difference>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let reads = StepRunner::default();
        let compare = async |batch: Batch| {
            let (rows, bytes, now) = (batch.rows.len(), batch.size(), unix_time());
            let gone = batch.rows.iter().filter(|row| row.is_expired(now)).count();
            self.expired.update(|it| it + gone as u64);
            let found = match &self.client {
                Some(client) => client.current_rows(&batch, &reads).await?,
                None => stream::empty().boxed_local(),
            };
            on_rows(&batch.rows);
            let mut comparison = Comparison::new(batch.rows, found);
            while let Some(mut differences) = comparison.next_chunk().await? {
                differences.retain(|it| !(self.only_missing && it.destroys()));
                if self.stop.peek().is_some() {
                    return Err(Interrupted.into());
                } else if !differences.is_empty() {
                    handle(differences).await?;
                    self.meter.add(0, 0);
                }
            }
            self.meter.add(rows, bytes);
            Ok(())
        };
        let ended = self.for_each_batch(input, compare).await;
        self.meter.finish();
        ended
    }

    /// After a failure or Ctrl-C, the batches that have begun may finish, so that their results are
    /// known.
    async fn for_each_batch(
        &self,
        input: Input,
        process: impl AsyncFn(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // Without a header, a key may occur in several batches, and the last one must win.
        let concurrency = input.range.as_ref().map_or(1, |_| CONCURRENT_BATCHES);
        // Without a range, the keys of a batch are read at once.
        let page_size = self.page_size.filter(|_| input.range.is_none());
        let has_checksums = input.header().is_some();
        let batches = input.batches(self.limits, self.meter.batch_bytes(BATCH_BYTES), page_size);
        let batches = batches.enumerate().then(async |(index, batch)| {
            let (batch, checksum) = batch?;
            if has_checksums {
                self.check_unchanged(index, checksum)?;
            }
            if self.uses_cluster {
                self.meter.pace(batch.size()).await;
            }
            Ok::<_, Failure>(batch)
        });
        let (batches, feeding) = stream::abortable(batches.take_until(self.stop.clone()));
        let results = batches.map(async |batch| process(batch?).await);
        let mut results = pin!(results.buffer_unordered(concurrency));
        let mut failure = None;
        let drain = async {
            while let Some(result) = results.next().await {
                // The exit status must report a write whose result is unknown.
                if let Err(error) = result
                    && (failure.is_none() || is_undetermined(&error))
                {
                    feeding.abort();
                    failure = Some(error);
                }
            }
        };
        tokio::select! {
            biased;
            () = drain => {}
            () = self.stop.clone().then(|()| tokio::time::sleep(CLEAN_UP_TIME)) => {}
            never = self.meter.warn_of_stalls(self.timeout), if self.uses_cluster => match never {},
        }
        let interrupted = self.stop.peek().map(|()| Interrupted.into());
        failure.or(interrupted).map_or(Ok(()), Err)
    }

    /// A file that was rewritten since its check may lack rows, whose keys would be deleted.
    fn check_unchanged(&self, index: usize, checksum: u32) -> Result<(), Failure> {
        let mut checksums = self.checksums.borrow_mut();
        match checksums.get(index) {
            Some(checked) if *checked != checksum => {
                return Err("the file has changed since it was checked".into());
            }
            Some(_) => {}
            None => checksums.push(checksum),
        }
        Ok(())
    }
}
