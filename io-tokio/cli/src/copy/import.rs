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
use tikv::error::Escaped;
use tikv::{Config, KeyRange};

use super::STOP_GRACE;
use super::batch::{Batch, unix_time};
use super::format::Kind;
use super::input::{Input, Limits};
use super::meter::Meter;
use super::store::{Comparison, Difference, Store};
use crate::args::{Args, ImportArgs, RateArgs};
use crate::failure::{Failure, Interrupted, ignore_closed_pipe, is_undetermined, note};
use crate::key::word;
use crate::output::Output;
use crate::signal::stop_signal;
use crate::value_limit::RAW_BYTES_MAX;

const BATCH_BYTES: usize = 1 << 20;
const CONCURRENT_BATCHES: usize = 8;
const DIFFERENCES_PRINTED: usize = 20;

pub(crate) async fn run(args: &Args, out: Output, import: &ImportArgs) -> Result<(), Failure> {
    let (input, second_input) = open(import)?;
    let kind = match (input.header().map(|header| header.kind), args.raw) {
        (Some(Kind::Transactional), true) => {
            return Err("the file has transactional data; leave out `--raw`".into());
        }
        (Some(Kind::Raw), _) | (None, true) => Kind::Raw,
        (_, false) => Kind::Transactional,
    };
    let range = input.header().map(|header| header.bounds.range());
    let store = match kind {
        Kind::Raw => {
            Store::raw(args.raw_client().await?, &range.clone().unwrap_or_default()).await?
        }
        Kind::Transactional => Store::Transactional(args.client().await?),
    };
    let importer = Importer {
        limits: limits(&store, kind, &args.config(), args.max_value_bytes),
        stop: stop_signal(STOP_GRACE)?.boxed_local().shared(),
        store,
        range,
        import,
        out,
    };
    let ended = match import.verify {
        true => importer.verify(input).await,
        false => importer.import(input, second_input).await,
    };
    if let Store::Transactional(client) = importer.store {
        client.close(args.timeout).await;
    }
    ended
}

/// Opens the input. Unless it is a pipe, it also returns a function that starts it again.
#[expect(clippy::type_complexity)]
fn open(
    import: &ImportArgs,
) -> Result<(Input, Option<impl FnOnce() -> Result<Input, Failure>>), Failure> {
    let has_header = !import.no_header;
    if import.file == Path::new("-") {
        if io::stdin().is_terminal() {
            note("reading from the terminal");
        }
        let input = Input::open("standard input", io::stdin(), has_header)?;
        return Ok((input, None));
    }
    let name = Escaped::new(import.file.display()).to_string();
    let failed = |error| format!("can't read {name}: {error}");
    let mut file = File::open(&import.file).map_err(failed)?;
    let is_file = file.metadata().map_err(failed)?.is_file();
    let input = Input::open(&name, file.try_clone().map_err(failed)?, has_header)?;
    let again = move || {
        file.rewind()?;
        Input::open(&name, file, has_header)
    };
    Ok((input, is_file.then_some(again)))
}

fn limits(store: &Store, kind: Kind, config: &Config, chosen: Option<usize>) -> Limits {
    let stored = config.requests.max_key_bytes;
    let (key_bytes, entry_bytes) = match kind {
        Kind::Raw => (stored, chosen.unwrap_or(RAW_BYTES_MAX)),
        // The encoding of a key has nine bytes for every eight, and at least one of padding.
        Kind::Transactional => (stored / 9 * 8 - 1, config.txn.max_entry_bytes),
    };
    Limits {
        kind,
        key_bytes: key_bytes - store.codec().encode_key(b"").len(),
        entry_bytes,
        has_ttl: matches!(store, Store::Raw { has_ttl: true, .. }),
    }
}

struct Importer<'a> {
    store: Store,
    /// `None` without a header.
    range: Option<KeyRange>,
    limits: Limits,
    import: &'a ImportArgs,
    out: Output,
    stop: Shared<LocalBoxFuture<'static, ()>>,
}

