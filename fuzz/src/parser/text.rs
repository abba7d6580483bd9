//! Laws of keys, commit tokens, times, durations and sizes as text.

use std::time::{Duration, UNIX_EPOCH};

use tikv_core::{CommitToken, ErrorKind, Key, Timestamp};

use crate::script::Script;
use crate::start::Start;
use crate::{key as escapes, units as cli_units};

/// Every way to print a key can be parsed.
pub(super) fn key(data: &[u8]) {
    let parsed = escapes::parse(&String::from_utf8_lossy(data));
    for key in parsed.into_iter().chain([Key::from(data)]) {
        let (word, quoted) = (escapes::word(&key), format!("{key:?}"));
        assert!(!word.is_empty() && !word.contains(char::is_whitespace));
        for text in [&word, &key.to_string(), &quoted[1..quoted.len() - 1]] {
            assert_eq!(escapes::parse(text).as_ref(), Ok(&key), "{text}");
        }
    }
}

/// A token has one spelling apart from case and padding, and each valid text is a token.
pub(super) fn commit_token(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match text.parse::<CommitToken>() {
        Ok(token) => {
            assert!(text.to_ascii_lowercase().contains(&token.to_string()));
            assert_eq!(token.to_string().parse(), Ok(token));
        }
        Err(error) => assert_eq!(error.kind(), ErrorKind::InvalidArgument),
    }

    // The fuzzer would not guess the checksum.
    let with_checksum = |body: &str| format!("{body}.{:08x}", crc32fast::hash(body.as_bytes()));
    let sealed = with_checksum(&format!("tikv-commit.1.{text}"));
    if let Ok(token) = sealed.parse::<CommitToken>() {
        assert_eq!(token.to_string(), sealed.to_ascii_lowercase());
    }

    let mut script = Script::new(data);
    let (cluster, start_ts, limit) = (script.number(), script.number().max(1), script.number());
    let keyspace = u32::try_from(script.number()).map_or("none".into(), |id| id.to_string());
    let primary = script.take(data.len()).iter();
    let primary: String = primary.map(|byte| format!("{byte:02x}")).collect();
    let body = format!("tikv-commit.1.{cluster}.{keyspace}.{start_ts}.{limit}.{primary}");
    let written = with_checksum(&body);
    let token = written.parse::<CommitToken>();
    assert_eq!(token.map(|token| token.to_string()), Ok(written));
}

/// A checkpoint and a time with any zone are read as the timestamp that they were printed from.
pub(super) fn time(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    // The two differ only in what they refuse, and in the sign of a time ago.
    if let (Ok(start), Ok(snapshot)) = (Start::parse(&text), Start::parse_snapshot(&text)) {
        assert_eq!(start, snapshot);
    }

    let mut script = Script::new(data);
    let at = Timestamp::from_u64(script.number());
    assert_eq!(Start::parse(&at.to_string()), Ok(Start::At(at)));

    let minutes = u64::from(script.byte_or_zero()) % 96 * 15;
    let local = UNIX_EPOCH + Duration::from_millis(at.physical_ms() + minutes * 60_000);
    let local = humantime::format_rfc3339_millis(local).to_string();
    let zone = format!("+{:02}:{:02}", minutes / 60, minutes % 60);
    let written = local.replace('Z', &zone);
    let expected = Start::At(Timestamp::new(at.physical_ms(), 0));
    assert_eq!(Start::parse(&written), Ok(expected), "{written}");
}

/// Durations and sizes are read as they are printed.
pub(super) fn units(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(duration) = cli_units::duration(&text) {
        let written = humantime::format_duration(duration).to_string();
        assert_eq!(cli_units::duration(&written), Ok(duration), "{written}");
    }
    if let Ok(size) = cli_units::size(&text) {
        assert_eq!(cli_units::size(&size.to_string()), Ok(size));
    }
}
