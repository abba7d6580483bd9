//! The flags for connecting, the defaults, and invalid command lines.

use std::fs;
use std::path::Path;

use crate::descriptors::cluster_builder;
use crate::program::{command, run, start, tikv};

#[tokio::test]
async fn each_released_flag_exists() {
    let cluster = start().await;
    for (name, flags) in [
        (
            "",
            "-V --version --pd --ca --cert --client-key --address-map --timeout --keyspace \
             --raw --max-value-bytes --json",
        ),
        ("get", "--allow-missing --value-file --at"),
        ("put", "--value-file --ttl"),
        ("delete", "--prefix -y --yes"),
        (
            "scan",
            "--prefix --from --to --limit --all --reverse --keys-only --count --at",
        ),
        (
            "watch",
            "--prefix --from --to --after --old-values --barrier --barrier-ttl --max-bytes \
             --spill-dir --spill-max-bytes --no-split",
        ),
        (
            "export",
            "--prefix --from --to -o --output --overwrite --at --min-rows --base64 \
             --barrier-ttl --rate --page-size",
        ),
        (
            "import",
            "--overwrite --verify --no-header --only-missing --check --prefix --rename \
             --dry-run --max-deletes --spill-dir --spill-max-bytes --rate --page-size",
        ),
        (
            "mirror",
            "--prefix --from --to --overwrite --once --forget --end --source-lost --verify \
             --status --max-lag --dry-run --max-deletes --barrier-ttl --max-bytes --spill-dir \
             --spill-max-bytes --no-split --rate --page-size --target --target-keyspace \
             --target-ca --target-cert --target-client-key --target-address-map",
        ),
        ("stores", "-l --long --check"),
        ("regions", "--prefix --from --to --check"),
        ("locks", "--prefix --from --to --older-than --resolve"),
        ("gc", "--keep -y --yes --status --remove-barrier"),
        (
            "bench",
            "--callers --time --reads --keys --value-bytes --workload --distribution --group-commit",
        ),
        ("completions", "-h"),
    ] {
        let help = tikv(&cluster, &format!("{name} -h"))
            .await
            .ok()
            .replace(',', "");
        let entries = || {
            help.lines()
                .flat_map(|line| line.split_whitespace().take(2))
        };
        for flag in flags.split(' ') {
            assert!(entries().any(|it| it == flag), "{name} {flag}");
        }
    }
}

#[tokio::test]
async fn help_names_the_defaults() {
    let cluster = start().await;
    for (name, flag, default) in [
        ("", "pd", "127.0.0.1:2379"),
        ("", "timeout", "30s"),
        ("scan", "limit", "100"),
        ("locks", "older-than", "0s"),
        ("watch", "barrier-ttl", "1h"),
        ("watch", "spill-max-bytes", "16GiB"),
        ("export", "barrier-ttl", "1h"),
        ("mirror", "barrier-ttl", "24h"),
        ("gc", "keep", "10m"),
        ("bench", "callers", "64"),
        ("bench", "time", "10s"),
        ("bench", "reads", "90"),
        ("bench", "keys", "10000"),
        ("bench", "value-bytes", "64"),
    ] {
        let help = tikv(&cluster, &format!("{name} --help")).await.ok();
        let (_, after) = help.split_once(&format!(" --{flag} <")).expect(flag);
        let entry = after.split("\n      --").next().unwrap();
        let expected = format!("[default: {default}]");
        assert!(entry.contains(&expected), "--{flag}: {entry}");
    }
    for line in ["-h", "help", "help get"] {
        assert!(tikv(&cluster, line).await.ok().contains("Usage: tikv"));
    }
}

/// `.ci/regress` skips this test, since it runs the tests of a release on a later version.
#[tokio::test]
async fn the_printed_version_is_that_of_the_package() {
    let cluster = start().await;
    for line in ["-V", "--version"] {
        let expected = format!("tikv {}\n", env!("CARGO_PKG_VERSION"));
        assert_eq!(tikv(&cluster, line).await.ok(), expected);
    }
}

