//! The rules for the library's style for which clippy has no lint.

use crate::source::{none, rust};

#[test]
fn a_statement_of_the_library_assigns_one_value() {
    let mut broken = Vec::new();
    for source in rust(&["core/src", "io-tokio/src"]) {
        let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
        for (index, pair) in lines.windows(2).enumerate() {
            if assigns_a_tuple(&pair.join(" ")) {
                broken.push(format!("{}:{}", source.path, index + 1));
            }
        }
    }
    none(broken, "Write one binding or assignment in each statement.");
}

/// Whether the code begins with a statement such as `let (a, b) = (x, y)`.
fn assigns_a_tuple(code: &str) -> bool {
    let Some((names, _)) = code.trim_start_matches("let ").split_once(") = (") else {
        return false;
    };
    let is_plain = |c: char| c.is_lowercase() || c.is_numeric() || "_.,*() ".contains(c);
    names.starts_with('(') && names.contains(',') && names.chars().all(is_plain)
}

#[test]
fn tuples_are_found_in_bindings_and_assignments_but_not_in_patterns() {
    for (code, expected) in [
        ("let (mut a, b) = (1, 2);", true),
        ("(self.a, *b) = (", true),
        ("let (a, b) = pair();", false),
        ("let (Some(a), Some(b)) = (x, y) else {", false),
    ] {
        assert_eq!(assigns_a_tuple(code), expected, "{code}");
    }
}
