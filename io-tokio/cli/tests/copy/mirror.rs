//! The refusals, ends and output of `mirror`.

use std::time::Duration;

use tikv_mock::server::GrpcCluster;

use super::{Process, Site};
#[cfg(unix)]
use crate::program::closed_pipe;

pub(super) fn line(target: &Site, flags: &str) -> String {
    format!("mirror --prefix k/ --target {} {flags}", target.pd)
}

/// Starts a mirror, and waits until the target has the source's rows.
pub(super) fn follow(source: &Site, target: &Site, flags: &str) -> Process {
    let mirror = source.start(&line(target, flags));
    mirror.until(|it| {
        it.printed("out").contains("following") && source.rows("k/") == target.rows("k/")
    })
}

#[test]
fn a_refused_mirror_writes_nothing() {
    let (source, target) = (Site::new(), Site::new());
    target.put("k/1", "other");
    let (before, to) = (target.rows(""), &target.pd);
    let alias = source.pd.replace("127.0.0.1", "localhost");
    for (line, part) in [
        (
            format!("mirror --prefix k/ --target {alias}"),
            "the target is the source itself",
        ),
        (
            format!("mirror --target {to}"),
            "such as `--to r` or `--from s`",
        ),
        (
            format!("mirror --prefix row --target {to}"),
            "keys that begin with `r`",
        ),
        (
            line(&target, ""),
            "the target holds data in this range; `--overwrite`",
        ),
        (line(&target, "--raw"), "raw data has no change feed"),
        (line(&target, "--forget"), "no mirror of exactly this range"),
        (
            line(&target, "--target-keyspace none"),
            "error: at the target: ",
        ),
        (line(&target, "--target-ca none"), "can't read none"),
    ] {
        source.fails(&line, part);
    }
    assert_eq!(
        (target.rows(""), source.rows(""), source.barriers()),
        (before, vec![], vec![])
    );
}

#[test]
fn keyspaces_are_mirrored_whole_and_without_their_checkpoints() {
    let site = Site::with_keyspaces();
    site.put("row", "1");
    site.wait(site.client.put(b"\xff\xff", ""));
    let line = format!("mirror --once --keyspace a --target {}", site.pd);
    site.fails(
        &format!("{line} --target-keyspace a"),
        "the target is the source itself",
    );
    site.fails(&line, "`--target-keyspace` names the keyspace");
    let printed = site.run(&format!("{line} --target-keyspace b --json"));
    let last: serde_json::Value = serde_json::from_str(printed.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&last["state"], &last["rows"]),
        (&"following".into(), &2.into())
    );
    assert!(last["lag_seconds"].is_f64() && last["checkpoint_str"].is_string());
    assert_eq!(
        site.run("scan --keyspace b --keys-only"),
        "row\n\\xfftikv-mirror/\n\\xff\\xff\n"
    );
    site.run("export --keyspace a -o f");
    site.run("import --keyspace b --verify f");
    assert!(
        site.run("export --keyspace b -o g")
            .starts_with("exported  2 rows")
    );
}

#[test]
fn the_target_has_its_own_tls() {
    let (source, folder) = (Site::new(), tempfile::tempdir().unwrap());
    let target = source
        .runtime
        .block_on(GrpcCluster::builder().tls(folder.path()).start())
        .unwrap();
    source.put("k/1", "1");
    let (pd, ca) = (target.pd_address(), folder.path().join("cert.pem"));
    source.run(&format!(
        "mirror --once --prefix k/ --target {pd} --target-ca {}",
        ca.display()
    ));
    assert_eq!(target.cluster().get("k/1"), Some("1".into()));
}

#[cfg(unix)]
#[test]
fn a_second_mirror_ends_the_first_and_forgetting_ends_both() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    let first = follow(&source, &target, "");
    let second = follow(&source, &target, "");
    first.ends(1, "another mirror has taken over");
    let printed = second
        .interrupt()
        .ends(0, "to resume, repeat the command within 1day");
    assert!(printed.contains("following  lag "), "{printed}");
    target.cluster().assert_no_locks();
    assert!(source.barriers()[0].starts_with("tikv mirror "));
    let third = follow(&source, &target, "");
    let printed = source.run(&line(&target, "--forget"));
    assert!(printed.starts_with("forgotten  the target has the source's data up to checkpoint "));
    third.ends(1, "the checkpoint was removed");
    assert_eq!(
        (source.barriers(), source.rows("")),
        (vec![], target.rows(""))
    );
}

