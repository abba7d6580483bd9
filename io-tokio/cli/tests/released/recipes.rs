//! The shell recipes of all released books, and the steps that their tables of problems advise.
//!
//! The lines are as the books print them: `just regress` checks that none is missing, and runs
//! these tests on the program of a release, which `TIKV_RECIPES_PROGRAM` names.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use crate::copy::{Process, Site};
use crate::program::PROGRAM;

const MIRROR: &str = "tikv mirror --prefix shop/ --target new-pd:2379";

/// The two clusters of the books. The old one has the data, and is the one in `PD_ADDRS`.
struct Shop {
    old: Site,
    new: Site,
}

impl Shop {
    fn new(users: usize) -> Self {
        let (old, new) = (Site::new(), Site::new());
        let users = (0..users).map(|id| (format!("shop/user/{id}"), "ann"));
        old.wait(old.client.batch_put(users));
        old.put("shop/cart/1", "tea");
        Shop { old, new }
    }

    /// Starts a script that ends at its first failure.
    fn start(&self, script: &str) -> Process {
        let program = env::var("TIKV_RECIPES_PROGRAM").unwrap_or(PROGRAM.into());
        let folder = Path::new(&program).parent().unwrap().display();
        let script = script
            .replace("old-pd:2379", &self.old.pd)
            .replace("new-pd:2379", &self.new.pd);
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &script])
            .env("PATH", format!("{folder}:{}", env::var("PATH").unwrap()))
            .env("PD_ADDRS", &self.old.pd)
            .env_remove("CLICOLOR_FORCE")
            .current_dir(self.old.path(""));
        Process::start(bash)
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.start(script).ends(0, "")
    }

    #[track_caller]
    fn mirror(&self, flags: &str, status: i32) -> String {
        self.start(&format!("exec {MIRROR} {flags}"))
            .ends(status, "")
    }

    #[track_caller]
    fn follow(&self, flags: &str) -> Process {
        let mirror = self.start(&format!("exec {MIRROR} {flags}"));
        mirror.until(|it| it.printed("out").contains("following"))
    }

    /// Steps 1 and 2 of a move, and then the lines of its other steps.
    #[track_caller]
    fn move_with(&self, last_steps: &str) {
        self.follow("").interrupt().ends(0, "");
        self.old.put("shop/last", "order");
        self.run(last_steps);
        self.assert_equal();
        assert_eq!(self.old.barriers(), [""; 0]);
        // Something restarts step 1 while the application runs on the new cluster.
        self.new.put("shop/last", "paid");
        self.mirror("", 1);
        assert_eq!(self.new.cluster().get("shop/last"), Some("paid".into()));
    }

    #[track_caller]
    fn assert_equal(&self) {
        assert!(self.old.rows("shop/") == self.new.rows("shop/"));
    }
}

#[test]
fn write_scan_and_delete_keys() {
    let shop = Shop::new(1);
    let printed = shop.run("tikv put user/1 ann; tikv scan --prefix user/");
    assert_eq!(printed, "user/1  ann\n");
    shop.old.put("tmp/a b.old", "");
    shop.old.put("tmp/*", "");
    shop.run(
        r"tikv scan --all --keys-only --prefix tmp/ | grep '\.old$' | xargs -r -d '\n' tikv delete",
    );
    assert_eq!(shop.old.rows("tmp/").len(), 1);
    shop.run(r"tikv scan --all --keys-only --prefix tmp/ | xargs -r -d '\n' tikv delete");
    assert_eq!(shop.old.rows("tmp/"), []);
}

#[test]
fn read_and_count_an_earlier_state() {
    let shop = Shop::new(1);
    shop.old.put("user/1", "ann");
    shop.old.cluster().advance_time(Duration::from_secs(600));
    shop.old.put("user/1", "bob");
    assert_eq!(shop.run("tikv get user/1 --at 5m"), "user/1  ann\n");
    shop.old.put("user/2", "eve");
    assert_eq!(shop.run("tikv scan --prefix user/ --count --at 5m"), "1\n");
}

#[test]
fn measure_a_workload() {
    let line = "tikv bench --workload a --keys 100000 --callers 16";
    // The book's size takes minutes without optimization.
    let printed = Shop::new(1).run(&line.replace("100000", "100 --time 200ms"));
    assert!(printed.contains("\nall "), "{printed}");
}

