//! Points in time, as they are written after `--after` and `--at`.

use std::time::{Duration, SystemTime};

use tikv::{Timestamp, TransactionClient};

use crate::failure::warn;
use crate::units::duration;

const FORMS: &str = "write a checkpoint or another timestamp, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m; for a date, use `date -Iseconds`";
/// Seconds and milliseconds since 1970, taken for a timestamp, are before this time.
pub(crate) const PLAUSIBLE_FROM_MS: u64 = 365 * 24 * 3600 * 1000;

/// The point after which changes are printed, or at which a snapshot is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    At(Timestamp),
    Ago(Duration),
}

impl Start {
    /// Parses a timestamp, a time with its zone, or a duration.
    pub(crate) fn parse(text: &str) -> Result<Start, String> {
        let text = unquoted(text);
        if text.eq_ignore_ascii_case("now") {
            return Ok(Start::Ago(Duration::ZERO));
        }
        if let Ok(number) = text.parse() {
            let at = Timestamp::from_u64(number);
            if !at.is_zero() && at.physical_ms() < PLAUSIBLE_FROM_MS {
                warn(format_args!("the timestamp {at} is in 1970; {FORMS}"));
            }
            return Ok(Start::At(at));
        }
        if text.parse::<f64>().is_ok_and(|number| number >= 1e15) {
            return Err("this is no exact timestamp; in JSON, read `checkpoint_str`".into());
        }
        if let Some(time) = unix_time(text).or_else(|| time(text)) {
            return Ok(Start::At(Timestamp::from_time(time)));
        }
        let age = duration(text.strip_suffix("ago").unwrap_or(text).trim_end());
        age.map(Start::Ago).map_err(|_| FORMS.into())
    }

    /// As [`parse`](Self::parse), for a snapshot. A missing time zone is only a warning here; in
    /// `--after`, it could skip changes. A timestamp of 1970 is an error, since its snapshot is empty.
    pub(crate) fn parse_snapshot(text: &str) -> Result<Start, String> {
        let text = unquoted(unquoted(text).trim_start_matches('-'));
        if text
            .parse()
            .is_ok_and(|it| Timestamp::from_u64(it).physical_ms() < PLAUSIBLE_FROM_MS)
        {
            return Err(format!("as a timestamp of TiKV, this is in 1970; {FORMS}"));
        }
        Start::parse(text).or_else(|error| {
            let time = time(&format!("{text}Z")).ok_or(error)?;
            warn(format_args!("{text} has no time zone, and is taken as UTC"));
            Ok(Start::At(Timestamp::from_time(time)))
        })
    }

    /// The timestamp, by PD's clock.
    pub(crate) async fn timestamp(self, client: &TransactionClient) -> tikv::Result<Timestamp> {
        match self {
            Start::At(at) => Ok(at),
            // A time has no logical part, which would repeat the commits of this millisecond.
            Start::Ago(Duration::ZERO) => client.current_timestamp().await,
            Start::Ago(age) => {
                let now = client.current_timestamp().await?.to_time();
                let time = now.checked_sub(age);
                Ok(time.map_or(Timestamp::ZERO, Timestamp::from_time))
            }
        }
    }
}

/// A copy of `checkpoint_str` has quotes, and a time from the log of a server has brackets.
fn unquoted(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || matches!(letter, '"' | '[' | ']'))
}

/// Parses `@` and the seconds since 1970, as `date` reads them.
fn unix_time(text: &str) -> Option<SystemTime> {
    let seconds: u32 = text.strip_prefix('@')?.parse().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.into()))
}

/// Gives the time of day after a `T` the form of RFC 3339, if it is like `9:31` or `093156`.
fn with_full_clock(local: String) -> String {
    match local.split_once('T') {
        Some((date, clock)) if clock.find(':') == Some(1) => format!("{date}T0{clock}"),
        Some((date, clock)) if clock.len() == 6 && clock.bytes().all(|it| it.is_ascii_digit()) => {
            format!("{date}T{}:{}:{}", &clock[..2], &clock[2..4], &clock[4..])
        }
        _ => local,
    }
}

/// Parses a time of RFC 3339, also without its seconds or its time of day, and as TiKV, PostgreSQL,
/// Go and `date -I` print it. The zone is required, since a wrong guess would skip changes.
fn time(text: &str) -> Option<SystemTime> {
    let text = text.to_uppercase().replace('/', "-").replace(',', ".");
    // Go prints the name of the zone after its offset.
    let text = match text.rsplit_once(' ') {
        Some((rest, name))
            if name.chars().all(char::is_alphabetic)
                && (rest.contains(" +") || rest.contains(" -")) =>
        {
            rest.into()
        }
        _ => text
            .replace(" UTC+", "+")
            .replace(" UTC-", "-")
            .replace("UTC", "Z"),
    };
    let (local, zone) = text.split_at(text.rfind(['Z', '+', '-'])?);
    // The end of `2026-01-31-09` is an hour, and not a zone.
    if zone != "Z" && zone.len() <= 3 && !local.contains(':') {
        return None;
    }
    let local = with_full_clock(local.trim_end().replace(' ', "T"));
    // `humantime` would ignore a second zone.
    if local.trim_end_matches('Z').contains(['Z', '+']) {
        return None;
    }
    let complete = |rest: &str| humantime::parse_rfc3339(&format!("{local}{rest}Z")).ok();
    let local = ["", ":00", "T00:00:00"].into_iter().find_map(complete)?;
    match zone.split_at(1) {
        ("Z", "") => Some(local),
        ("+", digits) => local.checked_sub(offset(digits)?),
        ("-", digits) => local.checked_add(offset(digits)?),
        _ => None,
    }
}

