//! A store that takes almost no CPU time, so that throughput is that of the clients. It answers reads from rows that
//! are encoded once, and acknowledges writes without storing them.

use std::error::Error;
use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use bytes_utils::SegmentedBuf;
use h2::RecvStream;
use h2::server::SendResponse;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, uint64};
use tikv_core::batch_commands::frame::{build_response, split_request};
use tikv_mock::server::GrpcCluster;
use tikv_proto::kvrpcpb;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::load::{KEYS, VALUE, key};

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The fields of a batch, and the methods of the same requests.
const METHODS: [(u32, &str); 5] = [
    (GET, "KvGet"),
    (SCAN, "KvScan"),
    (PREWRITE, "KvPrewrite"),
    (COMMIT, "KvCommit"),
    (BATCH_GET, "KvBatchGet"),
];
const GET: u32 = 1;
const SCAN: u32 = 2;
const PREWRITE: u32 = 3;
const COMMIT: u32 = 4;
const BATCH_GET: u32 = 7;
const FRAME_RESPONSES: u32 = 1;
const FRAME_IDS: u32 = 2;
/// The flag and the length before each gRPC message.
const HEADER: usize = 5;

/// All rows as a response to a scan or a batch get. Each has the same length.
static ROWS: LazyLock<Bytes> = LazyLock::new(|| {
    let pair = |n| kvrpcpb::KvPair {
        key: key(n).into(),
        value: VALUE.into(),
        ..Default::default()
    };
    let pairs = (0..KEYS).map(pair).collect();
    kvrpcpb::ScanResponse {
        pairs,
        ..Default::default()
    }
    .encode_to_vec()
    .into()
});

/// The fields of a prewrite that its response depends on.
#[derive(Message)]
struct Prewrite {
    #[prost(uint64, tag = 4)]
    start_version: u64,
    #[prost(bool, tag = 13)]
    try_one_pc: bool,
}

/// Takes over the addresses of the stores, until the result is dropped.
pub async fn replace_stores(cluster: &GrpcCluster) -> JoinSet<()> {
    let mut servers = JoinSet::new();
    for (store, address) in cluster.stores() {
        cluster.stop_store(store).await;
        cluster.with(|cluster, now_ms| cluster.start_store(now_ms, store));
        let listener = TcpListener::bind(address).await.unwrap();
        servers.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket));
            }
        });
    }
    servers
}

async fn serve(socket: TcpStream) -> Result {
    socket.set_nodelay(true)?;
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(1 << 24)
        .initial_connection_window_size(1 << 26);
    let mut connection = builder.handshake(socket).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(call(request, respond));
    }
    Ok(())
}

async fn call(
    request: http::Request<RecvStream>,
    mut respond: SendResponse<SegmentedBuf<Bytes>>,
) -> Result {
    let (head, mut body) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap_or_default();
    let arm = METHODS.iter().find(|(_, name)| *name == method);
    let head = http::Response::builder().header("content-type", "application/grpc");
    let mut responses = respond.send_response(head.body(())?, false)?;
    let mut received = BytesMut::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        received.put(data);
        while let Some(len) = received
            .get(1..HEADER)
            .map(|mut len| len.get_u32() as usize)
            && received.len() >= HEADER + len
        {
            received.advance(HEADER);
            let request = received.split_to(len).freeze();
            let mut response = match arm {
                Some((arm, _)) => vec![answer(*arm, request)?],
                None if method == "BatchCommands" => answer_batch(request)?,
                None => Vec::new(),
            };
            let len = response.iter().map(Bytes::len).sum::<usize>() as u32;
            response.insert(0, [&[0][..], &len.to_be_bytes()].concat().into());
            responses.send_data(response.into(), false)?;
        }
    }
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    Ok(responses.send_trailers(trailers)?)
}

/// A frame of responses, in pieces, so that pages of scans are not copied.
fn answer_batch(frame: Bytes) -> Result<Vec<Bytes>> {
    let items = split_request(frame)?.items.into_iter();
    let answers = items.map(|item| Ok((item.id, item.arm, answer(item.arm, item.body)?)));
    let mut answers = answers.collect::<Result<Vec<_>>>()?;
    let mut pieces = Vec::new();
    // Protobuf merges concatenated messages, so these pieces decode as one frame.
    for (id, _, page) in answers.extract_if(.., |(_, arm, _)| *arm == SCAN) {
        let inner = tag_and_length(SCAN, page.len());
        let mut head = Vec::new();
        uint64::encode(FRAME_IDS, &id, &mut head);
        head.extend(tag_and_length(FRAME_RESPONSES, inner.len() + page.len()));
        head.extend(inner);
        pieces.extend([head.into(), page]);
    }
    pieces.push(build_response(&answers));
    Ok(pieces)
}

fn tag_and_length(field: u32, len: usize) -> Vec<u8> {
    let mut head = Vec::new();
    encode_key(field, WireType::LengthDelimited, &mut head);
    encode_varint(len as u64, &mut head);
    head
}

fn answer(arm: u32, request: Bytes) -> Result<Bytes> {
    let row = ROWS.len() / KEYS;
    Ok(match arm {
        GET => kvrpcpb::GetResponse {
            value: VALUE.into(),
            ..Default::default()
        }
        .encode_to_vec()
        .into(),
        SCAN => {
            let scan = kvrpcpb::ScanRequest::decode(request)?;
            let first = number(&scan.start_key) + usize::from(scan.start_key.ends_with(&[0]));
            ROWS.slice(first * row..KEYS.min(first + scan.limit as usize) * row)
        }
        BATCH_GET => {
            let keys = kvrpcpb::BatchGetRequest::decode(request)?.keys;
            let rows = keys.iter().map(|key| &ROWS[number(key) * row..][..row]);
            rows.collect::<Vec<_>>().concat().into()
        }
        PREWRITE => {
            let prewrite = Prewrite::decode(request)?;
            let one_pc_commit_ts = if prewrite.try_one_pc {
                prewrite.start_version + 1
            } else {
                0
            };
            kvrpcpb::PrewriteResponse {
                one_pc_commit_ts,
                ..Default::default()
            }
            .encode_to_vec()
            .into()
        }
        _ => Bytes::new(),
    })
}

/// The number in a key.
fn number(key: &[u8]) -> usize {
    let digits = key.iter().filter(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))
}
