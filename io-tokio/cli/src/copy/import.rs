//! Writes an export file into a cluster, or compares the two.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::path::Path;
use std::pin::pin;

use futures_util::future::{LocalBoxFuture, Shared};
use futures_util::{FutureExt, StreamExt, stream};
use serde_json::json;
use tikv::KeyRange;
use tikv::error::Escaped;

use super::batch::{Batch, unix_time};
use super::client::{Client, Comparison, Difference, EXPIRY_TOLERANCE};
use super::format::Kind;
use super::input::{Input, Limits};
use super::meter::Meter;
use super::text::Bounds;
use super::{CLEAN_UP_TIME, STOP_GRACE};
use crate::args::{Args, ImportArgs};
use crate::failure::{Failure, Interrupted, UnfinishedWrites};
use crate::failure::{ignore_closed_pipe, is_undetermined, note};
use crate::key::word;
use crate::output::{Output, counted};
use crate::signal::stop_signal;
use crate::value_limit::RAW_BYTES_MAX;

const BATCH_BYTES: usize = 1 << 20;
const CONCURRENT_BATCHES: usize = 8;
const DIFFERENCES_PRINTED: usize = 20;

pub(crate) async fn run(args: &Args, out: Output, import: &ImportArgs) -> Result<(), Failure> {
    let (input, file) = open(import)?;
    let kind = match (input.header().map(|header| header.kind), args.raw) {
        (Some(Kind::Transactional), true) => {
            return Err("the file has transactional data; leave out `--raw`".into());
        }
        (Some(Kind::Raw), _) | (None, true) => Kind::Raw,
        (_, false) => Kind::Transactional,
    };
    let range = input.header().map(|header| header.bounds.range());
    let client = Client::connect(args, kind, &range.clone().unwrap_or_default()).await?;
    let importer = Importer {
        limits: limits(&client, kind, args),
        stop: stop_signal(STOP_GRACE)?.boxed_local().shared(),
        client,
        range,
        import,
    };
    let ended = match import.verify {
        true => importer.verify(input, out).await,
        false => importer.import(input, file, out).await,
    };
    importer.client.close(args, ended).await
}

/// Opens the input. Unless it is a pipe, it also returns the file, to read it again.
fn open(import: &ImportArgs) -> Result<(Input, Option<File>), Failure> {
    if import.file == Path::new("-") {
        if io::stdin().is_terminal() {
            note("reading from the terminal");
        }
        let input = Input::open("standard input", io::stdin(), !import.no_header)?;
        return Ok((input, None));
    }
    let name = Escaped::new(import.file.display()).to_string();
    let failed = |error| format!("can't read {name}: {error}");
    let file = File::open(&import.file).map_err(failed)?;
    let is_file = file.metadata().map_err(failed)?.is_file();
    let input = Input::open(&name, file.try_clone().map_err(failed)?, !import.no_header)?;
    Ok((input, is_file.then_some(file)))
}

fn limits(client: &Client, kind: Kind, args: &Args) -> Limits {
    let config = args.config();
    let stored = config.requests.max_key_bytes;
    let (key_bytes, entry_bytes) = match kind {
        Kind::Raw => (stored, args.max_value_bytes.unwrap_or(RAW_BYTES_MAX)),
        // The encoding of a key has nine bytes for every eight, and at least one of padding.
        Kind::Transactional => (stored / 9 * 8 - 1, config.txn.max_entry_bytes),
    };
    Limits {
        kind,
        key_bytes: key_bytes - client.codec().encode_key(b"").len(),
        entry_bytes,
        has_ttl: matches!(client, Client::Raw { has_ttl: true, .. }),
    }
}

struct Importer<'a> {
    client: Client,
    /// `None` without a header.
    range: Option<KeyRange>,
    limits: Limits,
    import: &'a ImportArgs,
    stop: Shared<LocalBoxFuture<'static, ()>>,
}

