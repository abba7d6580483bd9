//! Format 1 of the program `tikv-mock`: the flags, output and exit statuses that scripts depend on.
//!
//! All expected values are literals, taken from the releases `764d7d0` to `14fe5e68`. If a test here fails, repair
//! the code and keep the value. New flags do not fail these tests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tikv_proto::kvrpcpb::{ApiVersion, Context, RawPutRequest};
use tikv_proto::pdpb::pd_client::PdClient;
use tikv_proto::pdpb::{GetRegionRequest, RequestHeader};
use tikv_proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::{Certificate, Channel, ClientTlsConfig};

use crate::guard::ChildGuard;

/// The running program.
struct Mock {
    child: ChildGuard,
    out: BufReader<ChildStdout>,
}

impl Mock {
    fn spawn(mut command: Command) -> Self {
        let mut child = ChildGuard::spawn(command.stdout(Stdio::piped())).unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Mock { child, out }
    }

    /// Starts it with the admin commands, and returns their address and that of PD.
    fn with_admin(flags: &str, stores: u64) -> (Self, SocketAddr, SocketAddr) {
        let mut mock = Mock::spawn(command(&format!("{flags} --admin-addr")));
        let pd = mock.address("listening pd=", &format!(" stores={stores}\n"));
        let admin = mock.address("admin=", "\n");
        (mock, admin, pd)
    }

    /// Reads a line that has an address between these two texts.
    fn address(&mut self, before: &str, after: &str) -> SocketAddr {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        let rest = line.strip_prefix(before);
        let address = rest.and_then(|rest| rest.strip_suffix(after));
        address.and_then(|it| it.parse().ok()).expect(&line)
    }
}

fn command(flags: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tikv-mock"));
    command.env_remove("CLICOLOR_FORCE");
    command.args(flags.split_whitespace());
    command
}

/// The exit status, standard output and standard error of a run that ends by itself.
fn ended(flags: &str) -> (Option<i32>, String, String) {
    let ended = command(flags).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (ended.status.code(), text(ended.stdout), text(ended.stderr))
}

fn get(address: SocketAddr, path: &str) -> Value {
    send(address, "GET", path, "")
}

