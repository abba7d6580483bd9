//! Durations and sizes as text.

use std::time::Duration;

use serde_json::Value;
use tikv::config::{deserialize_duration, deserialize_size};
use tikv::error::Escaped;

use crate::failure::warn;

/// Parses a duration, and warns if it is probably mistyped.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    // Files also accept capital letters, but humantime has the more exact errors.
    let time = humantime::parse_duration(text).or_else(|error| {
        deserialize_duration(Value::from(text)).map_err(|_| Escaped::new(error).to_string())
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
