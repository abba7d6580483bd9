//! Rules for comments and documents.

use crate::source::{files, none, rust};

const LIBRARIES: [&str; 5] = [
    "core/src",
    "io-tokio/src",
    "io-tokio/compat/src",
    "io-tokio/tls/src",
    "io-mock/src",
];

#[test]
fn nothing_is_left_unfinished_or_belongs_elsewhere() {
    let words = [
        ("TODO", "finish it, or open an issue"),
        ("FIXME", "fix it, or open an issue"),
        ("XXX", "say what is meant"),
        ("/home/", "a path of one machine"),
        ("/root/", "a path of one machine"),
        ("/Users/", "a path of one machine"),
        ("blazing", "say how fast, and which benchmark shows it"),
        ("obviously", "what is obvious need not be said"),
        ("leverage", "use"),
        ("utilize", "use"),
        ("seamless", "say what happens at the seam"),
        // A reader searches for the terms of the field.
        ("whoever", "name the task, the client or the store"),
        ("Whoever", "name the task, the client or the store"),
        ("lest", "so that .. does not"),
        ("stranger", "competing transaction"),
        ("ailment", "fault"),
        ("ponder", "think time"),
        ("buried", "tombstone, removed"),
        ("believes", "uses, trusts"),
        ("errand", "task"),
        ("doorway", "interface"),
        ("parcel", "batch"),
        ("mend", "repair"),
        ("liar", "invalid response"),
    ];
    let endings = [".rs", ".md", ".toml", ".yml", ".proto", "justfile", "run"];
    let mut broken = Vec::new();
    for source in files(&["."], &endings) {
        if source.path.ends_with("house_rules/words.rs") {
            continue;
        }
        for (number, line) in source.text.lines().enumerate() {
            let whole_word = |word: &str| {
                line.match_indices(word).any(|(at, _)| {
                    let letter = |c: char| c.is_alphanumeric() || c == '_';
                    let before = line[..at].chars().next_back().is_some_and(letter);
                    let rest = &line[at + word.len()..];
                    let after = rest.strip_prefix('s').unwrap_or(rest);
                    let after = after.chars().next().is_some_and(letter);
                    !before && !after || word.starts_with('/')
                })
            };
            for (word, instead) in words {
                if whole_word(word) {
                    broken.push(format!("{}:{}: {word}: {instead}", source.path, number + 1));
                }
            }
        }
    }
    none(broken, "Exact words, nothing left over.");
}

#[test]
fn comments_fit_100_columns() {
    let mut broken = Vec::new();
    for source in rust(&LIBRARIES) {
        for (index, line) in source.text.lines().enumerate() {
            // One word, such as a link, can't be wrapped.
            let has_words = line.split_whitespace().count() > 2;
            if line.trim_start().starts_with("//") && has_words && line.chars().count() > 100 {
                broken.push(format!("{}:{}", source.path, index + 1));
            }
        }
    }
    none(broken, "Wrap the comment; rustfmt does not.");
}

#[test]
fn a_summary_says_what_the_item_is() {
    let openings = [
        "How", "That", "What", "When", "Where", "Which", "Who", "Whom", "Why",
    ];
    let mut broken = Vec::new();
    for source in rust(&LIBRARIES[..2]).iter().filter(|it| !it.is_test()) {
        let mut is_summary = true;
        for (number, line) in source.code() {
            let mut words = line.split_whitespace();
            let is_doc = matches!(words.next(), Some("///" | "//!"));
            if is_doc && is_summary && words.next().is_some_and(|it| openings.contains(&it)) {
                broken.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
            is_summary = !is_doc;
        }
    }
    none(
        broken,
        "Start with a noun phrase or a verb: \"The timeout of\", \"Returns\".",
    );
}
