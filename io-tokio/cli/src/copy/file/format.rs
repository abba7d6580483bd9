//! The lines of an export file: a header, the rows, and a last line with their totals. No I/O.
//!
//! This is a stored format, which `docs/src/formats.md` describes. Checksums cover the decoded
//! fields, so they survive other line ends and other spellings of the same JSON.

use std::io::Write;

use serde::{Deserialize, Serialize};
use tikv::error::Escaped;
use tikv::{Key, KeyRange, Timestamp};

use crate::copy::batch::Row;
use crate::copy::text::{
    Bounds, Digits, Text, is_binary, read_base64, read_text, write_base64, write_text,
};
use crate::output::escape_json;

const FORMAT: &str = "tikv-export";
const VERSION: u64 = 1;
/// The version of a file whose rows may have `base64` instead of `value`.
const BASE64_VERSION: u64 = 2;
/// The first bytes of every file that an export writes.
pub(crate) const BEGINNING: &[u8] = br#"{"format":"tikv-export","version":"#;
const CHANGED: &str = "the row was changed: its `crc` does not match";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Transactional,
    Raw,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    #[serde(flatten)]
    pub(crate) bounds: Bounds,
    /// That of the snapshot; for raw data, the time at which the export began.
    pub(crate) timestamp: Digits,
    pub(crate) cluster_id: Digits,
    pub(crate) keyspace_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<EarlierState>,
    #[serde(skip)]
    pub(crate) has_base64: bool,
}

/// The facts that resuming an export with `--at` needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierState {
    /// The timestamp at which the export began. Other exports may read the same snapshot.
    pub(crate) started: Digits,
    /// The value of `--at` in milliseconds, if it was a relative time such as `10m`.
    pub(crate) ms_ago: Option<u64>,
}

