//! The differential test: the same calls and faults on `tikv-client` 0.4 and on the compatibility
//! layer, each with a cluster of its own. The table in the layer's README is the list of
//! accepted differences, and any other difference fails.
//!
//! `cases/README.md` describes the scripts.
//!
//! | variable | effect |
//! |---|---|
//! | `TIKV_PEERS_SEEDS=100..2000` | runs other seeds; one seed prints its steps |
//! | `TIKV_PEERS_CASE=text` | runs and prints the cases whose names contain the text |

mod concurrent;
mod directed;
mod generate;
mod run;
mod seeded;
mod servers;
mod words;

#[path = "."]
mod original {
    use tikv_client as api;
    pub mod calls;
}

#[path = "."]
#[allow(clippy::duplicate_mod, reason = "the same source on another crate")]
mod layer {
    use compat as api;
    pub mod calls;
}

use std::collections::BTreeSet;

#[test]
fn the_migration_page_lists_the_accepted_differences() {
    let page = include_str!("../../../../io-tokio/compat/README.md");
    let mut sections = page.split("\n## ");
    let section = sections.find(|it| it.starts_with("Differences\n")).unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| "));
    let subjects = rows.skip(1).map(|row| row.split(" | ").next().unwrap());
    let listed: BTreeSet<_> = subjects.map(str::to_owned).collect();

    // A case fails unless it sees each difference that it accepts.
    let seen = directed::accepted_subjects();
    let unseen: Vec<_> = listed.difference(&seen).collect();
    assert!(unseen.is_empty(), "no case shows the rows {unseen:?}");
    let of_seeds = seeded::ACCEPTED.map(|(subject, _)| subject);
    let accepted = seen.iter().map(String::as_str).chain(of_seeds);
    let unlisted: Vec<_> = accepted.filter(|it| !listed.contains(*it)).collect();
    assert!(unlisted.is_empty(), "the page lacks the rows {unlisted:?}");
}
