//! Writes an export file into a cluster, compares the two, or checks the file.
//!
//! An import has two passes over its input. The first checks it, and counts what it would destroy.
//! A pipe that is not saved for the second pass is written as it arrives, and only its deletions
//! wait for its end.

mod conflicts;
mod deletions;
mod guard;
mod late_writes;
mod pass;
mod writer;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt, TryStreamExt};
use humantime::format_rfc3339_seconds;
use serde_json::json;
use tikv::KeyRange;
use tikv::error::Escaped;

use self::deletions::Deletions;
use self::guard::Guard;
use self::pass::{BATCH_BYTES, Pass, Stop};
use self::writer::{Existing, SecondClient, Writer};
use super::batch::{Row, unix_time};
use super::client::Client;
use super::comparison::{DIFFERENCES_PER_CHUNK, Difference, EXPIRY_TOLERANCE};
use super::file::format::Kind;
use super::file::input::{Input, Limits};
use super::file::selection::Selection;
use super::file::source::{Reader, Saving, Source};
use super::meter::Meter;
use super::records::Record;
use super::tally::{Consent, NoConsent};
use super::{CLEAN_UP_TIME, STOP_GRACE, records, warnings};
use crate::args::{Args, ImportArgs};
use crate::background::{note, warn};
use crate::failure::{Failure, Interrupted, UnfinishedWrites, last_failure};
use crate::output::{Output, counted, with_strings};
use crate::signal::stop_signal;
use crate::steps::StepRunner;
use crate::value_limit::RAW_BYTES_MAX;

