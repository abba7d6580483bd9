//! The words of a script: keys, values, times and options.

use std::time::Duration;

/// Parses a key or a value: `''` is empty, `\0` a zero byte, and `x*300` is 300 times `x`.
pub fn bytes(word: &str) -> Vec<u8> {
    match word.split_once('*') {
        Some((part, times)) => part.repeat(times.parse().unwrap()).into(),
        None => word.replace("''", "").replace("\\0", "\0").into(),
    }
}

/// The inverse of [`bytes`].
pub fn text(bytes: &[u8]) -> String {
    match bytes {
        [] => "''".into(),
        [first, ..] if bytes.len() > 16 => format!("{}*{}", *first as char, bytes.len()),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Splits a list at commas. `-` is the empty list.
pub fn items(word: &str) -> impl Iterator<Item = &str> {
    word.split(',').filter(|item| *item != "-")
}

pub fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(" "))
}

pub fn time(word: &str) -> Duration {
    humantime::parse_duration(word).unwrap()
}

/// Finds the value of `name=value`.
pub fn option<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    let mut options = words.iter().filter_map(|word| word.split_once('='));
    options.find_map(|(key, value)| (key == name).then_some(value))
}
