//! Common mistakes get a hint on standard error, and keep their results and exit statuses.

use crate::program::{closed_pipe, command, run, start, tikv};

#[tokio::test]
async fn a_mistake_has_a_hint_and_its_usual_result() {
    let served = start().await;
    served.cluster().put("user/1", "ann");
    for (line, status, hint) in [
        ("set k v", 2, "`put`"),
        ("restore backup.jsonl", 2, "`import FILE`"),
        ("get --prefix user/", 2, "`scan --prefix PREFIX`"),
        ("scan user/", 2, "`--prefix PREFIX`"),
        ("export backup.jsonl", 2, "`--output FILE`"),
        ("scan --prefix user/*", 0, "`--prefix` is not a pattern"),
        ("delete user/*", 0, "`delete --prefix`"),
        ("put dash -", 0, "`--value-file -`"),
        (r#"put json {"a":"x\ny"}"#, 0, "`--value-file`"),
        ("watch", 1, "`--prefix`, `--from` and `--to`"),
    ] {
        let ended = tikv(&served, line).await;
        ended.reports(status, hint);
        assert_eq!(ended.out, "", "{line}");
    }
    let stored = |key: &str| served.cluster().get(key).unwrap();
    assert_eq!(stored("user/1"), "ann");
    assert_eq!(stored("dash"), "-");
    assert_eq!(stored("json"), "{\"a\":\"x\ny\"}");
}

#[tokio::test]
async fn a_missing_key_has_a_hint_only_if_it_exists_as_raw_data() {
    let served = start().await;
    tikv(&served, "--raw put k v").await.ok();
    let hint = "warning: k exists as raw data, which `--raw` reads\n";
    for (line, status, error) in [
        ("get k", 1, format!("{hint}error: not found: k\n")),
        ("get other", 1, "error: not found: other\n".into()),
        ("get k --allow-missing", 0, String::new()),
        ("scan", 0, String::new()),
    ] {
        let ended = tikv(&served, line).await;
        assert_eq!((ended.status, &*ended.out), (Some(status), ""), "{line}");
        assert_eq!(ended.error, error, "{line}");
    }
}

#[tokio::test]
async fn a_store_that_serves_no_raw_reads_changes_no_result() {
    let served = start().await;
    served.cluster().on_request(|request| {
        let is_raw = request.command.starts_with("Raw");
        is_raw.then_some(tikv_mock::Failure::ServerIsBusy)
    });
    let ended = tikv(&served, "get k --timeout 1h").await;
    assert_eq!(ended.status, Some(1));
    assert_eq!(ended.error, "error: not found: k\n");
}

#[cfg(unix)]
#[tokio::test]
async fn a_script_that_cannot_see_the_hint_sends_no_raw_read() {
    let served = start().await;
    let (sender, raw_reads) = std::sync::mpsc::channel();
    served.cluster().on_request(move |request| {
        if request.command.starts_with("Raw") {
            sender.send(()).unwrap();
        }
        None
    });
    let mut silenced = command(served.pd_address(), ["get", "k"]);
    silenced.stderr(std::process::Stdio::null());
    assert_eq!(run(silenced).await.status, Some(1));
    tikv(&served, "get k --allow-missing").await.ok();
    assert_eq!(raw_reads.try_iter().count(), 0);

    tikv(&served, "get k").await.reports(1, "not found");
    assert_ne!(raw_reads.try_iter().count(), 0);
}

#[tokio::test]
async fn completions_need_no_cluster() {
    let completions = |shell: &str| command("not an address", ["completions", shell]);
    for shell in ["bash", "elvish", "fish", "PowerShell", "/usr/bin/zsh"] {
        let script = run(completions(shell)).await.ok();
        assert!(
            script.contains("mirror") && script.contains("keys-only"),
            "{shell}"
        );
    }
    let bash = run(completions("bash")).await.ok();
    assert!(bash.contains("bash elvish fish powershell zsh"));
    for (option, offers_files) in [("--prefix)", false), ("--pd)", false), ("--ca)", true)] {
        let (_, rest) = bash.split_once(option).unwrap();
        let (case, _) = rest.split_once(";;").unwrap();
        assert_eq!(case.contains("compgen -f"), offers_files, "{option}");
    }
    run(completions("tcsh")).await.reports(2, "write bash, ");
    let mut unread = completions("bash");
    unread.stdout(closed_pipe());
    let ended = run(unread).await;
    assert_eq!((ended.status, &*ended.error), (Some(0), ""));
}

#[tokio::test]
async fn a_path_with_a_backslash_gets_the_advice_to_double_it() {
    for key in [r"C:\users", r"C:\xml", r"C:\data"] {
        let put = run(command("not an address", ["put", key, "x"])).await;
        put.reports(2, r"\\ for a backslash");
    }
}
