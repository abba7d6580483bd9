//! The program `tikv-mock`: what it prints, what its flags do, and how it ends.
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{ChildStdout, Command, Stdio};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tikv_mock::cluster::key;
use tikv_proto::keyspacepb::keyspace_client::KeyspaceClient;
use tikv_proto::keyspacepb::{LoadKeyspaceRequest, WatchKeyspacesRequest, keyspace_meta};
use tikv_proto::kvrpcpb::{self, ApiVersion, Context};
use tikv_proto::pdpb::pd_client::PdClient;
use tikv_proto::pdpb::{self, RequestHeader};
use tikv_proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

use crate::guard::ChildGuard;

struct Mock {
    child: ChildGuard,
    out: BufReader<ChildStdout>,
    pd: String,
    first_line: String,
}

impl Mock {
    fn start(args: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tikv-mock"));
        let mut child = ChildGuard::spawn(command.args(args).stdout(Stdio::piped())).unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let first_line = line(&mut out);
        let pd = first_line.split(' ').nth(1).unwrap();
        let pd = pd.strip_prefix("pd=").unwrap().to_owned();
        Mock {
            child,
            out,
            pd,
            first_line,
        }
    }

    async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.pd)).unwrap();
        endpoint.connect().await.unwrap()
    }

    /// What Ctrl-C does; whether it went well.
    fn interrupt(mut self) -> bool {
        let id = self.child.id().to_string();
        let sent = Command::new("kill").args(["-INT", &id]).status().unwrap();
        sent.success() && self.child.wait().unwrap().success()
    }
}

fn line(out: &mut BufReader<ChildStdout>) -> String {
    let mut line = String::new();
    out.read_line(&mut line).unwrap();
    line.trim_end().to_owned()
}

fn header() -> Option<RequestHeader> {
    Some(RequestHeader {
        cluster_id: 1,
        ..Default::default()
    })
}

/// A client of the store that leads the region of a key, as regions' bounds are written, and the
/// context to ask it with.
async fn leader_of(mock: &Mock, key: Bytes) -> (TikvClient<Channel>, Box<Context>) {
    let mut pd = PdClient::new(mock.channel().await);
    let request = pdpb::GetRegionRequest {
        header: header(),
        region_key: key,
        ..Default::default()
    };
    let found = pd.get_region(request).await.unwrap().into_inner();
    let (region, leader) = (found.region.unwrap(), found.leader.unwrap());
    let request = pdpb::GetStoreRequest {
        header: header(),
        store_id: leader.store_id,
    };
    let store = pd.get_store(request).await.unwrap().into_inner();
    let url = format!("http://{}", store.store.unwrap().address);
    let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
    let context = Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(leader),
        ..Default::default()
    };
    (TikvClient::new(channel), Box::new(context))
}

