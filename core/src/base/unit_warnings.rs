//! Finds sizes and durations that are valid, but whose writer may have meant a very different
//! value. Their value does not change; the caller prints the warning.

/// Returns a warning with both readings if a valid duration is probably mistyped: `5M` is five
/// months, and `2 30m` is 230 minutes.
///
/// ```
/// use tikv_core::config::duration_warning;
///
/// assert!(duration_warning("1h30M").is_some_and(|it| it.contains("`1h30m`")));
/// assert_eq!(duration_warning("5months"), None);
/// ```
pub fn duration_warning(text: &str) -> Option<String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    months_warning(&text).or_else(|| split_number_warning(&text))
}

/// Warns of the unit `M`, which means months and not minutes.
fn months_warning(text: &str) -> Option<String> {
    let with_unit = |unit: &str| -> String {
        let parts = text.split_inclusive(|char: char| !char.is_alphabetic());
        let replace = |part: &str| match part.strip_prefix('M') {
            Some(rest) if !rest.starts_with(char::is_alphabetic) => format!("{unit}{rest}"),
            _ => part.to_owned(),
        };
        parts.map(replace).collect()
    };
    let minutes = with_unit("m");
    let months = with_unit("months");
    if minutes == text {
        return None;
    }
    Some(format!(
        "`M` in `{text}` means months; write `{minutes}` for minutes, or `{months}`"
    ))
}

/// Warns of a space between two digits, which does not separate two numbers.
fn split_number_warning(text: &str) -> Option<String> {
    let mut word_pairs = text.split(' ').zip(text.split(' ').skip(1));
    let (before, after) = word_pairs.find(|(before, after)| {
        let digits_after = leading_digits(after);
        let is_in_number = before.ends_with(|char: char| char.is_ascii_digit()) && digits_after > 0;
        // A space before three digits separates thousands.
        is_in_number && digits_after != 3
    })?;
    Some(format!(
        "`{before} {after}` means `{before}{after}`; give each number its unit, or remove the space"
    ))
}

/// As [`duration_warning`], for a valid size.
#[cfg(feature = "serde")]
pub(super) fn size_warning(text: &str) -> Option<String> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    if let Some(prefix) = unit.strip_suffix('b')
        && prefix.starts_with(char::is_uppercase)
    {
        return Some(format!(
            "`{unit}` in `{text}` means bytes; divide by 8 for bits, or write `{number}{prefix}B`"
        ));
    }
    let (whole, fraction) = number.trim_end().split_once('.')?;
    // Eighths need three decimals, so they are taken to be meant as a fraction.
    let is_eighths = ["125", "375", "625", "875"].contains(&fraction);
    let may_be_thousands = (1..=3).contains(&whole.len()) && !whole.starts_with('0');
    (may_be_thousands && fraction.len() == 3 && !is_eighths).then(|| {
        format!(
            "`.` in `{text}` is a decimal point; write `{whole}{fraction} {unit}` for thousands, or \
             another number of decimals"
        )
    })
}

/// The number of digits with which a text begins.
fn leading_digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_for_an_ambiguous_duration_names_both_meanings() {
        for (text, expected) in [
            ("5M", "write `5m` for minutes, or `5months`"),
            (" 1.5 M\n", "write `1.5 m` for minutes, or `1.5 months`"),
            ("1h30M", "write `1h30m` for minutes, or `1h30months`"),
            ("2M10s", "write `2m10s` for minutes, or `2months10s`"),
            ("2 30m", "`2 30m` means `230m`"),
        ] {
            let warning = duration_warning(text).expect(text);
            assert!(warning.contains(expected), "{warning}");
        }
        for text in "5m|5months|5 Months|5MS|5Ms|3 Min|1h 30m|5 s|10 000ms|1.500s|0".split('|') {
            assert_eq!(duration_warning(text), None, "{text}");
        }
    }

    #[cfg(feature = "serde")]
    #[test]
    fn the_warning_for_an_ambiguous_size_names_both_meanings() {
        for (text, expected) in [
            ("100Mb", "divide by 8 for bits, or write `100MB`"),
            ("1 Gib", "divide by 8 for bits, or write `1 GiB`"),
            ("4.096 KB", "write `4096 KB` for thousands"),
        ] {
            let warning = size_warning(text).expect(text);
            assert!(warning.contains(expected), "{warning}");
        }
        for text in "7|7 b|64kb|64KB|5M|1.5 GiB|1.125 GiB|0.001 GiB|1024.000 K".split('|') {
            assert_eq!(size_warning(text), None, "{text}");
        }
    }
}
