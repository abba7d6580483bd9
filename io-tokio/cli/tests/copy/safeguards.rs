//! The options that prevent, find and undo mistakes.

use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::mirror::{follow, line};
use super::{Process, Site};
use crate::program::closed_pipe;

#[test]
fn deletions_are_counted_and_limited_before_the_first_write() {
    for is_mirror in [false, true] {
        let (source, target) = (Site::new(), Site::new());
        source.put("k/000", "changed");
        source.put("k/new", "added");
        target.fill(4);
        source.run("export --prefix k/ -o f");
        let command = |flags: &str| match is_mirror {
            true => line(&target, &format!("--once {flags}")),
            false => format!("import f --pd {} {flags}", target.pd),
        };
        let before = target.rows("");
        for flags in [
            "",
            "--dry-run",
            "--overwrite --max-deletes 2",
            "--overwrite --max-deletes 2 --dry-run",
        ] {
            source.fails(
                &command(flags),
                "it would delete 3 keys and replace 1 value",
            );
        }
        assert_eq!(
            source.run(&command("--overwrite --dry-run")),
            "dry-run  would add 1 row, delete 3 keys and replace 1 value\n"
        );
        assert_eq!((target.rows(""), source.barriers()), (before, vec![]));
        assert!(
            source
                .run(&command("--overwrite --max-deletes 3 --json"))
                .contains("\"deleted\":3")
        );
        assert_eq!(target.rows("k/"), source.rows("k/"));
    }
}

#[test]
fn too_few_rows_replace_no_backup() {
    let site = Site::new();
    site.fill(3);
    fs::write(site.path("f"), "good").unwrap();
    site.fails(
        "export -o f --overwrite --min-rows 4 --rate 4KB",
        "has 3 rows, fewer than `--min-rows 4`",
    );
    assert_eq!(fs::read(site.path("f")).unwrap(), b"good");
    assert_eq!(
        (
            site.barriers().len(),
            fs::read_dir(&site.folder).unwrap().count()
        ),
        (0, 1)
    );
    let piped = site.fails("export --min-rows 4 --rate 4KB", "fewer");
    site.start("import --check -")
        .input(piped)
        .ends(1, "cut short");
    site.run("export -o f --overwrite --min-rows 3");
}

#[test]
fn a_deleted_prefix_is_restored_from_an_earlier_state() {
    let site = Site::new();
    site.fill(30);
    let before = site.rows("k/01");
    site.cluster().advance_time(Duration::from_secs(900));
    site.run("delete k/010 k/011");
    site.put("k/000", "later");
    site.run("export --prefix k/ --at 10m --base64 -o f");
    site.run("import f --prefix k/01 --rename k/=old/");
    site.run("import f --rename k/01=old/01 --verify");
    assert_eq!(site.rows("old/").len(), 10);
    assert!(
        site.run("import f --prefix k/01")
            .contains("2 rows written, 0 deleted, 8 unchanged")
    );
    assert_eq!(
        (site.rows("k/01"), site.run("get k/000")),
        (before, "k/000  later\n".into())
    );

    let damaged = fs::read_to_string(site.path("f"))
        .unwrap()
        .replace("k/029", "k/030");
    site.start("import - --rename k/00=new/")
        .input(damaged)
        .ends(1, "line 31");
    assert_eq!(site.rows("new/"), []);
    site.collect_garbage();
    for (line, status, part) in [
        ("export --at 10m", 1, "the oldest time for `--at` is 20"),
        ("export --at 2999-01-01", 1, "in the future"),
        ("export --at 10m --raw", 1, "no earlier states"),
        ("export --at 1769850000", 2, "1970"),
        ("import f --prefix other/", 1, "f has only the keys"),
        (
            "import f --prefix old/ --rename k/=old/",
            1,
            "both name keys of the file",
        ),
        (
            "import f --rename k/typo=k/ --overwrite",
            1,
            "no key of the file matches",
        ),
        ("import f --rename k/=", 2, "NEW is missing"),
        ("import f --rename k/", 2, "OLD=NEW"),
        (r"import f --rename k/=\xfftikv-mirror/", 1, "reserved"),
    ] {
        site.start(line).ends(status, part);
    }
    assert!(
        site.run("import --check f --pd none")
            .starts_with("checked  30 rows to import, from a complete export of the keys")
    );
    assert_eq!(site.barriers(), [""; 0]);
}