impl Header {
    pub(crate) fn barrier_name(&self) -> String {
        format!(
            "tikv export {}",
            self.at.map_or(self.timestamp, |at| at.started).0
        )
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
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
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct Line {
    key: Option<Text>,
    value: Option<Text>,
    base64: Option<String>,
    expires_at: Option<u64>,
    crc: Option<u32>,
    rows: Option<u64>,
    checksum: Option<u32>,
}

impl Line {
    fn parse(line: &[u8]) -> Result<Line, String> {
        if let Some(row) = Line::parse_as_written(line) {
            return Ok(row);
        }
        serde_json::from_slice(line).map_err(|error| match signature(line) {
            Some(_) => "this is a second header; import one file at a time".into(),
            None if str::from_utf8(line).is_err() && !error.is_eof() => {
                "the line is not UTF-8".into()
            }
            None => json_error(&error),
        })
    }

    /// Parses a row that is spelled as [`FileState::write_row`] spells it, which is much faster.
    fn parse_as_written(line: &[u8]) -> Option<Line> {
        let (key, rest) = read_text(line.strip_prefix(br#"{"key":""#)?)?;
        let (value, rest) = match rest.strip_prefix(br#"","base64":""#) {
            Some(rest) => {
                let (text, rest) = rest.split_at(memchr::memchr(b'"', rest)?);
                (read_base64(text)?, rest)
            }
            None => read_text(rest.strip_prefix(br#"","value":""#)?)?,
        };
        let rest = str::from_utf8(rest.trim_ascii_end())
            .ok()?
            .strip_prefix('"')?;
        let (rest, crc) = rest.strip_suffix('}')?.rsplit_once(',')?;
        let expires_at = match rest {
            "" => None,
            _ => Some(rest.strip_prefix(r#","expires_at":"#)?.parse().ok()?),
        };
        Some(Line {
            key: Some(Text(key.into())),
            value: Some(Text(value.into())),
            expires_at,
            crc: Some(crc.strip_prefix(r#""crc":"#)?.parse().ok()?),
            ..Line::default()
        })
    }

    fn into_row(mut self, kind: Kind) -> Result<Row, String> {
        if let Some(text) = self.base64 {
            let value =
                read_base64(text.as_bytes()).ok_or("`base64` is not Base64 with padding")?;
            if self.value.replace(Text(value.into())).is_some() {
                return Err("the row has both `value` and `base64`".into());
            }
        }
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

/// Reads a line of a file that needs no header. Returns `None` for the first and last line of an
/// export, which a filter may have kept.
pub(crate) fn read_bare_row(line: &[u8], kind: Kind) -> Result<Option<Row>, String> {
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
pub(crate) struct FileState {
    pub(crate) header: Header,
    pub(crate) rows: u64,
    pub(crate) is_complete: bool,
    range: KeyRange,
    last_key: Option<Key>,
    last_crc: u32,
    /// The sum of the `crc` of all lines.
    pub(crate) checksum: u32,
}

impl FileState {
    pub(crate) fn new(header: Header) -> Self {
        FileState {
            rows: 0,
            is_complete: false,
            range: header.bounds.range(),
            last_key: None,
            last_crc: 0,
            checksum: header.crc(),
            header,
        }
    }

    /// The part of the range after the last row.
    pub(crate) fn remaining(&self) -> KeyRange {
        match &self.last_key {
            Some(key) => KeyRange::new(key.next(), self.range.end().cloned()),
            None => self.range.clone(),
        }
    }

    /// The range of the rows so far, or of only the last one; and the sum of their `crc`.
    pub(crate) fn digest(&self, only_last: bool) -> (KeyRange, u32) {
        let end = Some(self.remaining().start().clone());
        match self.last_key.as_ref().filter(|_| only_last) {
            Some(key) => (KeyRange::new(key, end), self.last_crc),
            None => (
                KeyRange::new(self.range.start(), end),
                self.checksum.wrapping_sub(self.header.crc()),
            ),
        }
    }

    pub(crate) fn read_header(line: &[u8]) -> Result<Self, String> {
        match known_version(line)? {
            Some(_) => {}
            None if Line::parse(line).is_ok() => {
                return Err(
                    "the header is missing; for rows of `tikv scan --json`, pass `--no-header`"
                        .into(),
                );
            }
            None => {
                return Err(
                    "this is not the header of a file of `tikv export`, or it is damaged or not on one line (`jq -c`)".into(),
                );
            }
        }
        let mut line: HeaderLine = serde_json::from_slice(line).map_err(|it| json_error(&it))?;
        line.header.has_base64 = line.signature.version == BASE64_VERSION;
        let state = FileState::new(line.header);
        match state.checksum == line.crc && !state.range.is_empty() {
            true => Ok(state),
            false => Err("the header was changed: its `crc` does not match".into()),
        }
    }

    /// Reads a line after the header. Returns `None` for the last one.
    pub(crate) fn read(&mut self, line: &[u8]) -> Result<Option<Row>, String> {
        if self.is_complete {
            return Err(
                "the export has ended before this line; remove what follows its last line".into(),
            );
        }
        let line = Line::parse(line)?;
        if let Some(rows) = line.rows {
            if rows != self.rows {
                return Err(format!(
                    "the export has {rows} rows, but {} come before this line; to import a part, pass the whole file and `--prefix`",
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

    pub(crate) fn write_header(&self, out: &mut Vec<u8>) -> std::io::Result<()> {
        let version = if self.header.has_base64 {
            BASE64_VERSION
        } else {
            VERSION
        };
        let format = FORMAT.into();
        let line = HeaderLine {
            signature: Signature { format, version },
            header: self.header.clone(),
            crc: self.header.crc(),
        };
        writeln!(out, "{}", escape_json(&serde_json::to_string(&line)?))
    }

    pub(crate) fn write_row(&mut self, out: &mut Vec<u8>, row: &Row) -> std::io::Result<()> {
        out.extend(br#"{"key":""#);
        write_text(out, &row.key);
        if self.header.has_base64 && is_binary(&row.value) {
            out.extend(br#"","base64":""#);
            write_base64(out, &row.value)?;
        } else {
            out.extend(br#"","value":""#);
            write_text(out, &row.value);
        }
        out.push(b'"');
        if let Some(at) = row.expires_at {
            write!(out, r#","expires_at":{at}"#)?;
        }
        writeln!(out, r#","crc":{}}}"#, self.add(row))
    }

    pub(crate) fn write_end(&self, out: &mut Vec<u8>) -> std::io::Result<()> {
        let (rows, checksum) = (self.rows, self.checksum);
        writeln!(out, r#"{{"rows":{rows},"checksum":{checksum}}}"#)
    }

    /// Counts a row, and returns its `crc`.
    fn add(&mut self, row: &Row) -> u32 {
        let crc = row_crc(row);
        (self.rows, self.checksum) = (self.rows + 1, self.checksum.wrapping_add(crc));
        (self.last_key, self.last_crc) = (Some(row.key.clone()), crc);
        crc
    }
}

/// The version of a header; `None` for any other line. Fails if it is unknown.
pub(crate) fn known_version(line: &[u8]) -> Result<Option<u64>, String> {
    match signature(line).map(|signature| signature.version) {
        known @ (None | Some(VERSION | BASE64_VERSION)) => Ok(known),
        Some(version) => Err(format!(
            "the file has version {version}, but this `tikv` reads only versions {VERSION} and {BASE64_VERSION}"
        )),
    }
}

fn signature(line: &[u8]) -> Option<Signature> {
    let signature = serde_json::from_slice::<Signature>(line).ok();
    signature.filter(|signature| signature.format == FORMAT)
}

pub(crate) fn row_crc(row: &Row) -> u32 {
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