pub(crate) async fn run(args: &Args, out: Output, options: &ImportArgs) -> Result<(), Failure> {
    let writes = !(options.check || options.verify || options.guard.dry_run);
    let saving = match options.spill.folder_and_limit() {
        _ if !writes => Saving::Nothing,
        // Rows without a header have no checksum to wait for, and their producer may never end.
        _ if options.no_header => Saving::IfShort,
        (folder, limit) => Saving::Spill(folder, limit),
    };
    let (name, reader, source) = Source::open(&options.file, saving)?;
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
        && prefix != KeyRange::all()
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
    let range = input.range.clone().unwrap_or_default();
    let client = Client::connect(args, kind, &range).await?;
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
    let second_client = Client::connect_with(args, args.slow_link_config(), kind, &range);
    let importer = Importer {
        limits: limits(&client, kind, args),
        stop: stop_signal(STOP_GRACE)?.boxed_local().shared(),
        client,
        second_client: second_client.boxed_local().shared(),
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
    let close_second = async {
        if let Some(Ok(Client::Transactional(client))) = importer.second_client.peek() {
            client.clone().close(CLEAN_UP_TIME).await;
        }
    };
    tokio::join!(importer.client.close(args, ended), close_second).0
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
    pub(super) second_client: SecondClient<'a>,
    /// The timeout of the passes' calls. The reads before them have the shorter one of `client`.
    pub(super) timeout: Duration,
    pub(super) limits: Limits,
    pub(super) options: &'a ImportArgs,
    pub(super) stop: Stop,
}

/// The input of the pass that writes.
struct Prepared {
    input: Input,
    /// The checksums of the batches that the first pass has read.
    checksums: Vec<u32>,
    /// Whether the first pass has read all of it.
    is_checked: bool,
    /// `None` if keys can be deleted at once.
    deletions: Option<Deletions>,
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
        let range = input.range.clone();
        let records = self.read_records(&range).await?;
        let is_empty = self.is_empty(&range).await?;
        let prepared = match source.wait_for_end().await {
            Source::Unsaved => Prepared {
                input: input.overdue(),
                checksums: Vec::new(),
                is_checked: false,
                deletions: range.as_ref().map(|_| Deletions::new(deletions::BYTES_MAX)),
            },
            source => self.check_first(input, source, is_empty).await?,
        };
        let client = self.client.with_timeout(self.timeout);
        let may_have_rows =
            !is_empty || !client.is_empty(range.clone().unwrap_or_default()).await?;
        let existing = match self.options.overwrite {
            true => Existing::Replace,
            false if self.options.only_missing => Existing::Keep,
            false => Existing::Fail,
        };
        let mut writer = Writer::new(client, self.second_client.clone(), existing, self.timeout);
        writer.may_repeat_keys = range.is_none();
        let imported = self.write(prepared, may_have_rows, &writer).await?;
        // With `--only-missing`, the range can still have the values from before another import.
        if let Some(range) = range.filter(|_| existing != Existing::Keep) {
            for record in records.iter().filter(|it| it.is_completed_by(&range)) {
                writer.write(vec![Difference::Extra(record.key())]).await?;
            }
        }
        Ok(imported)
    }

    /// Checks the input, or the part of a pipe that can be saved, and opens it again.
    async fn check_first(
        &self,
        input: Input,
        source: Source,
        is_empty: bool,
    ) -> Result<Prepared, Failure> {
        let (name, guard) = (input.name.clone(), self.guard(&input.range));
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
        let mut input = open(&name, replay.reader, self.options)?;
        if let Some(overflow) = &replay.overflow {
            let has_equal_rows = tally.added + first.expired.get() < first.meter.rows();
            if may_be_refused && !self.options.overwrite && !has_equal_rows {
                input = self.check_is_repeated(input, overflow).await?;
            }
            warn(format_args!(
                "{overflow}, so it is checked while it is written; no key is deleted before its end"
            ));
        }
        Ok(Prepared {
            input,
            checksums: first.into_checksums(),
            is_checked: replay.overflow.is_none(),
            deletions: replay
                .overflow
                .map(|_| Deletions::new(deletions::BYTES_MAX)),
        })
    }

    /// Refuses an unchecked pipe unless the cluster has its first row, as after an interrupted
    /// import. With `--prefix`, that row can come after the part that was compared.
    async fn check_is_repeated(&self, input: Input, overflow: &str) -> Result<Input, Failure> {
        let (first, input) = tokio::select! {
            biased;
            () = self.stop.clone() => return Err(Interrupted.into()),
            peeked = input.peek(self.limits) => peeked?,
        };
        if let Some(Row { key, value, .. }) = first
            && let Some(found) = self
                .client
                .get(vec![key], &StepRunner::default())
                .try_next()
                .await?
            && found.value == value
        {
            return Ok(input);
        }
        Err(NoConsent(format!(
            "the cluster holds data in this range, which is not compared first because {overflow}; \
             import a file or change `--spill-dir`, or pass `--only-missing` or `--overwrite`"
        ))
        .into())
    }

    async fn write(
        &self,
        prepared: Prepared,
        may_have_rows: bool,
        writer: &Writer<'_>,
    ) -> Result<Imported, Failure> {
        let pass = self.pass("importing", may_have_rows, Some(prepared.checksums));
        let guard = RefCell::new(self.guard(&prepared.input.range));
        guard.borrow_mut().is_checked = prepared.is_checked;
        let deletions = RefCell::new(prepared.deletions);
        let write = async |mut differences: Vec<Difference>| {
            guard.borrow_mut().admit(&mut differences)?;
            if let Some(warning) = guard.borrow_mut().take_warning() {
                warn(warning);
            }
            if let Some(deletions) = &mut *deletions.borrow_mut() {
                deletions.take_from(&mut differences)?;
            }
            match differences.is_empty() {
                true => Ok(()),
                false => writer.write(differences).await,
            }
        };
        let on_rows = |rows: &[Row]| guard.borrow_mut().on_rows(rows);
        let ended = pass.run(prepared.input, on_rows, write).await;
        let mut ended = ended.and_then(|()| guard.borrow_mut().check_conflicts());
        if let Some(deletions) = deletions.into_inner().filter(|_| ended.is_ok()) {
            ended = self.delete(deletions, writer).await;
        }
        if !writer.is_exact() && self.stop.peek().is_some() {
            ended = Err(UnfinishedWrites.into());
        }
        let (written, deleted) = writer.counts();
        let (bound, counts) = (
            if writer.is_exact() { "" } else { "at least " },
            counts(written, deleted),
        );
        ended.inspect_err(|failure| {
            let options = self.options;
            let advice = if last_failure(failure).is::<NoConsent>() {
                ""
            } else if options.no_header && !options.overwrite && !options.only_missing {
                "; it can be repeated, with `--overwrite` if a key occurs twice"
            } else {
                "; it can be repeated"
            };
            note(format!("the import is incomplete: {bound}{counts}{advice}"));
        })?;
        Ok(Imported {
            rows: pass.meter.rows(),
            written,
            deleted,
            expired: pass.expired.get(),
        })
    }

    /// Deletes the keys that have waited for the end of the input.
    async fn delete(&self, deletions: Deletions, writer: &Writer<'_>) -> Result<(), Failure> {
        let (left_out, mut keys) = (deletions.left_out(), deletions.into_keys()?.peekable());
        while keys.peek().is_some() {
            if self.stop.clone().now_or_never().is_some() {
                return Err(Interrupted.into());
            }
            let chunk = keys.by_ref().take(DIFFERENCES_PER_CHUNK);
            let chunk = chunk
                .map(|key| key.map(Difference::Extra))
                .collect::<Result<_, _>>()?;
            let given_up = self
                .stop
                .clone()
                .then(|()| tokio::time::sleep(CLEAN_UP_TIME));
            tokio::select! {
                biased;
                written = writer.write(chunk) => written?,
                () = given_up => return Err(Interrupted.into()),
            }
        }
        match left_out {
            0 => Ok(()),
            _ => Err(format!(
                "{} to delete did not fit into memory; repeat the command, or import a file",
                counted(left_out, "key")
            )
            .into()),
        }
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
    async fn read_records(&self, range: &Option<KeyRange>) -> tikv::Result<Vec<Record>> {
        let records = self
            .client
            .available_records(&range.clone().unwrap_or_default(), None)
            .await?;
        if let Some(mirror) = records::mirrors(&records).next() {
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
            expired: Cell::new(0),
            only_missing: self.options.only_missing,
            overwrite: self.options.overwrite,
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