#[test]
fn a_monitor_finds_a_mirror_that_differs_or_has_stopped() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    let (status, verify) = (
        line(&target, "--status --max-lag 10m --json"),
        line(&target, "--verify"),
    );
    source.fails(&status, "no mirror of exactly this range");
    let running = follow(&source, &target, "");
    let printed: Value = serde_json::from_str(&source.run(&status)).unwrap();
    assert_eq!(
        (&printed["state"], &printed["barrier"]),
        (&"following".into(), &source.barriers().remove(0).into())
    );
    assert!(
        source
            .run(&verify)
            .starts_with("verified  3 rows, no differences as of 20")
    );
    target.put("k/rehearsal", "");
    drop(running.until(|_| true));
    source.put("k/later", "");
    assert_eq!(source.fails(&verify, "at 1 key"), "extra  k/rehearsal\n");

    for site in [&source, &target] {
        site.cluster().advance_time(Duration::from_secs(40 * 3600));
    }
    Process::with_output(source.command(&status), Some(closed_pipe().into()))
        .ends(1, "exceeds `--max-lag 10m`");
    target
        .start("export --prefix k/")
        .ends(0, "a mirror that is 1day ");
    source.fails(&line(&target, "--status"), "barrier has expired");
    source.collect_garbage();
    source.fails(&line(&target, "--status"), "GC has removed the backlog");
    source
        .start(&line(&target, "--max-lag 1m"))
        .ends(2, "--status");
}

#[test]
fn the_once_flag_copies_before_verify_status_or_end() {
    let (source, target) = (Site::new(), Site::new());
    source.run(&line(&target, "--once"));
    for (flags, last) in [
        ("--verify", "verified  1 row"),
        ("--status --max-lag 10m", "barrier"),
        ("--end", "ended  "),
    ] {
        source.put("k/last", flags);
        let printed = source.run(&line(&target, &format!("--once {flags}")));
        assert!(printed.lines().last().unwrap().contains(last), "{printed}");
        assert_eq!(target.rows("k/"), source.rows("k/"));
    }
    source
        .start(&line(&target, "--once --forget"))
        .ends(0, "warning: `--once` has no effect");
}

#[test]
fn a_closed_output_does_not_skip_the_comparison() {
    let (source, target) = (Site::new(), Site::new());
    source.run(&line(&target, "--once"));
    target.put("k/other", "");
    let both = source.command(&line(&target, "--once --verify"));
    Process::with_output(both, Some(closed_pipe().into())).ends(1, "at 1 key");
}

#[test]
fn a_mirror_that_resumes_counts_the_deletions_of_its_source() {
    let (source, target) = (Site::new(), Site::new());
    let once = line(&target, "--once --overwrite --max-deletes 0 --json");
    source.fill(5);
    source.run(&once);
    source.run("delete k/000 k/001");
    target.put("k/other", "");
    for (flags, left) in [("--dry-run", 6), ("", 4)] {
        let printed = source
            .start(&format!("{once} {flags}"))
            .ends(0, "`--max-deletes` has no effect");
        assert!(
            printed.lines().last().unwrap().contains(r#""deleted":2"#),
            "{printed}"
        );
        assert_eq!(target.rows("k/").len(), left);
    }
}

#[test]
fn only_a_failover_ends_an_incomplete_copy_and_exports_warn_of_it() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(400);
    let mirror = source.start(&line(&target, "--rate 4KB"));
    drop(mirror.until(|_| !target.rows("k/").is_empty()));
    source.fails(&line(&target, "--end"), "the first copy is not complete");
    assert!(
        source
            .run(&line(&target, "--end --source-lost"))
            .contains("incomplete first copy")
    );
    target.start("export").ends(0, "may be incomplete");
}