/// Parses the offset of a zone without its sign: `05:30`, `0530` or `05`.
fn offset(text: &str) -> Option<Duration> {
    let (hours, minutes) = match text.split_once(':') {
        Some(parts) => parts,
        None if text.len() <= 2 => (text, "0"),
        None => text.split_at_checked(2)?,
    };
    let hours: u64 = hours.parse().ok().filter(|it| *it < 24)?;
    let minutes: u64 = minutes.parse().ok().filter(|it| *it < 60)?;
    if text.len() == 3 && !text.contains(':') {
        let (first, rest) = text.split_at_checked(1)?;
        warn(format_args!(
            "the offset {text} is taken as {hours:02}:{minutes:02}, and not as 0{first}:{rest}"
        ));
    }
    Some(Duration::from_secs(hours * 3600 + minutes * 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_time_defaults_to_utc_and_is_refused_if_in_1970() {
        for (text, same) in [
            ("2026-01-31", "2026-01-31T00:00:00Z"),
            ("2026-01-31 09:00", "2026-01-31T09:00:00Z"),
            ("-10m", "10m ago"),
        ] {
            assert_eq!(
                Start::parse_snapshot(text).unwrap(),
                Start::parse(same).unwrap()
            );
        }
        let padded = ["[ 600 ]", "-[600]", "- 600"];
        let others = ["0", "600", "1769850000", "1769850000000", "2026-13-01", ""];
        for text in padded.into_iter().chain(others) {
            assert!(Start::parse_snapshot(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_impossible_offset_is_refused() {
        for zone in [
            "+530", "-800", "+24", "+05:60", "+05300", "+", "Z0100", "CST",
        ] {
            for time in ["09:00", "09:00:00", "09:00:00.123", "09:00:00.123 "] {
                let text = format!("2026-01-31 {time}{zone}");
                assert!(Start::parse_snapshot(&text).is_err(), "{text}");
            }
        }
        assert!(Start::parse_snapshot("2026-01-31-09").is_err());
    }

    #[test]
    fn a_start_is_a_timestamp_a_time_or_an_age() {
        let exact = Start::At(463_000_000_000_000_001.into());
        let nine = Start::At(Timestamp::new(1_769_850_000_000, 0));
        let ago = Start::Ago(Duration::from_secs(600));
        for (text, expected) in [
            ("0", Start::At(Timestamp::ZERO)),
            ("463000000000000001", exact),
            (" \"463000000000000001\"\n", exact),
            ("[ 463000000000000001 ]", exact),
            ("2026-01-31T09:00:00Z", nine),
            ("2026-01-31 09:00:00z", nine),
            ("2026-01-31T14:30:00+05:30", nine),
            ("2026-01-31T01:00:00-08:00", nine),
            ("2026-01-31 10:00 +0100", nine),
            ("2026-01-31 09:00:00 UTC", nine),
            ("2026/01/31 17:00:00.000 +08:00", nine),
            ("[2026/01/31 01:00:00.000 -08:00]", nine),
            ("2026-01-31 10:00:00+01", nine),
            ("2026-01-31 04:00 -5", nine),
            ("2026-01-31 19:00 +100", nine),
            ("2026-01-31T10:00:00,000000000+01:00", nine),
            ("2026-01-31 17:00:00 +0800 CST", nine),
            ("2026-01-31 09:00:00 +0000 UTC", nine),
            ("@1769850000", nine),
            ("2026-01-31 9:00:00Z", nine),
            ("2026-01-31 17:00:00 UTC+8", nine),
            ("2026-01-31 3:30 UTC-05:30", nine),
            ("2026-01-31T090000Z", nine),
            ("now", Start::Ago(Duration::ZERO)),
            ("10m", ago),
            ("10 min ago", ago),
        ] {
            assert_eq!(Start::parse(text), Ok(expected), "{text}");
        }
        for (text, part) in [
            ("", FORMS),
            ("-1", FORMS),
            ("yesterday", FORMS),
            ("@1769850000000", FORMS),
            ("Sat Jan 31 09:00:00 CST 2026", "`date -Iseconds`"),
            ("2026-01-31T09:00:00", FORMS),
            ("2026-01-31T09:00:00+ü", FORMS),
            ("4.63e+17", "`checkpoint_str`"),
        ] {
            assert!(Start::parse(text).unwrap_err().contains(part), "{text}");
        }
    }
}
