//! Region look-ups of many callers at a served PD: by the client, and by a bare stream of queries.
//!
//! ```text
//! cargo bench -p tikv --bench region_queries
//! ```

#[path = "../tests/common/raw_codec.rs"]
mod raw_codec;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use tikv_core::codec;
use tikv_mock::server::GrpcCluster;
use tikv_proto::pdpb;
use tokio::sync::{Notify, mpsc, oneshot};

const REGIONS: u64 = 10_000;
const SECONDS: f64 = 2.0;

#[tokio::main]
async fn main() {
    let keys = (1..REGIONS).map(u64::to_be_bytes);
    let cluster = GrpcCluster::builder().stores(1).regions(keys).start();
    let cluster = cluster.await.expect("ports are free");
    println!("{:<18} {:>8} {:>12}", "look-ups", "callers", "per second");
    for callers in [1, 8, 64, 256] {
        let client = tikv::connect(cluster.pd_address().to_string()).await;
        let regions = client.expect("PD answers").regions();
        let look_up = move |n: u64| {
            let regions = regions.clone();
            async move {
                let region = regions.locate(&(n % REGIONS).to_be_bytes()[..]).await;
                regions.invalidate(&region.expect("PD answers"));
            }
        };
        report("client", callers, look_up).await;

        let stream = Together::start(Queries::open(&cluster).await);
        report("bare stream", callers, move |n| {
            stream.clone().region(key(n))
        })
        .await;
    }
}

fn key(n: u64) -> Bytes {
    codec::encode(&(n % REGIONS).to_be_bytes())
}

async fn report<F, Fut>(name: &str, callers: u64, look_up: F)
where
    F: Fn(u64) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = ()> + Send,
{
    let end = Instant::now() + Duration::from_secs_f64(SECONDS);
    let run = |caller: u64| {
        let look_up = look_up.clone();
        tokio::spawn(async move {
            let mut done = 0;
            while Instant::now() < end {
                look_up(caller * 7919 + done * 104_729).await;
                done += 1;
            }
            done
        })
    };
    let tasks: Vec<_> = (0..callers).map(run).collect();
    let mut done = 0;
    for task in tasks {
        done += task.await.expect("it does not panic");
    }
    println!("{name:<18} {callers:>8} {:>12.0}", done as f64 / SECONDS);
}

fn header() -> Option<pdpb::RequestHeader> {
    Some(pdpb::RequestHeader {
        cluster_id: 1,
        ..Default::default()
    })
}

/// PD's stream of queries.
struct Queries {
    requests: mpsc::Sender<Bytes>,
    responses: tonic::Streaming<Bytes>,
}

impl Queries {
    async fn open(cluster: &GrpcCluster) -> Self {
        let url = format!("http://{}", cluster.pd_address());
        let endpoint = tonic::transport::Endpoint::new(url).expect("a URL");
        let channel = endpoint.connect().await.expect("PD listens");
        let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.expect("a connection");
        let (requests, queue) = mpsc::channel(1);
        let next = async |mut queue: mpsc::Receiver<Bytes>| Some((queue.recv().await?, queue));
        let path = http::uri::PathAndQuery::from_static("/pdpb.PD/QueryRegion");
        // The headers of the answer come with the first response.
        let first = pdpb::QueryRegionRequest {
            header: header(),
            keys: vec![key(0)],
            ..Default::default()
        };
        let sent = requests.send(first.encode_to_vec().into()).await;
        sent.expect("there is room");
        let stream = tonic::Request::new(stream::unfold(queue, next));
        let opened = grpc.streaming(stream, path, raw_codec::Raw).await;
        let mut responses = opened.expect("PD answers").into_inner();
        responses.message().await.expect("a response");
        Queries {
            requests,
            responses,
        }
    }

    async fn regions(&mut self, keys: Vec<Bytes>) {
        let count = keys.len();
        let request = pdpb::QueryRegionRequest {
            header: header(),
            need_buckets: true,
            keys,
            ..Default::default()
        };
        let sent = self.requests.send(request.encode_to_vec().into()).await;
        sent.expect("the stream is open");
        let response = self.responses.message().await.expect("no error");
        let response = response.expect("a response");
        let response = pdpb::QueryRegionResponse::decode(response).expect("a message");
        assert_eq!(response.key_id_map.len(), count);
    }
}

/// Asks for all that wait with one request, one at a time.
#[derive(Default)]
struct Together {
    waiting: Mutex<Vec<(Bytes, oneshot::Sender<()>)>>,
    arrived: Notify,
}

impl Together {
    fn start(mut queries: Queries) -> Arc<Self> {
        let this = Arc::<Self>::default();
        let asked = this.clone();
        tokio::spawn(async move {
            loop {
                let waiting = std::mem::take(&mut *asked.waiting.lock().expect("no panic"));
                if waiting.is_empty() {
                    asked.arrived.notified().await;
                    continue;
                }
                let (keys, callers): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
                queries.regions(keys).await;
                for caller in callers {
                    let _ = caller.send(());
                }
            }
        });
        this
    }

    async fn region(self: Arc<Self>, key: Bytes) {
        let (caller, answered) = oneshot::channel();
        self.waiting.lock().expect("no panic").push((key, caller));
        self.arrived.notify_one();
        answered.await.expect("an answer");
    }
}