impl Importer<'_> {
    async fn import(
        &self,
        mut input: Input,
        file: Option<File>,
        out: Output,
    ) -> Result<(), Failure> {
        let (rate, is_pipe) = (self.import.limit.rate, file.is_none());
        let needs_check = !self.import.overwrite && !self.is_empty().await?;
        if let Some(mut file) = file {
            // The rows of an interrupted import are no obstacle, since they equal the file's.
            let meter = Meter::new("checking", rate.filter(|_| needs_check), true);
            let check = async |differences: &[Difference]| self.check_overwrite(differences);
            let name = input.name.clone();
            self.compare(input, &meter, needs_check, check).await?;
            file.rewind()?;
            input = Input::open(&name, file, !self.import.no_header)?;
        } else if needs_check && self.range.is_some() {
            return Err(self.refusal("data, which can't be compared with a pipe beforehand"));
        }
        let meter = Meter::new("importing", rate, true);
        let (written, deleted, unconfirmed) = (Cell::new(0), Cell::new(0), Cell::new(0));
        let write = async |differences: &[Difference]| {
            // In a checked file without a header, a changed key is one that occurs again.
            if is_pipe || self.range.is_some() {
                self.check_overwrite(differences)?;
            }
            unconfirmed.set(unconfirmed.get() + 1);
            let puts = self.client.write(differences).await?;
            unconfirmed.set(unconfirmed.get() - 1);
            written.set(written.get() + puts as u64);
            deleted.set(deleted.get() + (differences.len() - puts) as u64);
            Ok(())
        };
        let may_have_rows = !self.is_empty().await?;
        let mut ended = self.compare(input, &meter, may_have_rows, write).await;
        // A write that has failed or was dropped may have been applied, a raw one also in part.
        let is_exact = unconfirmed.get() == 0;
        if !is_exact && self.stop.peek().is_some() {
            ended = Err(UnfinishedWrites.into());
        }
        meter.finish();
        let (rows, written, deleted) = (meter.rows(), written.get(), deleted.get());
        let counts = format!("{} written, {deleted} deleted", counted(written, "row"));

        let needs_flag = is_pipe && self.range.is_some();
        let flag = if needs_flag {
            " with `--overwrite`"
        } else {
            ""
        };
        let bound = if is_exact { "" } else { "at least " };
        let advice = format!("the import is incomplete: {bound}{counts}; it can be repeated{flag}");
        let expired = ended.inspect_err(|_| note(advice))?;
        let unchanged = rows.saturating_sub(written + expired);
        let json = json!({
            "rows": rows, "written": written, "deleted": deleted, "unchanged": unchanged, "expired": expired,
        });
        let text = format!("{counts}, {unchanged} unchanged, {expired} expired");
        Ok(out.line("imported", text, &json)?)
    }

    async fn verify(&self, input: Input, out: Output) -> Result<(), Failure> {
        let meter = Meter::new("verifying", self.import.limit.rate, true);
        // Batches finish in any order.
        let (first, count) = (RefCell::new(BTreeMap::new()), Cell::new(0));
        let collect = async |differences: &[Difference]| {
            let (mut first, soon) = (first.borrow_mut(), unix_time() + EXPIRY_TOLERANCE);
            for difference in differences {
                let name = match difference {
                    Difference::Missing(row) if row.is_expired(soon) => continue,
                    Difference::Missing(_) => "missing",
                    Difference::Changed(_) => "changed",
                    Difference::Extra(_) => "extra",
                };
                count.set(count.get() + 1);
                first.insert(difference.key().clone(), name);
                if first.len() > DIFFERENCES_PRINTED {
                    first.pop_last();
                }
            }
            Ok(())
        };
        let ended = self.compare(input, &meter, true, collect).await;
        meter.finish();
        let printed = first.into_inner().into_iter().try_for_each(|(key, name)| {
            let json = json!({ "difference": name, "key": key.to_string() });
            out.line(name, word(&key), &json)
        });
        ignore_closed_pipe(printed.map_err(Into::into)).and(ended)?;
        if count.get() > 0 {
            let keys = counted(count.get(), "key");
            return Err(format!("the cluster differs from the file at {keys}").into());
        }
        let json = json!({ "rows": meter.rows(), "differences": 0 });
        Ok(out.line("verified", format!("{meter}, no differences"), &json)?)
    }

    async fn is_empty(&self) -> tikv::Result<bool> {
        match &self.range {
            Some(range) => self.client.is_empty(range.clone()).await,
            None => Ok(false),
        }
    }

    /// Fails if writing the differences would destroy data without `--overwrite`.
    fn check_overwrite(&self, differences: &[Difference]) -> Result<(), Failure> {
        let is_destructive = |it: &&Difference| !matches!(it, Difference::Missing(_));
        let found = differences.iter().find(is_destructive);
        let Some(found) = found.filter(|_| !self.import.overwrite) else {
            return Ok(());
        };
        let key = Escaped::new(word(found.key()));
        Err(self.refusal(&format!("other data, such as key {key}")))
    }

    fn refusal(&self, data: &str) -> Failure {
        let effect = match self.range.as_ref().map(Bounds::of).map(Escaped::new) {
            Some(bounds) => format!("{bounds}, and deletes those that the file lacks"),
            None => "the values of the file's keys".into(),
        };
        format!("the cluster holds {data}; `--overwrite` replaces {effect}").into()
    }

    /// Passes the differences of all batches to `handle`, and returns the number of expired rows. Unless the cluster
    /// `may_have_rows`, it is not read, and all rows are missing.
    async fn compare(
        &self,
        input: Input,
        meter: &Meter,
        may_have_rows: bool,
        handle: impl AsyncFn(&[Difference]) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let expired = Cell::new(0);
        let compare = async |batch: Batch| {
            let (rows, bytes, now) = (batch.rows.len(), batch.size(), unix_time());
            let gone = batch.rows.iter().filter(|row| row.is_expired(now)).count();
            expired.set(expired.get() + gone as u64);
            let found = match may_have_rows {
                true => self.client.current_rows(&batch).await?,
                false => stream::empty().boxed_local(),
            };
            let mut comparison = Comparison::new(batch.rows, found);
            while let Some(chunk) = comparison.next_chunk().await? {
                if self.stop.peek().is_some() {
                    return Err(Interrupted.into());
                } else if !chunk.is_empty() {
                    handle(&chunk).await?;
                }
            }
            meter.add(rows, bytes);
            Ok(())
        };
        self.for_each_batch(input, meter, compare).await?;
        Ok(expired.get())
    }

    /// After a failure or Ctrl-C, the batches that have begun may finish, so that their results are known.
    async fn for_each_batch(
        &self,
        input: Input,
        meter: &Meter,
        process: impl AsyncFn(Batch) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // Without a range, the keys of a batch are read at once.
        let page_size = self.import.limit.page_size.filter(|_| self.range.is_none());
        let batches = input.batches(self.limits, meter.batch_bytes(BATCH_BYTES), page_size);
        let batches = batches.then(async |batch| {
            meter.pace(batch.as_ref().map_or(0, Batch::size)).await;
            batch
        });
        let (batches, feeding) = stream::abortable(batches.take_until(self.stop.clone()));
        // Without a header, a key may occur in several batches, and the last one must win.
        let concurrency = self.range.as_ref().map_or(1, |_| CONCURRENT_BATCHES);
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
            () = drain => {}
            () = self.stop.clone().then(|()| tokio::time::sleep(CLEAN_UP_TIME)) => {}
        }
        let interrupted = self.stop.peek().map(|()| Interrupted.into());
        failure.or(interrupted).map_or(Ok(()), Err)
    }
}