impl Importer<'_> {
    async fn import(
        &self,
        mut input: Input,
        again: Option<impl FnOnce() -> Result<Input, Failure>>,
    ) -> Result<(), Failure> {
        let needs_check = !self.import.overwrite && !self.is_empty().await?;
        if let Some(again) = again {
            // The rows of an interrupted import are no obstacle, since they equal the file's.
            let meter = Meter::new("checking", RateArgs { rate: None }, true);
            let check = async |differences: &[Difference]| self.permit(differences);
            self.pass(input, &meter, needs_check, check).await?;
            input = again()?;
        } else if needs_check && self.range.is_some() {
            let message = "the range holds data, which can't be compared with a pipe beforehand; \
                           `--overwrite` replaces it, and also completes an interrupted import";
            return Err(message.into());
        }
        let meter = Meter::new("importing", self.import.limit, true);
        let (written, deleted) = (Cell::new(0_u64), Cell::new(0_u64));
        let write = async |differences: &[Difference]| {
            self.permit(differences)?;
            self.store.apply(differences).await?;
            let now = unix_time();
            let wanted = differences.iter().filter_map(Difference::wanted);
            let puts = wanted.filter(|row| !row.is_expired(now)).count();
            written.set(written.get() + puts as u64);
            deleted.set(deleted.get() + (differences.len() - puts) as u64);
            Ok(())
        };
        let compares = !self.is_empty().await?;
        let ended = self.pass(input, &meter, compares, write).await;
        meter.finish();
        let (rows, written, deleted) = (meter.rows(), written.get(), deleted.get());
        let counts = format!("{written} rows written, {deleted} deleted");
        let expired = ended.inspect_err(|_| {
            note(format_args!(
                "the import is incomplete, and can be run again: {counts}"
            ))
        })?;
        let unchanged = rows.saturating_sub(written + expired);
        let json = json!({
            "rows": rows, "written": written, "deleted": deleted, "unchanged": unchanged, "expired": expired,
        });
        let text = format!("{counts}, {unchanged} unchanged, {expired} expired");
        Ok(self.out.line("imported", text, &json)?)
    }

    async fn verify(&self, input: Input) -> Result<(), Failure> {
        let meter = Meter::new("verifying", self.import.limit, true);
        let count = Cell::new(0);
        // Batches finish in any order.
        let first = RefCell::new(BTreeMap::new());
        let collect = async |differences: &[Difference]| {
            let mut first = first.borrow_mut();
            for difference in differences {
                let name = match difference {
                    Difference::Missing(_) => "missing",
                    Difference::Changed(_) => "changed",
                    Difference::Extra(_) => "extra",
                };
                first.insert(difference.key().clone(), name);
                if first.len() > DIFFERENCES_PRINTED {
                    first.pop_last();
                }
            }
            count.set(count.get() + differences.len());
            Ok(())
        };
        let ended = self.pass(input, &meter, true, collect).await;
        meter.finish();
        let printed = first.into_inner().into_iter().try_for_each(|(key, name)| {
            let json = json!({ "difference": name, "key": key.to_string() });
            self.out.line(name, word(&key), &json)
        });
        ignore_closed_pipe(printed.map_err(Into::into)).and(ended)?;
        let text = format!("{} rows, no differences", meter.rows());
        let json = json!({ "rows": meter.rows(), "differences": 0 });
        match count.get() {
            0 => Ok(self.out.line("verified", text, &json)?),
            count => Err(format!("the cluster differs from the file at {count} keys").into()),
        }
    }

    async fn is_empty(&self) -> tikv::Result<bool> {
        match &self.range {
            Some(range) => self.store.is_empty(range.clone()).await,
            None => Ok(false),
        }
    }

    /// Fails if removing the differences would destroy data without `--overwrite`.
    fn permit(&self, differences: &[Difference]) -> Result<(), Failure> {
        let is_destructive = |it: &&Difference| !matches!(it, Difference::Missing(_));
        let found = differences.iter().find(is_destructive);
        let Some(found) = found.filter(|_| !self.import.overwrite) else {
            return Ok(());
        };
        let effect = match self.range {
            Some(_) => "replaces the whole range, and deletes the keys that the file lacks",
            None => "replaces the values of the file's keys",
        };
        let key = Escaped::new(word(found.key()));
        let cause = format!("the cluster holds other data, such as key {key}");
        Err(format!("{cause}; `--overwrite` {effect}").into())
    }

    /// Passes the differences of all batches to `handle`; all rows count as missing unless it `compares`. Returns the
    /// number of expired rows.
    ///
    /// After a failure or Ctrl-C, the calls of `handle` that have begun are finished, so that their results are known.
    async fn pass(
        &self,
        input: Input,
        meter: &Meter,
        compares: bool,
        handle: impl AsyncFn(&[Difference]) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let batches = input.batches(self.limits, meter.batch_bytes(BATCH_BYTES));
        let batches = batches.then(async |batch| {
            meter.pace(batch.as_ref().map_or(0, Batch::size)).await;
            batch
        });
        let (batches, feeding) = stream::abortable(batches.take_until(self.stop.clone()));
        let (expired, has_last) = (Cell::new(0), Cell::new(false));
        let process = async |batch: Result<Batch, Failure>| {
            let (batch, now) = (batch?, unix_time());
            let (rows, bytes) = (batch.rows.len(), batch.size());
            let gone = batch.rows.iter().filter(|row| row.is_expired(now)).count();
            expired.set(expired.get() + gone as u64);
            let found = match compares {
                true => self.store.counterpart(&batch).await?,
                false => stream::empty().boxed_local(),
            };
            let mut comparison = Comparison::new(batch.rows, found);
            while !comparison.is_finished {
                let differences = tokio::select! {
                    biased;
                    () = self.stop.clone() => return Err(Failure::from(Interrupted)),
                    differences = comparison.next_chunk() => differences?,
                };
                if !differences.is_empty() {
                    handle(&differences).await?;
                }
            }
            meter.add(rows, bytes);
            has_last.set(has_last.get() || batch.is_last);
            Ok(())
        };
        // Without a header, a key may occur in several batches, and the last one must win.
        let concurrency = self.range.as_ref().map_or(1, |_| CONCURRENT_BATCHES);
        let mut results = pin!(batches.map(process).buffer_unordered(concurrency));
        let mut failure = None;
        while let Some(result) = results.next().await {
            if let Err(error) = result {
                feeding.abort();
                // The exit status must report a write whose result is unknown.
                if failure.is_none() || is_undetermined(&error) {
                    failure = Some(error);
                }
            }
        }
        match failure {
            None if has_last.get() => Ok(expired.get()),
            failure => Err(failure.unwrap_or(Interrupted.into())),
        }
    }
}
