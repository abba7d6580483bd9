//! A command that has succeeded succeeds again, and changes nothing more.

use std::time::Duration;

use super::Site;
use super::mirror::line;

#[test]
fn repeating_end_or_forget_succeeds_and_changes_nothing() {
    for flags in [
        "--forget",
        "--forget --json",
        "--once --forget",
        "--forget --source-lost",
        "--end",
        "--end --source-lost",
        "--once --end",
    ] {
        let (source, target) = (Site::new(), Site::new());
        source.fill(3);
        source.run(&line(&target, "--once --overwrite"));
        let first = source.run(&line(&target, flags));
        if flags != "--once --end" {
            target.put("k/000", "newer");
        }
        let before = (target.rows(""), source.barriers());
        let second = source.run(&line(&target, flags));
        assert_eq!((target.rows(""), source.barriers()), before, "{flags}");
        // The name of the line, or the name of its first field.
        let name = |out: &str| {
            out.lines()
                .last()
                .unwrap()
                .split([' ', ':'])
                .next()
                .map(str::to_owned)
        };
        assert_eq!(name(&first), name(&second), "{flags}");
    }
}

#[test]
fn forgetting_a_mistyped_range_fails_and_names_the_mirror() {
    let (source, target) = (Site::new(), Site::new());
    source.run(&line(&target, "--once"));
    for range in ["--prefix k", "--prefix k/a", "", "--prefix j/"] {
        source
            .start(&format!("mirror {range} --target {} --forget", target.pd))
            .ends(1, "another mirror writes the keys `--from 'k/'");
    }
    assert_eq!((source.barriers().len(), target.rows("").len()), (1, 1));
}

#[test]
fn a_finished_move_does_not_hide_later_changes_of_its_source() {
    let (source, target) = (Site::new(), Site::new());
    let both = line(&target, "--once --end");
    source.fill(3);
    source.run(&both);
    source.cluster().advance_time(Duration::from_secs(3600));
    source.collect_garbage();
    source.start(&both).ends(0, "has ended before");
    source.put("k/late", "");
    source.fails(&both, "was ended at");
    assert_eq!((target.rows("k/").len(), source.barriers().len()), (3, 0));
}

#[test]
fn repeating_a_finished_move_fails_if_its_target_was_emptied() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    source.run(&line(&target, "--once --end"));
    target.run("delete --prefix k/ --yes");
    source.fails(&line(&target, "--once --overwrite --end"), "was ended at");
}

fn rows(pairs: &[(&str, &str)]) -> String {
    let row = |(key, value): &(_, _)| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
    pairs.iter().map(row).collect()
}

#[test]
fn rows_with_a_key_twice_are_imported_again() {
    for raw in ["", "--raw"] {
        let site = Site::new();
        let write = |pairs| std::fs::write(site.path("f"), rows(pairs)).unwrap();
        // Each row is a batch of its own.
        let line = format!("import f --no-header --page-size 1 {raw}");
        write(&[("a", "1"), ("b", "1"), ("a", "2")]);
        site.run(&line);
        assert!(site.run(&line).contains(" 0 rows written"));
        site.run(&format!("{line} --dry-run"));
        site.run(&format!("{line} --verify"));
        write(&[("a", "1"), ("c", "1"), ("a", "2")]);
        site.run(&line);
        write(&[("d", "1"), ("a", "2"), ("a", "1")]);
        site.fails(&line, "holds other data, such as key a");
        site.fails(
            &format!("{line} --verify"),
            "differs from the file at 2 keys",
        );
        assert_eq!(site.run(&format!("scan {raw}")), "a  2\nb  1\nc  1\n");
    }
}

#[test]
fn a_slow_pipe_with_a_key_twice_is_imported_again() {
    let site = Site::new();
    site.put("a", "2");
    for (last, status, part) in [
        (("a", "2"), 0, "key a has another value"),
        (("a", "3"), 1, "0 rows written, 0 deleted\n"),
        (("b", "1"), 1, "holds other data, such as key a"),
    ] {
        let mut import = site.start("import --no-header -");
        let pipe = import.child.stdin.as_mut().unwrap();
        std::io::Write::write_all(pipe, rows(&[("a", "1")]).as_bytes()).unwrap();
        let (seen, reads) = std::sync::mpsc::channel();
        site.cluster().on_request(move |request| {
            if matches!(request.command, "Get" | "BatchGet") {
                let _ = seen.send(());
            }
            None
        });
        reads.recv_timeout(crate::PATIENCE).unwrap();
        import.input(rows(&[last])).ends(status, part);
        assert_eq!(site.run("scan"), "a  2\n");
    }
}
