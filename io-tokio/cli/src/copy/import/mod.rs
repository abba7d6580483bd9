//! Writes an export file into a cluster, compares the two, or checks the file.
//!
//! An import has two passes over its input. The first checks it, and counts what it would destroy.

mod guard;
mod pass;
mod writer;

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt, TryStreamExt};
use humantime::format_rfc3339_seconds;
use serde_json::json;
use tikv::KeyRange;
use tikv::error::Escaped;

use self::guard::Guard;
use self::pass::{BATCH_BYTES, Chunk, Pass, Stop};
use self::writer::{Existing, Writer};
use super::batch::{Row, unix_time};
use super::client::Client;
use super::comparison::{Difference, EXPIRY_TOLERANCE};
use super::file::format::Kind;
use super::file::input::{Input, Limits};
use super::file::selection::Selection;
use super::file::source::{Reader, Source};
use super::meter::Meter;
use super::records::Record;
use super::tally::Consent;
use super::text::Bounds;
use super::{STOP_GRACE, records, warnings};
use crate::args::{Args, ImportArgs};
use crate::background::{note, warn};
use crate::failure::{Failure, UnfinishedWrites};
use crate::output::{Output, counted, with_strings};
use crate::signal::stop_signal;
use crate::value_limit::RAW_BYTES_MAX;

pub(crate) async fn run(args: &Args, out: Output, options: &ImportArgs) -> Result<(), Failure> {
    let writes = !(options.check || options.verify || options.guard.dry_run);
    let spill = writes.then(|| options.spill.folder_and_limit());
    let (name, reader, source) = Source::open(&options.file, spill)?;
    let input = open(&name, reader, options)?;
    let kind = match (input.header().map(|header| header.kind), args.raw) {
        (Some(Kind::Transactional), true) => {
            return Err("the file has transactional data; leave out `--raw`".into());
        }
        (Some(Kind::Raw), _) | (None, true) => Kind::Raw,
        (_, false) => Kind::Transactional,
    };
    if let Some((header, prefix)) = input
        .header()
        .zip(options.prefix.as_ref().map(KeyRange::prefix))
        && header.bounds.range().intersect(&prefix) != prefix
    {
        warn(format_args!(
            "the file covers only a part of `--prefix`: {}",
            header.bounds
        ));
    }
    if options.check {
        return check(input, kind, args, out).await;
    }
    let client = Client::connect(args, kind, &input.range.clone().unwrap_or_default()).await?;
    match &client {
        _ if options.verify => {}
        Client::Transactional(client) => warnings::of_stores(client, "").await,
        Client::Raw { .. } => {
            if let Ok(client) = args.client().await {
                tokio::join!(
                    warnings::of_stores(&client, ""),
                    warnings::of_feeds(&client)
                );
            }
        }
    }
    let importer = Importer {
        limits: limits(&client, kind, args),
        stop: stop_signal(STOP_GRACE)?.boxed_local().shared(),
        client,
        timeout: args.copy_timeout(),
        options,
    };
    let ended = if options.verify {
        importer.verify(input, out).await
    } else if options.guard.dry_run {
        importer.dry_run(input, out).await
    } else {
        importer
            .import(input, source)
            .await
            .and_then(|imported| imported.print(out))
    };
    importer.client.close(args, ended).await
}

pub(super) fn open(name: &str, reader: Reader, options: &ImportArgs) -> Result<Input, Failure> {
    let selection = Selection::new(options.prefix.clone(), options.rename.clone())?;
    Input::open(name, reader, !options.no_header)?.select(selection)
}