fn send(address: SocketAddr, method: &str, path: &str, body: &str) -> Value {
    let mut stream = TcpStream::connect(address).unwrap();
    let headers = format!(
        "host: mock\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    let request = format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

fn status_of(admin: SocketAddr) -> Value {
    get(admin, "/")["status"].take()
}

/// One field of each object in a list.
fn column(list: &Value, field: &str) -> Value {
    let objects = list.as_array().unwrap().iter();
    objects.map(|object| object[field].clone()).collect()
}

#[test]
fn the_server_prints_one_line_and_exits_with_status_0_on_a_signal() {
    for signal in ["-INT", "-TERM"] {
        let mut mock = Mock::spawn(command(""));
        let pd = mock.address("listening pd=", " stores=3\n");
        assert_eq!(pd.ip().to_string(), "127.0.0.1");
        let id = mock.child.id().to_string();
        let sent = Command::new("kill").args([signal, &id]).status().unwrap();
        assert!(sent.success());
        let mut rest = String::new();
        mock.out.read_to_string(&mut rest).unwrap();
        let status = mock.child.wait().unwrap().code();
        assert_eq!((status, &*rest), (Some(0), ""), "{signal}");
    }
}

#[test]
fn flags_set_the_stores_regions_pd_members_and_keyspaces() {
    let (_mock, admin, _) = Mock::with_admin("", 3);
    let status = status_of(admin);
    assert_eq!(column(&status["stores"], "id"), json!([1, 2, 3]));
    assert_eq!(column(&status["regions"], "start"), json!([""]));
    assert_eq!(status["pd"]["members"].as_array().unwrap().len(), 1);

    let flags = "--stores 2 --regions 4 --pd-members 3 --pd-addr 127.0.0.1:0";
    let (_mock, admin, pd) = Mock::with_admin(flags, 2);
    let status = status_of(admin);
    assert_eq!(column(&status["stores"], "id"), json!([1, 2]));
    let starts = json!(["", { "hex": "4000" }, { "hex": "8000" }, { "hex": "c000" }]);
    assert_eq!(column(&status["regions"], "start"), starts);
    assert_eq!(status["pd"]["members"].as_array().unwrap().len(), 3);
    assert_eq!(status["pd"]["leader"], 0);
    let urls = &status["pd"]["members"][0]["urls"];
    assert_eq!(*urls, json!([format!("http://{pd}")]));

    let (_mock, admin, _) = Mock::with_admin("--keyspace shop --keyspace bank", 3);
    let keyspaces = &status_of(admin)["keyspaces"];
    let names = json!(["DEFAULT", "shop", "bank"]);
    assert_eq!(column(keyspaces, "name"), names);
    assert_eq!(column(keyspaces, "id"), json!([0, 1, 2]));
}

#[test]
fn a_number_that_is_out_of_range_is_adjusted() {
    let (_mock, admin, _) = Mock::with_admin("--stores 0 --regions 0 --pd-members 0", 1);
    let status = status_of(admin);
    assert_eq!(column(&status["regions"], "start"), json!([""]));
    assert_eq!(status["pd"]["members"].as_array().unwrap().len(), 1);
}

#[test]
fn the_admin_commands_of_the_book_succeed() {
    let (_mock, admin, _) = Mock::with_admin("--stores 3 --regions 8", 3);
    let split = send(
        admin,
        "POST",
        "/split",
        r#"{"keys": ["g", {"hex": "70ff"}]}"#,
    );
    assert_eq!(split["regions"].as_array().unwrap().len(), 2);
    for (path, body) in [
        ("/transfer_leader", r#"{"region": 4, "store": 2}"#),
        ("/set_latency", r#"{"store": 3, "delay_ms": 200}"#),
    ] {
        assert_eq!(send(admin, "POST", path, body), "done", "{path}");
    }
}

/// Whether a store accepts a raw value with a time to live, from a client of this API version.
async fn accepts_ttl(flags: &str, api_version: ApiVersion) -> bool {
    let (_mock, admin, pd) = Mock::with_admin(&format!("--stores 1 {flags}"), 1);
    let connect = async |address: &str| {
        let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
        endpoint.connect().await.unwrap()
    };
    let request = GetRegionRequest {
        header: Some(RequestHeader {
            cluster_id: 1,
            ..Default::default()
        }),
        region_key: b"r\0\0\0k\0\0\0\xfc"[..].into(),
        ..Default::default()
    };
    let mut pd = PdClient::new(connect(&pd.to_string()).await);
    let found = pd.get_region(request).await.unwrap().into_inner();
    let region = found.region.unwrap();
    let request = RawPutRequest {
        context: Some(Box::new(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: found.leader,
            api_version: api_version.into(),
            ..Default::default()
        })),
        key: b"r\0\0\0k"[..].into(),
        value: "v".into(),
        ttl: 60,
        ..Default::default()
    };
    let status = status_of(admin);
    let store = connect(status["stores"][0]["address"].as_str().unwrap()).await;
    let response = TikvClient::new(store).raw_put(request).await.unwrap();
    let response = response.into_inner();
    assert_eq!(response.region_error, None, "{flags}");
    response.error.is_empty()
}

#[tokio::test]
async fn flags_choose_the_api_version() {
    for (flags, expected) in [
        ("", [false, false]),
        ("--api-version v1", [false, false]),
        ("--api-version v1ttl", [true, false]),
        ("--api-version v2", [false, true]),
        ("--keyspace shop", [false, true]),
    ] {
        let v1 = accepts_ttl(flags, ApiVersion::V1).await;
        let v2 = accepts_ttl(flags, ApiVersion::V2).await;
        assert_eq!([v1, v2], expected, "{flags}");
    }
}

#[test]
fn the_resolved_timestamp_advances_in_its_interval() {
    let resolved = |pd| get(pd, "/pd/api/v1/min-resolved-ts")["min_resolved_ts"].as_u64();
    let (_disabled, _, disabled) = Mock::with_admin("--resolved-ts-interval-ms 0", 3);
    let (_mock, _, pd) = Mock::with_admin("--resolved-ts-interval-ms 10", 3);
    // Less than the default interval.
    let deadline = Instant::now() + Duration::from_secs(15);
    for _ in 0..2 {
        let before = resolved(pd);
        while resolved(pd) == before {
            assert!(Instant::now() < deadline, "it stays at {before:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    assert_eq!(resolved(disabled), Some(0));
}

#[tokio::test]
async fn tls_creates_a_certificate_and_uses_it() {
    let name = format!("released-mock-tls-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let mut command = command("--tls");
    command.arg(&directory);
    let mut mock = Mock::spawn(command);
    let pd = mock.address("listening pd=", " stores=3\n");
    assert!(directory.join("key.pem").is_file());
    let pem = std::fs::read(directory.join("cert.pem")).unwrap();
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem));
    let endpoint = Channel::from_shared(format!("https://{pd}")).unwrap();
    endpoint.tls_config(tls).unwrap().connect().await.unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn help_and_version_have_status_0() {
    let (status, help, _) = ended("--help");
    assert_eq!((status, ended("-h").0), (Some(0), Some(0)));
    for (flag, default) in [
        ("pd-addr", "127.0.0.1:0"),
        ("resolved-ts-interval-ms", "20000"),
        ("cluster-id", "1"),
        ("server-version", "master"),
    ] {
        let (_, after) = help.split_once(&format!(" --{flag} <")).expect(flag);
        let entry = after.split("\n      --").next().unwrap();
        let expected = format!("[default: {default}]");
        assert!(entry.contains(&expected), "--{flag}: {entry}");
    }
    let version = format!("tikv-mock {}\n", env!("CARGO_PKG_VERSION"));
    for flag in ["-V", "--version"] {
        assert_eq!(ended(flag), (Some(0), version.clone(), String::new()));
    }
}

#[test]
fn a_failure_has_status_1_and_a_syntax_error_status_2() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap();
    for (flags, expected, prefix) in [
        (&*format!("--pd-addr {taken}"), 1, "tikv-mock: "),
        (&*format!("--admin-addr {taken}"), 1, "tikv-mock: "),
        ("--keyspace a/b", 1, "tikv-mock: "),
        ("--no-such-flag", 2, "error: "),
        ("--stores many", 2, "error: "),
        ("--api-version v0", 2, "error: "),
        ("--tls", 2, "error: "),
    ] {
        let (status, _, error) = ended(flags);
        assert_eq!(status, Some(expected), "{flags}: {error}");
        assert!(error.starts_with(prefix), "{flags}: {error}");
    }
}
