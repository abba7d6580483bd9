//! A command that has succeeded succeeds again, and changes nothing more.

use std::time::Duration;

use super::Site;
use super::mirror::line;

#[test]
fn each_end_of_a_mirror_is_repeated() {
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
        target.put("k/000", "newer");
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
fn forgetting_another_range_fails_only_if_a_mirror_writes_it() {
    let (source, target) = (Site::new(), Site::new());
    source.run(&line(&target, "--once"));
    for (range, status) in [
        ("--prefix k", 1),
        ("--prefix k/a", 1),
        ("", 1),
        ("--prefix j/", 0),
    ] {
        source
            .start(&format!("mirror {range} --target {} --forget", target.pd))
            .ends(status, "another mirror writes the keys `--from 'k/'");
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