/// Reads the input without a cluster, and describes it.
async fn check(input: Input, kind: Kind, args: &Args, out: Output) -> Result<(), Failure> {
    let entry_bytes = args.max_value_bytes.unwrap_or(RAW_BYTES_MAX);
    let limits = Limits {
        kind,
        key_bytes: entry_bytes,
        entry_bytes,
        has_ttl: true,
    };
    let (header, meter) = (input.header().cloned(), Meter::new("checking", None, true));
    let mut largest = 0;
    let mut batches = pin!(input.batches(limits, BATCH_BYTES, None));
    while let Some((batch, _)) = batches.try_next().await.inspect_err(|_| meter.finish())? {
        meter.add(batch.rows.len(), batch.size());
        largest = batch.rows.iter().map(Row::size).fold(largest, Ord::max);
    }
    if kind == Kind::Transactional && largest > args.config().txn.max_entry_bytes {
        meter.warn(format!(
            "importing the largest row needs `--max-value-bytes {largest}`"
        ));
    }
    meter.finish();
    let Some(header) = header else {
        let text = format!("{meter}; without a header, missing rows are not noticed");
        return Ok(out.line("checked", text, &json!({ "rows": meter.rows() }))?);
    };
    let (at, bounds) = (header.timestamp(), &header.bounds);
    let json = json!({
        "rows": meter.rows(), "kind": kind, "from": bounds.from, "to": bounds.to, "timestamp": at.as_u64(),
    });
    let (time, raw) = (
        format_rfc3339_seconds(at.to_time()),
        if kind == Kind::Raw { "raw " } else { "" },
    );
    let text = format!("{meter} to import, from a complete {raw}export of {bounds} at {time}");
    Ok(out.line("checked", text, &with_strings(json, &["timestamp"]))?)
}

pub(super) fn limits(client: &Client, kind: Kind, args: &Args) -> Limits {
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

pub(super) struct Importer<'a> {
    pub(super) client: Client,
    /// The timeout of the passes' calls. The reads before them have the shorter one of `client`.
    pub(super) timeout: Duration,
    pub(super) limits: Limits,
    pub(super) options: &'a ImportArgs,
    pub(super) stop: Stop,
}

pub(super) struct Imported {
    rows: u64,
    written: u64,
    deleted: u64,
    expired: u64,
}

impl Imported {
    fn print(self, out: Output) -> Result<(), Failure> {
        let Imported {
            rows,
            written,
            deleted,
            expired,
        } = self;
        if rows == 0 {
            warn("there were no rows to import");
        }
        let unchanged = rows.saturating_sub(written + expired);
        let json = json!({
            "rows": rows, "written": written, "deleted": deleted, "unchanged": unchanged, "expired": expired,
        });
        let text = format!(
            "{}, {unchanged} unchanged, {expired} expired",
            counts(written, deleted)
        );
        Ok(out.line("imported", text, &json)?)
    }
}

fn counts(written: u64, deleted: u64) -> String {
    format!("{} written, {deleted} deleted", counted(written, "row"))
}

