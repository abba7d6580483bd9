//! The token of a commit, and its text. The text is a stored format: the book's page "Stored
//! formats" defines it, and every later release has to read it.

use std::fmt::{self, Write};
use std::str::FromStr;

use super::{Error, Result};
use crate::base::key::Key;
use crate::base::time::Timestamp;

const PREFIX: &str = "tikv-commit";
const VERSION: u32 = 1;
const NO_KEYSPACE: &str = "none";

/// Identifies a commit, so that any process can [settle](crate::TransactionClient::settle) it.
///
/// It comes from [`Undetermined::token`](super::Undetermined::token) or
/// [`Transaction::commit_token`](crate::Transaction::commit_token). Store it as text: `Display`
/// writes ASCII that is safe in a URL, and `FromStr` of this and all later releases reads it.
/// The text has up to 96 bytes, and two for each byte of the primary key.
///
/// **The text contains a key of the transaction**, whatever [`redact_keys`](crate::redact_keys)
/// says. `Debug` leaves that key out.
///
/// ```
/// # use tikv_core::CommitToken;
/// let text = "tikv-commit.1.7.none.463963668480000001.0.6b.9b1596d8";
/// let token: CommitToken = text.parse()?;
/// assert_eq!(token.to_string(), text);
/// assert!(text.replace(".6b.", ".6c.").parse::<CommitToken>().is_err());
/// # Ok::<(), tikv_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct CommitToken {
    pub(crate) cluster_id: u64,
    pub(crate) keyspace_id: Option<u32>,
    pub(crate) start_ts: Timestamp,
    /// The limit of an async commit with a prewrite that ignores rollback records; otherwise zero.
    pub(crate) max_commit_ts: Timestamp,
    /// Without the prefix of the keyspace.
    pub(crate) primary: Key,
}

impl CommitToken {
    /// Checks that the token is from the cluster and the keyspace of a client. Any other client
    /// would find no record of the transaction, and report it as not committed.
    pub(crate) fn check_origin(&self, cluster_id: u64, keyspace_id: Option<u32>) -> Result<()> {
        let name = |id: Option<u32>| id.map_or("no keyspace".into(), |id| format!("keyspace {id}"));
        let (token_origin, client_origin) = if self.cluster_id != cluster_id {
            (
                format!("cluster {}", self.cluster_id),
                format!("cluster {cluster_id}"),
            )
        } else if self.keyspace_id != keyspace_id {
            (name(self.keyspace_id), name(keyspace_id))
        } else {
            return Ok(());
        };
        Err(Error::invalid_argument(format!(
            "the commit token is from a client of {token_origin}, but this is a client of \
             {client_origin}"
        )))
    }

    /// Reads the fields between the version and the checksum.
    fn from_fields<'a>(mut fields: impl Iterator<Item = &'a str>) -> Option<Self> {
        let cluster_id = fields.next().and_then(parse_number)?;
        let keyspace_id = match fields.next()? {
            NO_KEYSPACE => None,
            id => Some(parse_number(id)?),
        };
        let start_ts: Timestamp = fields.next().and_then(parse_number)?;
        if start_ts.is_zero() {
            return None;
        }
        let max_commit_ts = fields.next().and_then(parse_number)?;
        let primary = fields.next().and_then(parse_hex_key)?;
        Some(CommitToken {
            cluster_id,
            keyspace_id,
            start_ts,
            max_commit_ts,
            primary,
        })
    }
}

fn parse_number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Parses a key that has two hexadecimal digits for each byte.
fn parse_hex_key(hex: &str) -> Option<Key> {
    let byte = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(byte).collect();
    bytes.map(Key::from)
}

impl fmt::Display for CommitToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keyspace = self
            .keyspace_id
            .map_or(NO_KEYSPACE.into(), |id| id.to_string());
        let cluster = self.cluster_id;
        let start_ts = self.start_ts.as_u64();
        let mut text = format!("{PREFIX}.{VERSION}.{cluster}.{keyspace}.{start_ts}.");
        write!(text, "{}.", self.max_commit_ts.as_u64())?;
        for byte in self.primary.iter() {
            write!(text, "{byte:02x}")?;
        }
        write!(f, "{text}.{:08x}", crc32fast::hash(text.as_bytes()))
    }
}

impl FromStr for CommitToken {
    type Err = Error;

    /// Reads a token. It ignores the case of letters, and white space or quotes around the text.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: the text is not a token, is damaged, or has an unknown version.
    fn from_str(text: &str) -> Result<Self> {
        let is_padding = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}');
        let text = text.trim_matches(is_padding).to_ascii_lowercase();
        let mut fields = text.split('.');
        if fields.next() != Some(PREFIX) {
            let message = format!("the text is not a commit token, which begins with `{PREFIX}.`");
            return Err(Error::invalid_argument(message));
        }
        let version = fields.next().and_then(|it| it.parse::<u32>().ok());
        if let Some(version) = version.filter(|version| *version != VERSION) {
            return Err(Error::invalid_argument(format!(
                "the commit token has version {version}, and this release reads only version \
                 {VERSION}: it is from a later release, or damaged"
            )));
        }
        // The comparison covers the checksum, and any text that the parsers of numbers tolerate.
        let token = CommitToken::from_fields(fields).filter(|token| token.to_string() == text);
        token.ok_or_else(|| {
            Error::invalid_argument(
                "the commit token is damaged: it is incomplete, or does not match its checksum",
            )
        })
    }
}

impl fmt::Debug for CommitToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitToken")
            .field("cluster_id", &self.cluster_id)
            .field("keyspace_id", &self.keyspace_id)
            .field("start_ts", &self.start_ts)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    quickcheck::quickcheck! {
        fn a_token_round_trips_as_text(ids: (u64, Option<u32>), ts: u64, key: Vec<u8>) -> bool {
            let (cluster_id, keyspace_id) = ids;
            let start_ts = ts.max(1).into();
            let primary = Key::from(key);
            let max_commit_ts = (ts / 2).into();
            let token = CommitToken { cluster_id, keyspace_id, start_ts, max_commit_ts, primary };
            token.to_string().parse() == Ok(token)
        }

        fn other_text_is_refused(rest: String) -> bool {
            format!("tikv-commit.1.7.none.9.0.{rest}").parse::<CommitToken>().is_err()
        }
    }
}
