//! Tests that change the state of the whole process. Each runs in a process of its own.

use std::process::Command;

use crate::common::serve;

const IS_CHILD: &str = "TIKV_TEST_OWN_PROCESS";

/// Returns whether the test is running in its own process. If not, runs it in a child process with
/// a limit of 256 open files.
fn is_own_process() -> bool {
    is_own_process_with(&[])
}

/// Like [`is_own_process`], and sets these environment variables in the child process.
fn is_own_process_with(variables: &[(&str, &str)]) -> bool {
    if std::env::var_os(IS_CHILD).is_some() {
        return true;
    }
    let thread = std::thread::current();
    let ended = Command::new("sh")
        .args(["-c", "ulimit -n 256 && exec \"$0\" --exact \"$1\""])
        .arg(std::env::current_exe().unwrap())
        .arg(thread.name().unwrap())
        .env(IS_CHILD, "1")
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&ended.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
    false
}

#[tokio::test]
async fn redacted_values_are_not_in_debug_output() {
    if !is_own_process() {
        return;
    }
    let cluster = serve().await;
    let raw = tikv::connect_raw(cluster.pd_endpoints()).await.unwrap();
    let raw = raw.with_atomic();
    raw.put("r", "secret").await.unwrap();
    let swap = raw.compare_and_delete("r", "other").await.unwrap();
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    cluster.cluster().put("t", "secret");
    let txn = client.begin_pessimistic().await.unwrap();
    let locked = txn.lock_keys(["t"]).return_values().await.unwrap();
    let shown = || format!("{swap:?} {locked:?}").matches("secret").count();
    assert_eq!(shown(), 2);
    tikv::redact_keys(true);
    assert_eq!(shown(), 0);
}

#[tokio::test]
async fn redaction_covers_the_http_api_and_keeps_the_kind_of_its_errors() {
    use tikv::pd::{HttpRequest, HttpResponse};

    if !is_own_process() {
        return;
    }
    let cluster = serve().await;
    let client = tikv::connect(cluster.pd_endpoints()).await.unwrap();
    let request = HttpRequest::new("DELETE", "/pd/api/v1/region/key/secret?end=secret");
    let of =
        |status, body| HttpResponse::new(status, vec![("location".into(), "/secret".into())], body);
    for (response, is_temporary) in [
        (client.pd().http(request.clone()).await.unwrap(), false),
        (of(400, "bad key secret"), false),
        (of(429, "secret"), true),
        (of(500, "secret: etcdserver: leader changed"), true),
        (of(503, "secret: etcdserver: request is too large"), false),
    ] {
        for is_redacted in [false, true] {
            tikv::redact_keys(is_redacted);
            let error = response.clone().error_for_status().unwrap_err();
            assert_eq!(error.is_temporary(), is_temporary, "{error}");
            let shown = format!("{request:?} {response:?} {error} {error:?}");
            assert_eq!(shown.contains("secret"), !is_redacted, "{shown}");
        }
    }
}

#[cfg(feature = "blocking")]
#[test]
fn a_blocking_client_can_connect_after_a_shortage_of_file_descriptors() {
    if !is_own_process() {
        return;
    }
    let connect = || tikv::blocking::connect("none").unwrap_err().to_string();
    let files: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
    let during = connect();
    drop(files);
    let after = connect();
    assert!(after.contains("is not host:port"), "{after}");
    assert!(during.contains("open files"), "{during}");
}

#[cfg(feature = "blocking")]
#[test]
fn blocking_clients_have_a_thread_for_each_core_unless_the_environment_sets_a_number() {
    const VARIABLE: &str = "TOKIO_WORKER_THREADS";
    let values = ["5", "0", "", "many"];
    if !values
        .iter()
        .any(|it| is_own_process_with(&[(VARIABLE, it)]))
    {
        return;
    }
    let (sender, workers) = std::sync::mpsc::channel();
    let connector = tikv::Connector::new(move |_| {
        _ = sender.send(tokio::runtime::Handle::current().metrics().num_workers());
        std::future::pending::<std::io::Result<tokio::net::TcpStream>>()
    });
    let config = tikv::Config::default().with_connector(connector);
    std::thread::spawn(move || config.connect_blocking("pd:2379"));
    let expected = match &*std::env::var(VARIABLE).unwrap() {
        "5" => 5,
        _ => std::thread::available_parallelism().unwrap().get(),
    };
    assert_eq!(workers.recv(), Ok(expected));
}
