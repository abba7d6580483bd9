//! Chooses the lines of a long log that a report shows.
//!
//! The last calls alone are not enough: an assertion often fails long after the mistake, and a loop
//! that polls makes most of the calls in between.

use std::collections::{BTreeMap, BTreeSet};

use super::lines::LogLine;

/// A log of this length is shown whole.
const SHORT: usize = 40;
/// The number of lines that are shown of the end.
const LAST: usize = 16;
/// The number of the first and of the last unusual lines that are shown.
const UNUSUAL: usize = 4;
/// The number of lines before and after each of those.
const CONTEXT: usize = 4;
/// The number of lines that are shown for keys in the failure's message.
const NAMED: usize = 8;
/// The number of times that a call is shown while nothing is written.
const REPEATS_MAX: usize = 2;

/// Returns the lines for the report of a failure with this `message`, with a count for each gap.
pub(crate) fn excerpt(lines: &[LogLine], message: &str) -> Vec<String> {
    let gap = |count: usize| (count > 0).then(|| format!("{:>9}  {count} more", "…"));
    let mut shown = Vec::new();
    let mut next = 0;
    for index in choose(lines, message) {
        let LogLine { at, text, .. } = &lines[index];
        shown.extend(gap(index - next));
        shown.push(format!("{:>6} ms  {text}", at.as_millis()));
        next = index + 1;
    }
    shown.extend(gap(lines.len() - next));
    shown
}

fn choose(lines: &[LogLine], message: &str) -> BTreeSet<usize> {
    if lines.len() <= SHORT {
        return (0..lines.len()).collect();
    }
    let distinct = without_repeats(lines);
    if distinct.len() <= SHORT {
        return distinct.into_iter().collect();
    }
    let mut chosen: BTreeSet<usize> = distinct.iter().rev().take(LAST).copied().collect();

    let unusual = (0..distinct.len()).filter(|position| lines[distinct[*position]].is_unusual);
    for position in unusual
        .clone()
        .take(UNUSUAL)
        .chain(unusual.rev().take(UNUSUAL))
    {
        let end = distinct.len().min(position + CONTEXT + 1);
        chosen.extend(&distinct[position.saturating_sub(CONTEXT)..end]);
    }

    let is_named = |key: &String| !key.is_empty() && message.contains(key);
    let named = distinct
        .iter()
        .filter(|index| lines[**index].keys.iter().any(is_named));
    chosen.extend(named.rev().take(NAMED));
    chosen
}

/// The indexes of the lines, without the calls that only repeat earlier ones.
fn without_repeats(lines: &[LogLine]) -> Vec<usize> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let is_new = |index: &usize| {
        let Some(text) = &lines[*index].repeatable else {
            counts.clear();
            return true;
        };
        let count = counts.entry(text).or_default();
        *count += 1;
        *count <= REPEATS_MAX
    };
    (0..lines.len()).filter(is_new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_shows_its_end_its_failures_and_the_named_keys() {
        let mut lines: Vec<LogLine> = (0..100).map(|_| LogLine::default()).collect();
        assert_eq!(choose(&lines[..SHORT], ""), (0..SHORT).collect());
        assert_eq!(choose(&lines, ""), (84..100).collect());

        lines[10].is_unusual = true;
        lines[30].keys.push("order/7".into());
        let expected = (6..=14).chain([30]).chain(84..100);
        assert_eq!(choose(&lines, "order/7 is missing"), expected.collect());

        for line in &mut lines[20..] {
            line.repeatable = Some("get".into());
        }
        assert_eq!(choose(&lines, ""), (0..22).collect());
        assert!(excerpt(&lines, "")[22].ends_with("78 more"));
    }
}
