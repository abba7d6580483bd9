//! The lines of an export file: a header, the rows, and a last line with their totals. No I/O.
//!
//! This is a stored format, which `docs/src/formats.md` describes. Checksums cover the decoded fields, so they survive
//! other line ends and other spellings of the same JSON.

use std::io::Write;

use serde::{Deserialize, Serialize};
use tikv::error::Escaped;
use tikv::{Key, KeyRange, Timestamp};

use super::batch::Row;
use super::text::{Bounds, Digits, Text, write_text};
use crate::output::escape_json;

const FORMAT: &str = "tikv-export";
const VERSION: u64 = 1;
const CHANGED: &str = "the row was changed: its `crc` does not match";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Transactional,
    Raw,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) kind: Kind,
    #[serde(flatten)]
    pub(super) bounds: Bounds,
    /// That of the snapshot; for raw data, the time at which the export began.
    pub(super) timestamp: Digits,
    pub(super) cluster_id: Digits,
    pub(super) keyspace_id: Option<u32>,
}

impl Header {
    pub(super) fn timestamp(&self) -> Timestamp {
        self.timestamp.0.into()
    }

    fn crc(&self) -> u32 {
        let kind = match self.kind {
            Kind::Transactional => "transactional",
            Kind::Raw => "raw",
        };
        let to = self.bounds.to.as_ref().map_or(&[][..], |to| &to.0);
        let keyspace_id = self.keyspace_id.map(u64::from);
        let numbers = [Some(self.timestamp.0), Some(self.cluster_id.0), keyspace_id].map(decimal);
        let [a, b, c] = numbers.each_ref().map(String::as_bytes);
        crc(&[kind.as_bytes(), &self.bounds.from.0, to, a, b, c])
    }
}

/// The fields that the header of every version has.
#[derive(Serialize, Deserialize)]
struct Signature {
    format: String,
    version: u64,
}

#[derive(Serialize, Deserialize)]
struct HeaderLine {
    #[serde(flatten)]
    signature: Signature,
    #[serde(flatten)]
    header: Header,
    crc: u32,
}

/// A row, or the last line.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct Line {
    key: Option<Text>,
    value: Option<Text>,
    expires_at: Option<u64>,
    crc: Option<u32>,
    rows: Option<u64>,
    checksum: Option<u32>,
}

impl Line {
    fn parse(line: &[u8]) -> Result<Line, String> {
        serde_json::from_slice(line).map_err(|error| match signature(line) {
            Some(_) => "this is a second header; import one file at a time".into(),
            None if str::from_utf8(line).is_err() && !error.is_eof() => {
                "the line is not UTF-8".into()
            }
            None => json_error(&error),
        })
    }

    fn into_row(self, kind: Kind) -> Result<Row, String> {
        let (Some(Text(key)), Some(Text(value))) = (self.key, self.value) else {
            return Err("a row needs the strings `key` and `value`".into());
        };
        if self.expires_at.is_some() && kind != Kind::Raw {
            return Err("only raw data has `expires_at` (`--raw`)".into());
        }
        let (value, expires_at) = (value.into_bytes().into(), self.expires_at);
        Ok(Row {
            key,
            value,
            expires_at,
        })
    }
}

/// Reads a line of a file that needs no header. Returns `None` for the first and last line of an export, which a
/// filter may have kept.
pub(super) fn read_bare_row(line: &[u8], kind: Kind) -> Result<Option<Row>, String> {
    let line = match Line::parse(line) {
        Ok(line) if line.rows.is_some() && line.key.is_none() => return Ok(None),
        Ok(line) => line,
        Err(_) if signature(line).is_some() => {
            let is_same = FileState::read_header(line)?.header.kind == kind;
            let message = "the export has the other kind of data; add or leave out `--raw`";
            return is_same.then_some(None).ok_or(message.into());
        }
        Err(cause) => return Err(cause),
    };
    let (stated, row) = (line.crc, line.into_row(kind)?);
    match stated.is_none_or(|crc| crc == row_crc(&row)) {
        true => Ok(Some(row)),
        false => Err(format!("{CHANGED}; if that was intended, remove the `crc`")),
    }
}

/// The state of a file after the lines that were read or written so far.
#[derive(Clone, Debug)]
pub(super) struct FileState {
    pub(super) header: Header,
    pub(super) rows: u64,
    pub(super) is_complete: bool,
    range: KeyRange,
    last_key: Option<Key>,
    /// The sum of the `crc` of all lines.
    checksum: u32,
}

impl FileState {
    pub(super) fn new(header: Header) -> Self {
        FileState {
            rows: 0,
            is_complete: false,
            range: header.bounds.range(),
            last_key: None,
            checksum: header.crc(),
            header,
        }
    }