#[tokio::test]
async fn prints_its_addresses_and_stops_on_ctrl_c() {
    let args = ["--stores", "2", "--pd-members", "3", "--admin-addr"];
    let mut mock = Mock::start(&args);
    let expected = format!("listening pd={} stores=2", mock.pd);
    assert_eq!(mock.first_line, expected);
    let control = line(&mut mock.out);
    let control = control.strip_prefix("admin=").unwrap().to_owned();
    assert!(TcpStream::connect(&control).is_ok());
    let mut pd = PdClient::new(mock.channel().await);
    let members = pd
        .get_members(pdpb::GetMembersRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(members.members.len(), 3);
    let leader = members.leader.unwrap();
    assert_eq!(leader.client_urls, [format!("http://{}", mock.pd)]);
    let port = mock.pd.clone();
    assert!(mock.interrupt());
    assert!(TcpStream::connect(port).is_err() && TcpStream::connect(control).is_err());
}

#[tokio::test]
async fn the_keyspace_flag_enables_api_v2() {
    let mock = Mock::start(&["--keyspace", "one", "--keyspace", "two"]);
    let mut client = KeyspaceClient::new(mock.channel().await);
    for (name, id) in [("DEFAULT", 0), ("one", 1), ("two", 2)] {
        let request = LoadKeyspaceRequest {
            header: header(),
            name: name.to_owned(),
            ..Default::default()
        };
        let loaded = client.load_keyspace(request).await.unwrap().into_inner();
        let keyspace = loaded.keyspace.unwrap().keyspace;
        assert_eq!(keyspace, Some(keyspace_meta::Keyspace::Id(id)), "{name}");
    }
    let (mut store, mut context) = leader_of(&mock, key::encode(b"r\0\0\x01k")).await;
    context.api_version = ApiVersion::V2.into();
    let put = kvrpcpb::RawPutRequest {
        context: Some(context),
        key: b"r\0\0\x01k"[..].into(),
        value: "v".into(),
        ..Default::default()
    };
    let answer = store.raw_put(put).await.unwrap().into_inner();
    assert!(
        answer.region_error.is_none() && answer.error.is_empty(),
        "{answer:?}"
    );
    assert!(mock.interrupt());
}

#[tokio::test]
async fn the_server_exits_on_ctrl_c_while_streams_are_open() {
    let mock = Mock::start(&["--stores", "1"]);
    let channel = mock.channel().await;
    // A stream of timestamps, one of changes, and nobody who ends them.
    let request = pdpb::TsoRequest {
        header: header(),
        count: 1,
        ..Default::default()
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut timestamps = PdClient::new(channel.clone()).tso(requests).await.unwrap();
    assert!(timestamps.get_mut().message().await.unwrap().is_some());
    let request = WatchKeyspacesRequest { header: header() };
    let mut keyspaces = KeyspaceClient::new(channel);
    let mut changes = keyspaces.watch_keyspaces(request).await.unwrap();
    assert!(changes.get_mut().message().await.unwrap().is_some());

    assert!(mock.interrupt());
    assert!(timestamps.get_mut().message().await.is_err());
    assert!(changes.get_mut().message().await.is_err());
}

#[tokio::test]
async fn the_server_version_is_a_flag() {
    let mock = Mock::start(&["--server-version", "8.5.7"]);
    let request = pdpb::GetAllStoresRequest {
        header: header(),
        ..Default::default()
    };
    let mut pd = PdClient::new(mock.channel().await);
    let stores = pd
        .get_all_stores(request)
        .await
        .unwrap()
        .into_inner()
        .stores;
    assert_eq!(stores[0].version, "8.5.7");

    let mut command = Command::new(env!("CARGO_BIN_EXE_tikv-mock"));
    let refused = command.args(["--server-version", "8.5"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("not a server version"));
}

#[tokio::test]
async fn the_cluster_id_can_be_chosen() {
    let mock = Mock::start(&["--cluster-id", "7"]);
    let mut pd = PdClient::new(mock.channel().await);
    let members = pd.get_members(pdpb::GetMembersRequest::default()).await;
    let members = members.unwrap().into_inner();
    assert_eq!(members.header.unwrap().cluster_id, 7);
}

/// Runs the program after a command of the shell, until it listens. Returns its standard error.
fn started_after(prelude: &str, flags: &str) -> String {
    let script = format!("{prelude} && exec \"$0\" {flags}");
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &script, env!("CARGO_BIN_EXE_tikv-mock")])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = ChildGuard::spawn(&mut shell).unwrap();
    let first = line(&mut BufReader::new(child.stdout.take().unwrap()));
    child.kill().unwrap();
    let error = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert!(first.starts_with("listening pd="), "{flags}: {error}");
    error
}

#[test]
fn a_flag_that_is_adjusted_causes_a_warning() {
    assert_eq!(started_after("true", "--stores 1 --keyspace a"), "");
    for (flags, warning) in [
        ("--stores 0", "`--stores 0` is out of range; using 1"),
        (
            "--pd-members 0",
            "`--pd-members 0` is out of range; using 1",
        ),
        ("--regions 0", "`--regions 0` is out of range; using 1"),
        (
            "--regions 65537 --stores 1",
            "`--regions 65537` is out of range; using 65536",
        ),
        (
            "--keyspace a --keyspace a",
            "`--keyspace a` is repeated; creating it once",
        ),
        (
            "--keyspace a --api-version v1",
            "clients can use `--keyspace` only with `--api-version v2`",
        ),
    ] {
        let expected = format!("tikv-mock: warning: {warning}\n");
        assert_eq!(started_after("true", flags), expected);
    }
}

#[test]
fn the_soft_limit_on_open_files_does_not_limit_the_stores() {
    assert_eq!(started_after("ulimit -Sn 32", "--stores 40"), "");
}