impl Importer<'_> {
    pub(super) async fn import(&self, input: Input, source: Source) -> Result<Imported, Failure> {
        let (name, range) = (input.name.clone(), input.range.clone());
        let (records, is_empty) = (
            self.read_records(&range).await?,
            self.is_empty(&range).await?,
        );
        let mut guard = self.guard(&range);
        let may_be_refused =
            !is_empty && !self.options.only_missing && !guard.consent().is_unlimited();
        // The rows of an interrupted import are no obstacle, since they equal the file's.
        let first = self.pass("checking", may_be_refused, None);
        let (tally, checked) = first.tally(input, |_| true).await;
        let replay = match (checked, source.replay()) {
            (_, Ok(replay)) if replay.overflow.is_some() && self.stop.peek().is_none() => replay,
            (checked, replay) => checked.and(replay)?,
        };
        guard.check(&tally)?;
        if let Some(overflow) = &replay.overflow {
            let own = range.as_ref().map(|it| Record::Incomplete(Bounds::of(it)));
            let is_repeated = records.iter().flatten().any(|it| Some(it) == own.as_ref());
            let only_adds = is_empty || is_repeated || self.options.only_missing;
            guard = guard.for_unchecked(only_adds).ok_or_else(|| {
                format!(
                    "{overflow}, and must be checked first since its range holds data; import a \
                     file, or change `--spill-dir` or `--spill-max-bytes`"
                )
            })?;
            warn(format_args!(
                "{overflow}, so it is checked while it is written"
            ));
        }
        let input = open(&name, replay.reader, self.options)?;
        let client = self.client.with_timeout(self.timeout);
        let may_have_rows =
            !is_empty || !client.is_empty(range.clone().unwrap_or_default()).await?;
        let second = self.pass("importing", may_have_rows, Some(first.into_checksums()));
        let existing = match guard.consent().overwrite {
            true => Existing::Replace,
            false if self.options.only_missing => Existing::Keep,
            false => Existing::Fail,
        };
        // Adding missing keys leaves a range no less complete, and completes no other import.
        let marked = range.filter(|_| records.is_some() && existing != Existing::Keep);
        let writer = Writer::new(client, marked, existing, self.timeout);
        self.write(input, second, writer, guard).await
    }

    async fn write(
        &self,
        input: Input,
        pass: Pass<'_>,
        writer: Writer,
        guard: Guard,
    ) -> Result<Imported, Failure> {
        let guard = RefCell::new(guard);
        let write = async |chunk: Chunk| {
            guard.borrow_mut().admit(&chunk.differences)?;
            writer.write(chunk).await
        };
        let mut ended = async {
            let expired = pass.run(input, write).await?;
            writer.finish().await.map(|()| expired)
        }
        .await;
        if !writer.is_exact() && self.stop.peek().is_some() {
            ended = Err(UnfinishedWrites.into());
        }
        let (written, deleted) = writer.counts();
        let (bound, counts) = (
            if writer.is_exact() { "" } else { "at least " },
            counts(written, deleted),
        );
        let advice = format!("the import is incomplete: {bound}{counts}; it can be repeated");
        let expired = ended.inspect_err(|_| note(advice))?;
        Ok(Imported {
            rows: pass.meter.rows(),
            written,
            deleted,
            expired,
        })
    }

    async fn dry_run(&self, input: Input, out: Output) -> Result<(), Failure> {
        let range = input.range.clone();
        self.read_records(&range).await?;
        let pass = self.pass("checking", !self.is_empty(&range).await?, None);
        let (tally, ended) = pass.tally(input, |_| true).await;
        ended?;
        tally.print_dry_run(out)?;
        self.guard(&range).check(&tally)
    }

    async fn verify(&self, input: Input, out: Output) -> Result<(), Failure> {
        let counts = |difference: &Difference| match difference {
            Difference::Missing(row) => !row.is_expired(unix_time() + EXPIRY_TOLERANCE),
            _ => true,
        };
        // A cluster that can't be reached fails within the shorter timeout.
        self.is_empty(&input.range).await?;
        let pass = self.pass("verifying", true, None);
        match pass.tally(input, counts).await {
            (tally, Ok(())) => tally.print_verification(
                out,
                "the cluster differs from the file",
                pass.meter.rows(),
                None,
            ),
            (tally, failed) => tally.print_first(out).and(failed),
        }
    }

    /// Warns if a mirror writes the range. Returns the records, if they are available.
    async fn read_records(&self, range: &Option<KeyRange>) -> tikv::Result<Option<Vec<Record>>> {
        let records = self
            .client
            .available_records(&range.clone().unwrap_or_default(), None)
            .await?;
        if let Some(mirror) = records::mirrors(records.as_deref().unwrap_or_default()).next() {
            warn(format_args!(
                "a mirror writes {}; rows that are imported there make them differ from its source",
                Escaped::new(&mirror.bounds)
            ));
        }
        Ok(records)
    }

    async fn is_empty(&self, range: &Option<KeyRange>) -> tikv::Result<bool> {
        match range {
            Some(range) => self.client.is_empty(range.clone()).await,
            None => Ok(false),
        }
    }

    /// Only the pass that writes has the `checksums` of an earlier one.
    fn pass(
        &self,
        activity: &'static str,
        may_have_rows: bool,
        checksums: Option<Vec<u32>>,
    ) -> Pass<'_> {
        Pass {
            meter: Meter::new(activity, self.options.limit.rate, true),
            client: may_have_rows.then(|| self.client.with_timeout(self.timeout)),
            uses_cluster: may_have_rows || checksums.is_some(),
            checksums: RefCell::new(checksums.unwrap_or_default()),
            only_missing: self.options.only_missing,
            limits: self.limits,
            page_size: self.options.limit.page_size,
            timeout: self.timeout,
            stop: &self.stop,
        }
    }

    fn guard(&self, range: &Option<KeyRange>) -> Guard {
        let consent = Consent {
            overwrite: self.options.overwrite,
            max_deletes: self.options.guard.max_deletes,
        };
        Guard::new(consent, range.clone())
    }
}
