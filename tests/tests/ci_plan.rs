//! The steps that `.ci/run` selects, in a repository with empty copies of this project's files.

// The script needs a newer bash than macOS has.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use tempfile::TempDir;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const CONDITIONAL: [&str; 5] = ["charts", "dependents", "package", "peers", "go"];

struct Repository(TempDir);

impl Repository {
    /// Its only change since `.ci/last-passed` is to that file.
    fn new() -> Self {
        let repository = Repository(tempfile::tempdir().unwrap());
        repository.run("git init --quiet");
        // This also works if the project is not a clone.
        let list = r#"git --git-dir "$PWD/.git" -C "$ROOT" ls-files --others --exclude-standard"#;
        for file in repository.run(list).lines().filter(|it| !it.ends_with('/')) {
            let path = repository.0.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        repository.run(
            r#"cat "$ROOT/.ci/run" >.ci/run; chmod +x .ci/run
               git config user.name test; git config user.email test@example.com
               git add --all; git commit --quiet -m passed
               git rev-parse HEAD >.ci/last-passed
               git commit --quiet --all -m record; git tag start"#,
        );
        repository
    }

    fn run(&self, script: &str) -> String {
        let mut bash = Command::new("bash");
        // In a hook of git, variables would point to the project's own repository.
        bash.env_clear().env("PATH", env::var_os("PATH").unwrap());
        bash.env("ROOT", ROOT).current_dir(&self.0);
        let output = bash.args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The conditional steps that run after a change, which is then undone.
    fn steps_after(&self, change: &str, args: &str) -> String {
        let plan = self.run(&format!(
            "{change}\n.ci/run --plan {args}\ngit reset --quiet --hard start; git clean -qfd"
        ));
        let names = plan.lines().filter_map(|it| it.strip_prefix("run "));
        let names = names.filter_map(|it| it.split_whitespace().next());
        Vec::from_iter(names.filter(|it| CONDITIONAL.contains(it))).join(" ")
    }
}

#[test]
fn skipped_steps_are_named_and_their_tools_are_not_installed() {
    let plan = Repository::new().run("echo >>core/src/lib.rs; .ci/run --plan");
    for step in CONDITIONAL {
        let line = format!("\nskipped  {step} (its inputs have not changed since ");
        assert!(plan.contains(&line), "{plan}");
    }
    for step in ["lints", "tests", "semver", "simulation"] {
        assert!(plan.contains(&format!("\nrun      {step}\n")), "{plan}");
    }
    let tools = Vec::from_iter(plan.lines().next().unwrap().split_whitespace());
    assert!(tools.contains(&"cargo-semver-checks"), "{plan}");
    assert!(!tools.contains(&"go") && !tools.contains(&"charts"));
}

#[test]
fn a_step_runs_if_it_is_named_or_if_an_input_may_have_changed() {
    let repository = Repository::new();
    let all = &*CONDITIONAL.join(" ");
    assert_eq!(repository.steps_after("", "--all"), all);
    assert_eq!(repository.steps_after("", "format go"), "go");
    assert!(repository.run(".ci/run go --plan").contains("run      go"));
    for (change, steps) in [
        ("echo >>io-tokio/compat/src/lib.rs", "peers"),
        ("echo >>core/src/api/transaction/compat.rs", "peers"),
        ("echo >>core/Cargo.toml", "dependents package peers"),
        ("touch tests/peers/go/load/new.go", "go"),
        ("touch docs/charts/new.py; git add --all", "charts"),
        ("rm docs/src/ycsb.tsv", "charts"),
        ("git mv tests/peers/go/go.sum docs", "go"),
        // The change is not in the last commit of a push.
        (
            "echo >>README.md; git commit -qam first; git commit -qm second --allow-empty",
            "package",
        ),
        // The table still has the old name of a file.
        (
            "git mv .ci/peers .ci/renamed; git commit -qm rename; git rev-parse HEAD >.ci/last-passed",
            "peers",
        ),
        ("echo >>.ci/run", all),
        // As in a shallow clone.
        ("printf %040d 1 >.ci/last-passed", all),
        (": >.ci/last-passed", all),
        ("rm .ci/last-passed", all),
    ] {
        assert_eq!(repository.steps_after(change, ""), steps, "{change}");
    }
}

#[test]
fn a_file_that_the_peers_include_is_one_of_their_inputs() {
    let repository = Repository::new();
    let found = repository.run(
        r#"cd "$ROOT"
           grep -rEo --include '*.rs' '(path = |include_[a-z]+!\()"\.\./[^"]+' tests/peers/{benches,src,tests}"#,
    );
    for line in found.lines() {
        let (source, rest) = line.split_once(':').unwrap();
        let file = Path::new(source).with_file_name(rest.split_once('"').unwrap().1);
        let steps = repository.steps_after(&format!("echo >>{}", file.display()), "");
        assert!(steps.contains("peers"), "{line}");
    }
}
