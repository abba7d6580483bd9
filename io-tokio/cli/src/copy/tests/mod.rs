//! Tests that need no process. Those of the commands are in `tests/copy`.

mod files;
mod mirror;
mod rows;

use super::batch::Row;

fn row(key: &str, value: &str) -> Row {
    Row {
        key: key.into(),
        value: value.into(),
        expires_at: None,
    }
}