#[tokio::test]
async fn help_lists_the_options_of_a_command_before_the_global_ones() {
    let cluster = start().await;
    for (name, own) in [
        ("get", "--allow-missing"),
        ("put", "--ttl"),
        ("scan", "--limit"),
        ("watch", "--after"),
        ("export", "--output"),
        ("import", "--verify"),
        ("mirror", "--target"),
        ("stores", "--check"),
        ("regions", "--prefix"),
        ("locks", "--older-than"),
        ("gc", "--keep"),
        ("bench", "--callers"),
    ] {
        let help = tikv(&cluster, &format!("{name} -h")).await.ok();
        let (_, options) = help.split_once("\nOptions:\n").expect(name);
        let (before, global) = options.split_once("\nGlobal options:\n").expect(name);
        let has = |part: &str, flag: &str| {
            let mut entries = part.lines().map(|line| line.split_whitespace().take(2));
            entries.any(|mut words| words.any(|word| word == flag))
        };
        assert!(has(before, own) && !has(global, own), "{help}");
        for flag in ["--pd", "--ca", "--timeout", "--keyspace", "--raw", "--json"] {
            assert!(has(global, flag) && !has(before, flag), "{flag}: {help}");
        }
    }
}

#[tokio::test]
async fn the_flag_pd_wins_over_the_variable() {
    let named = cluster_builder().pd_members(2).start().await.unwrap();
    named.cluster().put("k", "v");
    let line = format!("get k --pd {}", named.pd_endpoints().join(","));
    assert_eq!(tikv(&start().await, &line).await.ok(), "k  v\n");
}

#[tokio::test]
async fn a_timeout_is_a_failure() {
    let cluster = start().await;
    cluster.pause_pd(0, true);
    tikv(&cluster, "get k --timeout 100ms").await.failure();
}

#[tokio::test]
async fn certificates_are_read_from_files() {
    let name = format!("released-tls-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let get = async |flags: &str| {
        let builder = cluster_builder().tls(&directory);
        let cluster = builder.start().await.unwrap();
        cluster.cluster().put("k", "v");
        let line = format!("get k {flags}");
        let mut command = command(cluster.pd_address(), line.split_whitespace());
        command.current_dir(&directory);
        run(command).await
    };
    assert_eq!(get("--ca cert.pem").await.ok(), "k  v\n");
    // With this file, the servers require a certificate of each client.
    fs::copy(directory.join("cert.pem"), directory.join("client-ca.pem")).unwrap();
    let flags = "--ca cert.pem --cert cert.pem --client-key key.pem";
    assert_eq!(get(flags).await.ok(), "k  v\n");
    fs::remove_dir_all(&directory).unwrap();
}

#[tokio::test]
async fn a_syntax_error_has_status_2() {
    let cluster = start().await;
    for line in [
        "",
        "no-such-command",
        "get k --no-such-flag",
        "get",
        r"get \q",
        "put k",
        "delete",
        "scan --prefix a --from b",
        "scan --prefix a --to b",
        "scan --limit many",
        "stores --timeout 5",
        "bench --callers 0",
        "bench --keys 0",
        "bench --reads 101",
    ] {
        let ended = tikv(&cluster, line).await;
        assert_eq!((ended.status, &*ended.out), (Some(2), ""), "{line}");
        assert!(!ended.error.is_empty(), "{line}");
    }
}

#[tokio::test]
async fn flags_that_do_not_fit_together_have_status_1() {
    let cluster = start().await;
    let both = "give both `--cert` and `--client-key`, or neither";
    let raw = "raw data has neither locks nor old versions; leave out `--raw`";
    for (line, message) in [
        ("put k v --ttl 1m", "`--ttl` needs `--raw`"),
        ("get k --cert c --client-key k", "`--cert` needs `--ca`"),
        ("get k --ca a --cert c", both),
        ("get k --ca a --client-key k", both),
        ("locks --raw", raw),
        ("gc --raw", raw),
        (
            "bench --group-commit --raw",
            "raw writes have no commits; leave out `--group-commit` or `--raw`",
        ),
    ] {
        assert_eq!(tikv(&cluster, line).await.failure(), message, "{line}");
    }
}
