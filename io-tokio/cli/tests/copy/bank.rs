//! Copies of a bank under transfers keep its total.
//!
//! `COPY_SOURCE` and `COPY_TARGET` name the PDs of two empty real clusters to use instead of
//! simulated ones. Each stage of the mirror then takes `COPY_SECONDS`, in which you can kill
//! stores. Run one test at a time, each on new clusters.
//!
//! `COPY_BACKLOG` is the size of a backlog, as a multiple of the memory limit. An emulator needs a
//! smaller one to catch up in time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tikv::{KvPair, Transaction};

use super::{Site, size};

const ACCOUNTS: u32 = 60;
const TOTAL: i64 = ACCOUNTS as i64 * 100;

fn account(index: u32) -> String {
    format!("bank/{index:02}")
}

fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

fn total(rows: &[KvPair]) -> i64 {
    rows.iter().map(|row| balance(row.value())).sum()
}

/// Opens the bank, and runs transfers until the returned function is called. An empty account is
/// deleted.
fn transfers(site: &Site) -> impl FnOnce() + '_ {
    site.wait(
        site.client
            .batch_put((0..ACCOUNTS).map(|index| (account(index), "100"))),
    );
    site.wait(site.client.regions().split_at([account(20), account(40)]));
    let is_stopped = Arc::new(AtomicBool::new(false));
    let tasks = [1, 2].map(|seed| {
        let (client, is_stopped) = (site.client.clone(), is_stopped.clone());
        site.runtime.spawn(async move {
            let mut random = oorandom::Rand32::new(seed);
            while !is_stopped.load(Relaxed) {
                let [from, to] = [(); 2].map(|()| account(random.rand_range(0..ACCOUNTS)));
                let transfer = async |txn: Transaction| {
                    for (key, amount) in [(&from, -50), (&to, 50)] {
                        match txn.get(key).await?.map_or(0, |it| balance(&it)) + amount {
                            0 => txn.delete(key).await?,
                            new => txn.put(key, new.to_string()).await?,
                        }
                    }
                    txn.commit().await
                };
                // Any outcome keeps the total.
                let _ = async { transfer(client.begin().await?).await }.await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
    });
    move || {
        is_stopped.store(true, Relaxed);
        tasks
            .into_iter()
            .for_each(|task| site.runtime.block_on(task).unwrap());
    }
}

#[test]
fn an_export_under_transfers_and_gc_has_the_total() {
    let (source, target) = (Site::new(), Site::new());
    let stop = transfers(&source);
    // The second process reads the snapshot only after GC has run.
    let first = source.start("export --prefix bank/ -o f --rate 10");
    drop(first.until(|_| size(&source.path("f.partial")) > 0));
    let before = source.rows("bank/");
    super::eventually(|| source.rows("bank/") != before);
    source.collect_garbage();
    let mut second = source.start("export --prefix bank/ -o f --rate 2000");
    super::eventually(|| {
        source.collect_garbage();
        second.child.try_wait().unwrap().is_some()
    });
    second.ends(0, "resuming");
    stop();
    target.run(&format!("import {}", source.path("f").display()));
    assert_eq!(total(&target.rows("bank/")), TOTAL);
}

#[test]
fn every_snapshot_of_a_mirror_has_the_total() {
    let (source, target) = (
        Site::from_variable("COPY_SOURCE"),
        Site::from_variable("COPY_TARGET"),
    );
    let seconds = std::env::var("COPY_SECONDS").map_or(0, |it| it.parse().unwrap());
    target.wait(target.client.regions().split_at([account(10), account(30)]));
    let stop = transfers(&source);
    let line = format!("mirror --prefix bank/ --target {}", target.pd);
    source.run(&format!("{line} --once"));
    let (mut snapshots, mut states, mut last) = (0, 0, Vec::new());
    for stage in 0..3 {
        let (mut mirror, start, wanted) = (source.start(&line), Instant::now(), states + 10);
        if let Some(site) = [&source, &target]
            .get(stage)
            .filter(|site| site.served.is_some())
        {
            site.cluster().restart_leader_of(account(25));
        }
        while states < wanted || start.elapsed().as_secs() < seconds {
            mirror = mirror.until(|_| {
                let rows = target.rows("bank/");
                assert_eq!(total(&rows), TOTAL);
                snapshots += 1;
                rows != std::mem::replace(&mut last, rows.clone())
            });
            states += 1;
        }
        print!("{}", mirror.printed("error"));
    }
    stop();
    source.run(&format!("{line} --once"));
    source.run("export --prefix bank/ -o f");
    let verified = target.run(&format!("import --verify {}", source.path("f").display()));
    println!("{snapshots} snapshots of {states} states had the total; {verified}");
    source.run(&format!("{line} --forget"));
}

/// The steps are those of the book.
#[test]
fn a_mirror_catches_up_a_backlog_and_a_deleted_prefix_is_restored() {
    let (source, target) = (
        Site::from_variable("COPY_SOURCE"),
        Site::from_variable("COPY_TARGET"),
    );
    let backlog: usize = std::env::var("COPY_BACKLOG").map_or(20, |it| it.parse().unwrap());
    // Each transaction of the import must fit. It has a 64th of the backlog, or at most 1 MiB.
    let is_small = source.served.is_some() && backlog <= 20;
    let max_bytes: usize = if is_small { 512 << 10 } else { 2 << 20 };
    let stop = transfers(&source);
    let line = format!(
        "mirror --prefix bank --max-bytes {max_bytes} --target {}",
        target.pd
    );
    drop(
        source
            .start(&line)
            .until(|it| it.printed("out").contains("following")),
    );
    for commit in 0..backlog * 8 {
        let row = |index| {
            (
                format!("bank-log/{index:02}/{commit}"),
                vec![b'v'; max_bytes / 8 / 64],
            )
        };
        source.wait(source.client.batch_put((0..64).map(row)));
    }
    source.put("bank-log/last", "");
    let started = Instant::now();
    let mirror = source.start(&line).until(|_| {
        assert_eq!(total(&target.rows("bank/")), TOTAL);
        !target.rows("bank-log/last").is_empty()
    });
    let warnings = mirror.printed("error");
    assert!(!warnings.contains("the file for a backlog"), "{warnings}");
    println!(
        "caught up in {:.1?}; {}",
        started.elapsed(),
        source.run(&format!("{line} --status --max-lag 1m"))
    );

    let (lost, before) = (
        source.rows("bank-log/03/"),
        source.wait(source.client.current_timestamp()),
    );
    let keys: Vec<_> = lost.iter().map(|row| row.key().to_string()).collect();
    source.run(&format!("delete {}", keys.join(" ")));
    let mirror = mirror.until(|_| target.rows("bank-log/03/").is_empty());
    source.run(&format!(
        "export --prefix bank --at {before} --output before.jsonl --min-rows 1000"
    ));
    print!(
        "{}",
        source.run("import before.jsonl --prefix bank-log/03/ --only-missing")
    );
    drop(mirror.until(|_| target.rows("bank-log/03/") == lost));
    stop();
    for flag in ["--once", "--verify", "--forget"] {
        print!("{}", source.run(&format!("{line} {flag}")));
    }
}
