//! Compressed requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::*;
use tikv::Config;
use tikv::config::Compression;
use tikv::driver::TokioDriver;
use tikv_proto::kvrpcpb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Starts a proxy for a server. Returns its address, and a counter of the bytes sent to it.
async fn counting(server: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, sent) = (
        listener.local_addr().unwrap(),
        Arc::new(AtomicUsize::new(0)),
    );
    let counter = sent.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let server = TcpStream::connect(&server).await.unwrap();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(len @ 1..) = from_client.read(&mut buffer).await {
                    counter.fetch_add(len, Ordering::Relaxed);
                    to_server.write_all(&buffer[..len]).await.unwrap();
                }
            });
        }
    });
    (address.to_string(), sent)
}

#[tokio::test]
async fn requests_are_compressed_only_if_gzip_is_configured() {
    let cluster = serve().await;
    let value_put = "v".repeat(1 << 20);
    for (compression, expected) in [
        (Compression::None, 2 << 20..3 << 20),
        (Compression::Gzip, 0..1 << 17),
    ] {
        let mut config = Config::default();
        config.grpc.compression = compression;
        let driver = TokioDriver::new(&config).unwrap();
        let (near, sent) = counting(address(&cluster, 1).to_string()).await;
        let deadline = within(&driver, 10_000);
        let swap = kvrpcpb::RawCasRequest {
            key: "k".into(),
            value: value_put.clone().into(),
            previous_not_exist: true,
            ..Default::default()
        };
        // One batched request and one unary request.
        for command in [raw_put("k", &value_put), swap.into()] {
            let request = through(&near, to_leader(&cluster, command, deadline));
            send(&driver, request).await.unwrap();
        }
        let get = through(&near, to_leader(&cluster, raw_get("k"), deadline));
        assert_eq!(value(send(&driver, get).await), Some(value_put.clone()));
        let sent = sent.load(Ordering::Relaxed);
        assert!(expected.contains(&sent), "{compression:?}: {sent} bytes");
    }
}
