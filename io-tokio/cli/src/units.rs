//! Durations and sizes as text.

use std::time::Duration;

use serde_json::Value;
use tikv::config::{deserialize_duration, deserialize_size};
use tikv::error::Escaped;

use crate::failure::warn;

/// Parses a duration, and warns if it is probably mistyped.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let time = deserialize_duration(Value::from(text)).map_err(|error| {
        let error = error.to_string();
        // humantime has the more exact errors, but it can panic for this one.
        if error == "the duration is too large" {
            return error;
        }
        let exact = humantime::parse_duration(text).err();
        Escaped::new(exact.map_or(error, |it| it.to_string())).to_string()
    })?;
    if let Some(warning) = tikv::config::duration_warning(text) {
        warn(Escaped::new(warning));
    }
    Ok(time)
}

/// Parses a size as in a configuration file.
pub(crate) fn size(text: &str) -> Result<usize, String> {
    deserialize_size(Value::from(text)).map_err(|error| Escaped::new(error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_above_the_largest_duration_is_an_error() {
        for rest in ["s 1000ms", "S1000MS", ".5s 500 ms", "s 1000ms x", "s 1s"] {
            let error = duration(&format!("{}{rest}", u64::MAX)).unwrap_err();
            assert!(error.contains("too large"), "{rest}: {error}");
        }
        assert!(duration(&format!("{}s 999ms", u64::MAX)).is_ok());
    }
}