    /// The part of the range after the last row.
    pub(super) fn remaining(&self) -> KeyRange {
        match &self.last_key {
            Some(key) => KeyRange::new(key.next(), self.range.end().cloned()),
            None => self.range.clone(),
        }
    }

    pub(super) fn read_header(line: &[u8]) -> Result<Self, String> {
        match signature(line).map(|signature| signature.version) {
            Some(VERSION) => {}
            Some(version) => {
                return Err(format!(
                    "the file has version {version}, but this `tikv` reads only version {VERSION}"
                ));
            }
            None if Line::parse(line).is_ok() => {
                return Err(
                    "the header is missing; for rows of `tikv scan --json`, pass `--no-header`"
                        .into(),
                );
            }
            None => {
                return Err(
                    "this is not the header of a file of `tikv export`, or it is damaged".into(),
                );
            }
        }
        let line: HeaderLine = serde_json::from_slice(line).map_err(|it| json_error(&it))?;
        let state = FileState::new(line.header);
        match state.checksum == line.crc && !state.range.is_empty() {
            true => Ok(state),
            false => Err("the header was changed: its `crc` does not match".into()),
        }
    }

    /// Reads a line after the header. Returns `None` for the last one.
    pub(super) fn read(&mut self, line: &[u8]) -> Result<Option<Row>, String> {
        if self.is_complete {
            return Err(
                "the export has ended before this line; remove what follows its last line".into(),
            );
        }
        let line = Line::parse(line)?;
        if let Some(rows) = line.rows {
            if rows != self.rows {
                return Err(format!(
                    "the export has {rows} rows, but {} come before this line; to import a part, pass `--no-header`",
                    self.rows
                ));
            } else if line.checksum != Some(self.checksum) {
                return Err(
                    "the checksum does not match: this line or one before it was replaced".into(),
                );
            }
            self.is_complete = true;
            return Ok(None);
        }
        let (stated, row) = (line.crc, line.into_row(self.header.kind)?);
        let is_in_order = self.last_key.as_ref().is_none_or(|last| *last < row.key);
        if stated != Some(self.add(&row)) {
            return Err(CHANGED.into());
        } else if !is_in_order || !self.range.contains(&row.key) {
            return Err("the row is repeated, out of order, or outside the header's range".into());
        }
        Ok(Some(row))
    }

    pub(super) fn write_header(&self, out: &mut Vec<u8>) -> std::io::Result<()> {
        let (format, version) = (FORMAT.into(), VERSION);
        let line = HeaderLine {
            signature: Signature { format, version },
            header: self.header.clone(),
            crc: self.header.crc(),
        };
        writeln!(out, "{}", escape_json(&serde_json::to_string(&line)?))
    }

    pub(super) fn write_row(&mut self, out: &mut Vec<u8>, row: &Row) -> std::io::Result<()> {
        out.extend(br#"{"key":""#);
        write_text(out, &row.key);
        out.extend(br#"","value":""#);
        write_text(out, &row.value);
        out.push(b'"');
        if let Some(at) = row.expires_at {
            write!(out, r#","expires_at":{at}"#)?;
        }
        writeln!(out, r#","crc":{}}}"#, self.add(row))
    }

    pub(super) fn write_end(&self, out: &mut Vec<u8>) -> std::io::Result<()> {
        let (rows, checksum) = (self.rows, self.checksum);
        writeln!(out, r#"{{"rows":{rows},"checksum":{checksum}}}"#)
    }

    /// Counts a row, and returns its `crc`.
    fn add(&mut self, row: &Row) -> u32 {
        let crc = row_crc(row);
        (self.rows, self.checksum) = (self.rows + 1, self.checksum.wrapping_add(crc));
        self.last_key = Some(row.key.clone());
        crc
    }
}

fn signature(line: &[u8]) -> Option<Signature> {
    let signature = serde_json::from_slice::<Signature>(line).ok();
    signature.filter(|signature| signature.format == FORMAT)
}

fn row_crc(row: &Row) -> u32 {
    crc(&[&row.key, &row.value, decimal(row.expires_at).as_bytes()])
}

/// The CRC-32 of fields, each after its length.
fn crc(fields: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for field in fields {
        hasher.update(&(field.len() as u32).to_be_bytes());
        hasher.update(field);
    }
    hasher.finalize()
}

fn decimal(number: Option<u64>) -> String {
    number.map(|it| it.to_string()).unwrap_or_default()
}

fn json_error(error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "the line is cut short, or its JSON continues on the next (`jq -c`)".into();
    }
    // The parser sees one line, so its own line number is wrong.
    let message = error.to_string();
    let cause = message
        .rsplit_once(" at line ")
        .map_or(&*message, |it| it.0);
    format!("{} at column {}", Escaped::new(cause), error.column())
}