#[test]
fn resume_a_watch() {
    let shop = Shop::new(1);
    let first = shop.run("tikv watch --prefix stock/ --barrier index | head -n 1");
    let saved = first.strip_prefix("checkpoint").unwrap().trim();
    shop.old.put("stock/7", "41");
    let line =
        format!("tikv watch --prefix stock/ --barrier index --after {saved} | grep -m 1 put");
    assert!(shop.run(&line).ends_with("  stock/7  41\n"));
}

#[test]
fn resume_a_watch_after_its_consumer_has_crashed() {
    let shop = Shop::new(1);
    shop.run(
        "tikv watch --prefix stock/ --barrier index | {
             read -r _ at; echo $at > saved; tikv put stock/7 41; grep -m 1 put; sleep 0.3
         }",
    );
    shop.old.cluster().advance_time(Duration::from_secs(1800));
    shop.old.collect_garbage();
    let printed = shop.run("tikv watch --prefix stock/ --after $(cat saved) | grep -m 1 put");
    assert!(printed.ends_with("  stock/7  41\n"));
}

#[test]
fn back_up_and_restore() {
    let shop = Shop::new(3);
    shop.run(
        "tikv export --pd old-pd:2379 --prefix shop/ --output shop.jsonl.gz
         tikv import --pd new-pd:2379 shop.jsonl.gz
         tikv import --pd new-pd:2379 shop.jsonl.gz --verify",
    );
    shop.assert_equal();
    shop.old.put("shop/user/1", "damaged");
    shop.run(r#"zgrep '"key":"shop/user/' shop.jsonl.gz | tikv import --no-header --overwrite -"#);
    shop.assert_equal();
}

#[test]
fn back_up_and_restore_with_limits() {
    let shop = Shop::new(1000);
    let before = shop.old.rows("");
    fs::write(shop.old.path("shop.jsonl.gz"), "yesterday").unwrap();
    shop.run(
        "umask 077
         tikv export --prefix shop/ --output shop.jsonl.gz --overwrite --min-rows 1000
         tikv import --check shop.jsonl.gz",
    );
    shop.old.put("shop/extra", "");
    let printed = shop.run("tikv import shop.jsonl.gz --overwrite --dry-run");
    assert!(printed.contains("delete 1 key"), "{printed}");
    shop.run("tikv import shop.jsonl.gz --overwrite --max-deletes 100");
    assert!(shop.old.rows("") == before);
}

#[test]
fn back_up_to_dated_files_during_a_restore() {
    let shop = Shop::new(1200);
    let job = r#"umask 077
        backup=shop-$(date -u +%Y-%m-%dT%H%M%SZ).jsonl.gz
        tikv export --prefix shop/ --output "$backup" --min-rows 1000
        tikv import --check "$backup"
        echo "$backup" >> backups"#;
    shop.run(job);
    // An unfinished restore leaves such a part of the rows.
    shop.run("tikv delete --prefix shop/user/9 --yes; sleep 1");
    shop.run(job);
    shop.run(r#"tikv import "$(head -n 1 backups)""#);
    assert_eq!(shop.old.rows("shop/").len(), 1201);
}

#[test]
fn undo_a_mistake() {
    let shop = Shop::new(1000);
    shop.old.cluster().advance_time(Duration::from_secs(600));
    shop.run("tikv delete shop/cart/1; tikv put shop/cart/2 newer");
    shop.run(
        "tikv export --prefix shop/ --at 5m --output before.jsonl.gz --min-rows 1000
         tikv import before.jsonl.gz --rename shop/cart/=old-cart/
         tikv import before.jsonl.gz --prefix shop/cart/ --only-missing",
    );
    assert_eq!(
        shop.run("tikv scan --to shop/user/"),
        "old-cart/1  tea\nshop/cart/1  tea\nshop/cart/2  newer\n"
    );
}

#[test]
fn back_up_after_a_cancelled_import_and_repeat_it() {
    let shop = Shop::new(200);
    shop.run("tikv export --prefix shop/ --output f");
    let import = shop.start("exec tikv import --pd new-pd:2379 f --rate 50");
    let import = import.until(|_| !shop.new.rows("shop/").is_empty());
    import.interrupt().ends(130, "");
    shop.run("tikv export --pd new-pd:2379 --output nightly");
    shop.run("tikv import --pd new-pd:2379 f");
    shop.assert_equal();
}

#[test]
fn move_and_compare_with_a_pipe() {
    let shop = Shop::new(3);
    shop.move_with(
        "tikv mirror --prefix shop/ --target new-pd:2379 --once
         tikv export --prefix shop/ | tikv import --pd new-pd:2379 --verify -
         tikv mirror --prefix shop/ --target new-pd:2379 --forget",
    );
    assert_eq!(shop.new.rows(""), shop.new.rows("shop/"));
}

#[test]
fn move_over_other_data_and_verify() {
    let shop = Shop::new(3);
    shop.new.put("shop/rehearsal", "");
    shop.mirror("--once --overwrite --max-deletes 1", 0);
    shop.move_with(
        "tikv mirror --prefix shop/ --target new-pd:2379 --once
         tikv mirror --prefix shop/ --target new-pd:2379 --verify
         tikv mirror --prefix shop/ --target new-pd:2379 --forget",
    );
}

#[test]
fn move_and_end() {
    let shop = Shop::new(3);
    shop.move_with(
        "tikv mirror --prefix shop/ --target new-pd:2379 --once
         tikv export --prefix shop/ | tikv import --pd new-pd:2379 --verify -
         tikv mirror --prefix shop/ --target new-pd:2379 --end",
    );
    shop.mirror("--once --overwrite", 1);
}

#[test]
fn catch_up_and_end_in_one_command_and_forget_later() {
    let shop = Shop::new(3);
    shop.mirror("--once --verify", 0);
    shop.mirror("--once --status --max-lag 1m", 0);
    shop.move_with(&format!("{MIRROR} --once --end"));
    let status = shop.mirror("--status --json", 1);
    assert!(status.contains(r#""state":"ended""#), "{status}");
    shop.mirror("--forget", 0);
    assert_eq!(shop.new.rows(""), shop.new.rows("shop/"));
}

#[test]
fn fail_over_and_end() {
    let shop = Shop::new(3);
    drop(shop.follow(""));
    let printed = shop.mirror("--end --source-lost --json", 0);
    for field in [r#""checkpoint_str":""#, r#""complete":true"#] {
        assert!(printed.contains(field), "{printed}");
    }
    shop.assert_equal();
    shop.mirror("--once --overwrite", 1);
}

#[test]
fn restore_a_part_of_a_backup() {
    let shop = Shop::new(3);
    shop.run("tikv export --prefix shop/ --output shop.jsonl.gz; tikv put shop/cart/2 new; tikv put shop/user/9 new");
    shop.run("tikv import shop.jsonl.gz --prefix shop/cart/ --overwrite --max-deletes 10");
    assert_eq!(shop.run("tikv scan | grep new"), "shop/user/9  new\n");
}

#[test]
fn monitor_a_standby_and_fail_over() {
    let shop = Shop::new(3);
    let service = shop.follow("");
    let status =
        shop.run("tikv mirror --prefix shop/ --target new-pd:2379 --status --max-lag 1m --json");
    assert!(status.contains(r#""state":"following""#), "{status}");
    drop(service);
    let printed = shop.mirror("--forget --source-lost", 0);
    assert!(printed.contains("up to checkpoint "), "{printed}");
    assert_eq!(shop.new.rows(""), shop.old.rows(""));
}

#[test]
fn forget_and_overwrite_after_gc_has_passed_the_checkpoint() {
    let shop = Shop::new(3);
    shop.mirror("--once --overwrite", 0);
    shop.old.put("shop/cart/1", "coffee");
    shop.old
        .cluster()
        .advance_time(Duration::from_secs(40 * 3600));
    shop.old.collect_garbage();
    shop.mirror("--once", 1);
    shop.mirror("--forget", 0);
    shop.follow("--overwrite");
    shop.assert_equal();
}

#[test]
fn copy_again_whether_or_not_the_target_has_changed() {
    let shop = Shop::new(3);
    shop.mirror("--once --overwrite", 0);
    for is_changed in [false, true] {
        shop.mirror("--forget", 0);
        if is_changed {
            shop.new.put("shop/test", "");
        }
        shop.mirror("--once --overwrite", 0);
        shop.assert_equal();
        shop.mirror("--once", 0);
    }
}

#[test]
fn forget_prints_the_checkpoint_and_fails_if_the_source_is_unreachable() {
    let shop = Shop::new(3);
    shop.mirror("--once", 0);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!(
        "--forget --timeout 2s --pd {}",
        silent.local_addr().unwrap()
    );
    let printed = shop.mirror(&flags, 1);
    assert!(printed.contains("up to checkpoint "), "{printed}");
}

#[test]
fn remove_the_barrier_of_a_lost_target() {
    let shop = Shop::new(3);
    shop.mirror("--once", 0);
    shop.run(r#"tikv gc --remove-barrier "$(tikv gc --status | grep -o 'tikv mirror [0-9]*')""#);
    assert_eq!(shop.old.barriers(), [""; 0]);
}
