//! Parses the times that TiDB's GC worker stores in the table `mysql.tidb`.

use super::error::{Error, Result};
use super::time::Timestamp;

impl Timestamp {
    /// Parses a time as TiDB stores it in `tikv_gc_safe_point` and `tikv_gc_last_run_time`, to the
    /// millisecond. The fraction is optional; a zone name after the offset is ignored. (client-go:
    /// `CompatibleParseGCTime`)
    ///
    /// ```
    /// let safe_point = tikv_core::Timestamp::from_gc_time("19700101-08:00:01.500 +0800")?;
    /// assert_eq!(safe_point.physical_ms(), 1500);
    /// # Ok::<(), tikv_core::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`]: the text has another format, or no timestamp has this time.
    pub fn from_gc_time(text: &str) -> Result<Self> {
        if let Some(ms) = unix_ms(text) {
            let ts = Timestamp::new(ms, 0);
            // The physical part has only 46 bits.
            if ts.physical_ms() == ms {
                return Ok(ts);
            }
        }
        Err(Error::invalid_argument(format!(
            "{text:?} is not a GC time such as \"20181218-19:53:37.000 +0800\""
        )))
    }
}

/// Parses `YYYYMMDD-HH:MM:SS[.fraction] +HHMM[ zone]` to milliseconds since the Unix epoch.
fn unix_ms(text: &str) -> Option<u64> {
    let mut words = text.split(' ');
    let local = words.next()?;
    let offset = words.next()?;
    let _zone_name = words.next();
    if words.next().is_some() {
        return None;
    }

    let (date_time, fraction) = local.split_once('.').unwrap_or((local, "0"));
    let (date, time) = date_time.split_once('-')?;
    let days = digits(date, 8).and_then(days_since_1970)?;
    let local_seconds = days * 86_400 + seconds_of_day(time)?;
    let utc_seconds = to_utc(local_seconds, offset)?;
    Some(utc_seconds * 1000 + fraction_ms(fraction)?)
}

/// Parses `HH:MM:SS`.
fn seconds_of_day(time: &str) -> Option<u64> {
    let (hours, rest) = time.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':')?;
    let hours = digits(hours, 2)?;
    let minutes = digits(minutes, 2)?;
    let seconds = digits(seconds, 2)?;
    let is_valid = hours < 24 && minutes < 60 && seconds < 60;
    is_valid.then_some(hours * 3600 + minutes * 60 + seconds)
}

/// Converts the decimals of a second to whole milliseconds.
fn fraction_ms(fraction: &str) -> Option<u64> {
    if fraction.is_empty() || !fraction.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    // Cuts or pads the fraction to three digits.
    digits(&format!("{fraction:0<3.3}"), 3)
}

/// Converts a local time to UTC. `offset` is `+HHMM` or `-HHMM`.
fn to_utc(local_seconds: u64, offset: &str) -> Option<u64> {
    let (sign, hhmm) = offset.split_at_checked(1)?;
    let hhmm = digits(hhmm, 4).filter(|it| it / 100 <= 24 && it % 100 < 60)?;
    let offset_seconds = hhmm / 100 * 3600 + hhmm % 100 * 60;
    match sign {
        "+" => local_seconds.checked_sub(offset_seconds),
        "-" => Some(local_seconds + offset_seconds),
        _ => None,
    }
}

/// Parses a number with exactly `count` digits.
fn digits(text: &str, count: usize) -> Option<u64> {
    if text.len() != count || !text.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// The number of days from 1970-01-01 to `date`, which has the decimal digits `YYYYMMDD`. `None` if
/// the date is earlier, or does not exist.
fn days_since_1970(date: u64) -> Option<u64> {
    let year = date / 10_000;
    let month = date / 100 % 100;
    let day = date % 100;
    let years_since_1970 = year.checked_sub(1970)?;

    let february = 28 + leap_days_through(year) - leap_days_through(year - 1);
    let month_lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month_index = usize::try_from(month.checked_sub(1)?).ok()?;
    let month_length = *month_lengths.get(month_index)?;
    if !(1..=month_length).contains(&day) {
        return None;
    }

    let leap_days = leap_days_through(year - 1) - leap_days_through(1969);
    let days_before_year = years_since_1970 * 365 + leap_days;
    let days_before_month: u64 = month_lengths[..month_index].iter().sum();
    Some(days_before_year + days_before_month + day - 1)
}

/// The number of leap days from the year 1 to the end of `year`.
fn leap_days_through(year: u64) -> u64 {
    year / 4 - year / 100 + year / 400
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (client-go: TestCompatibleParseGCTime) Only TiDB writes such times, so none is formatted.
    #[test]
    fn compatible_parse_gc_time() {
        // 2018-12-18 11:53:37 UTC.
        let expected = Timestamp::new(1_545_134_017_000, 0);
        let zones = [" CST", " MST", " FOO", " +08", "", " "];
        let in_beijing = zones.map(|zone| format!("20181218-19:53:37 +0800{zone}"));
        for text in in_beijing.iter().map(String::as_str).chain([
            "20181218-11:53:37 +0000",
            "20181218-11:53:37.000 +0000",
            "20181218-19:53:37.000 +0800 +08",
            "20181218-08:23:37.0009 -0330",
        ]) {
            assert_eq!(Timestamp::from_gc_time(text), Ok(expected), "{text}");
        }
        for text in [
            "",
            " ",
            "foo",
            "20181218-11:53:37",
            "20181218-19:53:37 +0800CST",
            "20181218-19:53:37 +0800 FOO BAR",
            "20181218-19:53:37 +0800FOOOOOOO BAR",
            "20181218-19:53:37 ",
        ] {
            assert!(Timestamp::from_gc_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn invalid_and_out_of_range_dates_are_refused() {
        let parse = |date| Timestamp::from_gc_time(&format!("{date}-00:00:00.5 +0000")).ok();
        assert_eq!(parse(20000229), Some(Timestamp::new(951_782_400_500, 0)));
        for date in [21000229, 20181301, 20180001, 20180100, 19691231, 99991231] {
            assert_eq!(parse(date), None, "{date}");
        }
    }
}
