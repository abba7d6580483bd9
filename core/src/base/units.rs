//! Reads sizes and durations with units from configuration files.

use std::fmt;
use std::time::Duration;

use humantime_serde::re::humantime;
use serde::de::{Deserialize, Deserializer, Error, Unexpected, Visitor};

use super::unit_warnings::{duration_warning, size_warning};

/// Deserializes a number of bytes: a number, or a text such as `"100 MiB"`, `"64KB"` or
/// `"1.5 GiB"`.
///
/// Units have any letter case. As in TiKV's own configuration, `K`, `KB` and `KiB` all mean 1024
/// bytes. With such a unit, a fraction of a byte is rounded down. Binary formats have a plain `T`.
/// With the feature `tracing`, an ambiguous text, such as `"100Mb"`, causes a warning in the log.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct Settings {
///     #[serde(deserialize_with = "tikv_core::config::deserialize_size")]
///     cache_bytes: usize,
/// }
/// ```
///
/// # Errors
///
/// The value is not a valid size, or too large for `T`.
pub fn deserialize_size<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + TryFrom<u64>,
{
    // Binary formats don't distinguish numbers from strings.
    if !deserializer.is_human_readable() {
        return T::deserialize(deserializer);
    }
    let bytes = deserializer.deserialize_any(SizeVisitor)?;
    T::try_from(bytes).map_err(|_| Error::custom(format!("{bytes} bytes are too many here")))
}

struct SizeVisitor;

impl Visitor<'_> for SizeVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of bytes, or a size such as \"1.5 MiB\" in B, KiB, MiB, GiB or TiB")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
        Ok(bytes)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
        u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    fn visit_f64<E: Error>(self, bytes: f64) -> Result<u64, E> {
        let size = parse_size(&bytes.to_string());
        size.ok_or_else(|| E::invalid_value(Unexpected::Float(bytes), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let size =
            parse_size(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))?;
        log(size_warning(text));
        Ok(size)
    }
}

/// Parses a size in bytes. A comma is refused: `1,500 KB` has two meanings.
fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit_bytes: u128 = match unit {
        "" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        "t" | "tb" | "tib" => 1 << 40,
        _ => return None,
    };
    let number = number.trim_end().replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    // Without a unit, `1.000` may mean a thousand.
    if unit_bytes == 1 && !fraction.is_empty() {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let decimals = u32::try_from(fraction.len()).ok()?;
    let scale = 10_u128.checked_pow(decimals)?;
    (digits.checked_mul(unit_bytes)? / scale).try_into().ok()
}

/// Deserializes a `Duration` or an `Option<Duration>` from a text such as `"1m 30s"`.
///
/// Units have any letter case, except that `m` is a minute and `M` a month. With the feature
/// `tracing`, a [`duration_warning`] goes to the log.
///
/// # Errors
///
/// The value is not a valid duration.
pub fn deserialize_duration<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DurationSetting,
{
    T::read(deserializer)
}

/// `Duration` and `Option<Duration>`. It is not exported.
pub trait DurationSetting: Sized {
    /// Deserializes it.
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;
}

impl DurationSetting for Duration {
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(DurationVisitor)
    }
}

impl DurationSetting for Option<Duration> {
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(serde::Deserialize)]
        #[serde(transparent)]
        struct Written(#[serde(deserialize_with = "deserialize_duration")] Duration);

        Ok(Option::<Written>::deserialize(deserializer)?.map(|Written(duration)| duration))
    }
}

struct DurationVisitor;

impl Visitor<'_> for DurationVisitor {
    type Value = Duration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration with a unit, such as \"500ms\" or \"1m 30s\"")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
        if overflows(text) || overflows(&text.to_lowercase()) {
            return Err(E::custom("the duration is too large"));
        }
        if let Some(duration) = parse_duration(text) {
            log(duration_warning(text));
            return Ok(duration);
        }
        // If the text is valid in lowercase, `parse_duration` has refused an ambiguous `M`.
        Err(match humantime::parse_duration(&text.to_lowercase()) {
            Ok(_) => E::invalid_value(
                Unexpected::Str(text),
                &"`m` for minutes or `months`, not `M`",
            ),
            Err(_) => E::invalid_value(Unexpected::Str(text), &self),
        })
    }
}

/// Whether the parts of a text such as `1m 30s` add up to more than a `Duration` holds. humantime
/// panics for some of these.
fn overflows(mut text: &str) -> bool {
    let mut sum = Some(Duration::ZERO);
    while let Some(unit_start) = text.find(char::is_alphabetic) {
        let unit_len = text[unit_start..].find(|c: char| !c.is_alphabetic());
        let (part, rest) = text.split_at(unit_len.map_or(text.len(), |len| unit_start + len));
        let time = humantime::parse_duration(part).unwrap_or_default();
        sum = sum.and_then(|sum| sum.checked_add(time));
        text = rest;
    }
    sum.is_none()
}

fn parse_duration(text: &str) -> Option<Duration> {
    if let Ok(duration) = humantime::parse_duration(text) {
        return Some(duration);
    }
    // In `1H 30M`, the `M` may mean minutes or months.
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return None;
    }
    humantime::parse_duration(&text.to_lowercase()).ok()
}

/// Logs directly, unlike the rest of the core: no driver exists while a file is read.
#[cfg(feature = "tracing")]
fn log(warning: Option<String>) {
    if let Some(warning) = warning.map(super::error::Escaped::new) {
        tracing::warn!(target: "tikv", "check the configuration: {warning}");
    }
}

#[cfg(not(feature = "tracing"))]
fn log(_: Option<String>) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units_in_any_case() {
        for (text, bytes) in [
            ("0", 0),
            ("+1_000", 1000),
            (" 7 b ", 7),
            ("64KB", 64 << 10),
            ("64k", 64 << 10),
            ("100\u{a0}MiB", 100 << 20),
            ("1.5 GIB", 3 << 29),
            (".5mb", 1 << 19),
            ("0.1 KiB", 102),
            ("2 TiB", 2 << 40),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        let invalid = "|MiB|. MiB|-1|1.000|1.5 B|1,5 GiB|1,000|1 000|1.2.3 K|1e3|1 Mbit|1 M B|1 é";
        let too_large = ["18446744073709551616", "16777216 TiB"];
        for text in invalid.split('|').chain(too_large) {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    /// A number in a format that does not describe its values.
    struct Binary(u32);

    impl<'de> Deserializer<'de> for Binary {
        type Error = serde::de::value::Error;

        fn is_human_readable(&self) -> bool {
            false
        }

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(Error::custom("the format needs the exact type"))
        }

        fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            visitor.visit_u32(self.0)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
        }
    }

    #[test]
    fn a_size_in_a_binary_format_is_read_as_a_plain_number() {
        assert_eq!(deserialize_size(Binary(7)), Ok(7_u32));
    }

    #[test]
    fn units_of_time_have_any_case_unless_that_is_ambiguous() {
        for (text, seconds) in [
            ("10S", Some(10)),
            ("3 Min", Some(180)),
            ("2000MS", Some(2)),
            ("1H 30m", Some(5400)),
            ("1M", Some(2_630_016)),
            ("1H 30M", None),
            ("10", None),
        ] {
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(parse_duration(text), expected, "{text}");
        }
    }
}
