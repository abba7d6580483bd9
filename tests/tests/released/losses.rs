//! The rules by which `just regress` finds a loss against a release.

use std::fs;
use std::path::Path;
use std::process::Command;

#[test]
fn only_a_listed_loss_passes() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let rules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.ci/regress.awk");
    for (kind, old, new, accepted, status) in [
        ("instructions", "1000", "1029", "", 0),
        ("instructions", "1000", "1030", "", 1),
        ("driver", "1000", "1029", "", 0),
        ("driver", "1000", "1030", "", 1),
        ("commits", "100", "90.1", "", 0),
        ("commits", "100", "90", "", 1),
        ("commits", "0", "0", "", 0),
        ("commits", "", "5", "", 0),
        ("commits", "5", "", "", 1),
        ("requests", "10", "9", "", 0),
        ("requests", "9", "10", "", 1),
        ("recipe", "FAILED", "ok", "", 0),
        ("test", "FAILED", "FAILED", "", 1),
        ("test", "ok", "FAILED", "", 1),
        (
            "test",
            "ok",
            "FAILED",
            "abc | test | a b | FAILED | the reason",
            0,
        ),
        (
            "test",
            "ok",
            "FAILED",
            "def | test | a b | FAILED | the reason",
            1,
        ),
        ("test", "ok", "FAILED", "abc | test | a b | FAILED | ", 1),
        (
            "commits",
            "100",
            "75",
            "abc | commits | a b | 80 | the reason",
            0,
        ),
        (
            "commits",
            "100",
            "9",
            "abc | commits | a b | 80 | the reason",
            1,
        ),
        (
            "commits",
            "100",
            "",
            "abc | commits | a b | 80 | the reason",
            1,
        ),
        ("commits", "100", "NaN", "", 1),
        ("reads", "100", "90", "", 1),
        ("instructions", "100", "0", "", 1),
        ("test", "", "", "", 1),
    ] {
        let row = |value| match value {
            "" => String::new(),
            _ => format!("{kind}\ta b\t{value}\n"),
        };
        let mut awk = Command::new("awk");
        awk.args(["-v", "commit=abcdef", "-f"]).arg(&rules);
        for (name, text) in [
            ("accepted", accepted.into()),
            ("old", row(old)),
            ("new", row(new)),
        ] {
            let path = folder.join(format!("losses-{name}"));
            fs::write(&path, text).unwrap();
            awk.arg(path);
        }
        let ended = awk.output().unwrap();
        assert_eq!(ended.status.code(), Some(status), "{ended:?}");
    }
}