#[cfg(unix)]
#[test]
fn a_first_copy_resumes_where_it_was_interrupted() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(400);
    let mirror = source.start(&line(&target, "--rate 4KB"));
    mirror
        .until(|_| !target.rows("k/").is_empty())
        .interrupt()
        .ends(130, "to resume");
    let left = 400 - target.rows("k/").len();
    source.put("k/000", "later");
    source.collect_garbage();
    let printed = source.run(&line(&target, "--once"));
    assert!(
        printed.contains(&format!(" {} rows", left + 1)),
        "{left}: {printed}"
    );
    source
        .start(&line(&target, "--once --overwrite"))
        .ends(0, "to copy again, `--forget` it first");
    assert!(source.rows("k/") == target.rows("k/"));
}

#[test]
fn a_backlog_survives_gc_for_the_chosen_time() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(3);
    let once = line(&target, "--once --barrier-ttl 3h");
    source.run(&once);
    let fall_behind = |hours: u64, key: &str| {
        source.wait(source.client.delete(key));
        source
            .cluster()
            .advance_time(Duration::from_secs(hours * 3600));
        source.collect_garbage();
    };
    fall_behind(2, "k/000");
    source.run(&once);
    assert_eq!(target.rows("k/").len(), 2);
    fall_behind(5, "k/001");
    source.fails(
        &once,
        "to start again, repeat the command with `--forget`, and then with `--overwrite`",
    );
    source.run(&line(&target, "--once --barrier-ttl 3h --forget"));
    source.run(&format!("{once} --overwrite"));
    assert_eq!(source.rows("k/"), target.rows("k/"));
}

#[test]
fn a_commit_above_the_memory_limit_names_the_option() {
    let (source, target) = (Site::new(), Site::new());
    source.run(&line(&target, "--once"));
    source.fill(100);
    source.fails(
        &line(&target, "--max-bytes 50KB"),
        "resume with a higher `--max-bytes`",
    );
    source.run(&line(&target, "--once --no-split"));
    assert_eq!(target.rows("k/").len(), 100);
}

#[cfg(unix)]
#[test]
fn an_output_that_is_closed_or_full_does_not_stop_the_mirror() {
    let (source, target) = (Site::new(), Site::new());
    source.fill(12);
    let once = source.command(&line(&target, "--once --rate 5KB"));
    Process::with_output(once, Some(closed_pipe().into())).ends(0, "");
    assert_eq!(target.rows("k/").len(), 12);

    source.fill(24);
    // `--overwrite` causes a warning, since the mirror resumes.
    let command = source.command(&line(&target, "--rate 10KB --overwrite"));
    let _running = Process::blocked(command, true);
    super::eventually(|| target.rows("k/").len() == 24);
}

#[test]
fn a_target_that_hangs_causes_a_warning() {
    let (source, target) = (Site::new(), Site::new());
    let mirror = follow(&source, &target, "--timeout 5s");
    let delay = tikv_mock::Failure::Delay(super::PATIENCE);
    target
        .cluster()
        .on_request(move |request| request.store.map(|_| delay.clone()));
    mirror.until(|it| it.printed("error").contains("warning: no progress for "));
}

#[test]
fn a_barrier_that_a_failed_forget_has_left_can_be_removed() {
    let site = Site::with_keyspaces();
    let line = format!("mirror --target {} --target-keyspace b", site.pd);
    site.run(&format!("{line} --keyspace a --once"));
    site.run(&format!("{line} --keyspace a --forget"));
    let lost = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // The name as it is listed, with the keyspace's id, or as the mirror has chosen it.
    for (keyspace, is_listed) in [("", true), ("--keyspace a", true), ("--keyspace a", false)] {
        assert_eq!(site.barriers(), [""; 0]);
        site.run(&format!("{line} --keyspace a --once"));
        let listed = site.barriers().remove(0);
        let name = listed.split_once('@').unwrap().0;
        site.fails(
            &format!("{line} --keyspace b --forget"),
            "do not name the source",
        );
        site.fails(&format!("{line} --keyspace none --forget"), "none");
        site.start(&format!(
            "{line} --pd {} --timeout 2s --forget",
            lost.local_addr().unwrap()
        ))
        .ends(1, &format!("`tikv gc --remove-barrier '{listed}'`"));
        for (status, part) in [(0, ""), (1, "there is no barrier")] {
            let mut remove = site.command(&format!("gc {keyspace} --remove-barrier"));
            remove.arg(if is_listed { &listed } else { name });
            Process::start(remove).ends(status, part);
        }
    }
    assert_eq!(site.barriers(), [""; 0]);
}
