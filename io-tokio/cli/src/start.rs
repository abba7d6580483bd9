//! The start of `watch`, as it is written after `--after`.

use std::time::{Duration, SystemTime};

use tikv::{Timestamp, TransactionClient};

use crate::failure::warn;
use crate::units::duration;

const FORMS: &str =
    "write a checkpoint, a time such as 2026-01-31T09:00:00Z, or a time ago such as 10m";
/// Seconds and milliseconds since 1970, taken for a timestamp, are before this time.
const PLAUSIBLE_FROM_MS: u64 = 365 * 24 * 3600 * 1000;

/// The point after which changes are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    At(Timestamp),
    Ago(Duration),
}

impl Start {
    /// Parses a timestamp, a time with its zone, or a duration.
    pub(crate) fn parse(text: &str) -> Result<Start, String> {
        // A copy of `checkpoint_str` has quotes.
        let text = text.trim().trim_matches('"');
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
        if let Some(time) = time(text) {
            return Ok(Start::At(Timestamp::from_time(time)));
        }
        let age = duration(text.strip_suffix("ago").unwrap_or(text).trim_end());
        age.map(Start::Ago).map_err(|_| FORMS.into())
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

/// Parses a time of RFC 3339. The zone is required, since a wrong guess would skip changes.
fn time(text: &str) -> Option<SystemTime> {
    let text = text.to_uppercase();
    let (local, zone) = text.split_at(text.rfind(['Z', '+', '-'])?);
    let local = humantime::parse_rfc3339(&format!("{}Z", local.replace(' ', "T"))).ok()?;
    if zone == "Z" {
        return Some(local);
    }
    let (hours, minutes) = zone[1..].split_once(':')?;
    let (hours, minutes): (u8, u8) = (hours.parse().ok()?, minutes.parse().ok()?);
    let offset = Duration::from_secs(u64::from(hours) * 3600 + u64::from(minutes) * 60);
    match zone.starts_with('+') {
        true => local.checked_sub(offset),
        false => local.checked_add(offset),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_a_timestamp_a_time_or_an_age() {
        let exact = Start::At(463_000_000_000_000_001.into());
        let nine = Start::At(Timestamp::new(1_769_850_000_000, 0));
        let ago = Start::Ago(Duration::from_secs(600));
        for (text, expected) in [
            ("0", Start::At(Timestamp::ZERO)),
            ("463000000000000001", exact),
            (" \"463000000000000001\"\n", exact),
            ("2026-01-31T09:00:00Z", nine),
            ("2026-01-31 09:00:00z", nine),
            ("2026-01-31T14:30:00+05:30", nine),
            ("2026-01-31T01:00:00-08:00", nine),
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
            ("2026-01-31T09:00:00", FORMS),
            ("2026-01-31T09:00:00+ü", FORMS),
            ("4.63e+17", "`checkpoint_str`"),
        ] {
            assert!(Start::parse(text).unwrap_err().contains(part), "{text}");
        }
    }
}
