//! What a page of a scan must look like: no more rows than were asked for, each in the part of the
//! range that was asked, each beyond the one before it. A server that breaks this would have a scan
//! repeat rows, leave some out, or go on for ever.

use std::cmp::Ordering;

use crate::error::{Error, Result};
use crate::key::{KeyRange, KvPair};

/// Checks the answer to a request for at most `limit` rows of `part`.
pub(crate) fn check_page(
    rows: &[KvPair],
    part: &KeyRange,
    reverse: bool,
    limit: u32,
) -> Result<()> {
    let reject = |row: Option<&KvPair>, what: &str| match row.map(KvPair::key) {
        Some(key) => Err(Error::protocol(format!(
            "a scan of {part:?} answered with {key}, which {what}"
        ))),
        None => Ok(()),
    };
    reject(
        rows.get(limit as usize),
        "is beyond the requested row limit",
    )?;
    let order = if reverse {
        Ordering::Greater
    } else {
        Ordering::Less
    };
    let unordered = rows
        .windows(2)
        .find(|pair| pair[0].key()[..].cmp(pair[1].key()) != order);
    reject(unordered.map(|pair| &pair[1]), "is out of order")?;
    let mut ends = rows.first().into_iter().chain(rows.last());
    reject(
        ends.find(|row| !part.contains(row.key())),
        "lies outside the requested range",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(reverse: bool, keys: &[&'static str]) -> bool {
        let part = KeyRange::from("b".."y");
        let rows: Vec<_> = keys.iter().map(|key| KvPair::new(*key, "")).collect();
        check_page(&rows, &part, reverse, 3).is_ok()
    }

    #[test]
    fn rows_lie_in_the_part_and_follow_each_other() {
        for (reverse, keys, fits) in [
            (false, &["b", "c", "x"][..], true),
            (true, &["x", "c", "b"], true),
            (false, &[], true),
            (false, &["c", "b"], false),
            (false, &["c", "c"], false),
            (true, &["c", "x"], false),
            (true, &["c", "c"], false),
            (false, &["a", "c"], false),
            (false, &["c", "y"], false),
            (false, &["b", "c", "d", "e"], false),
        ] {
            assert_eq!(admitted(reverse, keys), fits, "{reverse} {keys:?}");
        }
    }
}
