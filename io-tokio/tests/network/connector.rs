//! The application's streams, headers and address map.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use http::HeaderMap;
use tikv::{Connector, Error};
use tikv_mock::network::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::*;

#[tokio::test(start_paused = true)]
async fn an_unreachable_advertised_address_is_explained_and_can_be_mapped() {
    let setup = Setup::new().await;
    setup.cluster.advertise_pd_member(0, "pd0:2379");
    setup.cluster.advertise_store(1, "tikv0:20160");
    let mut config = setup.config();
    let get = async |config: &Config| {
        let client = config.clone().connect(&setup.pd).await?;
        client.snapshot().await?.get("k").await
    };
    for (option, from, to) in [
        ("--advertise-client-urls", "http://pd0:2379", &setup.pd),
        ("--advertise-addr", "tikv0", &setup.store),
    ] {
        let error = get(&config).await.unwrap_err().to_string();
        assert!(
            error.contains(option) && error.contains("address_map"),
            "{error}"
        );
        config.grpc.address_map.insert(from.into(), to.clone());
    }
    assert_eq!(get(&config).await, Ok(None));

    config
        .grpc
        .address_map
        .insert("tikv0".into(), "wrong:1".into());
    let error = get(&config).await.unwrap_err().to_string();
    assert!(error.contains("with wrong:1"), "{error}");
    config
        .grpc
        .address_map
        .insert("tikv0".into(), "no port:".into());
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains("grpc.address_map"), "{error}");
}

/// A server that records the headers of each call, and fails it.
fn record_headers(network: &Network) -> (String, Arc<Mutex<Vec<HeaderMap>>>) {
    use hyper_util::rt::{TokioExecutor, TokioIo};

    let mut listener = network.listen(([127, 0, 0, 1], 0).into()).unwrap();
    let (address, seen) = (
        listener.address().to_string(),
        Arc::<Mutex<Vec<_>>>::default(),
    );
    let calls = seen.clone();
    let service = hyper::service::service_fn(move |request: http::Request<_>| {
        calls.lock().unwrap().push(request.headers().clone());
        async { io::Result::Ok(tonic::Status::internal("no").into_http::<String>()) }
    });
    tokio::spawn(async move {
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        loop {
            let stream = TokioIo::new(listener.accept().await);
            tokio::spawn(server.serve_connection(stream, service.clone()));
        }
    });
    (address, seen)
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_call_has_the_headers() {
    use crate::common::*;
    use tikv::driver::TokioDriver;

    let network = Network::new();
    let (address, seen) = record_headers(&network);
    let mut config = config_on(&network);
    config.connector = config.connector.with_headers(|headers| {
        let value = format!("{}{}", headers.address(), headers.method());
        headers.insert("x-call", &value)
    });
    let driver = TokioDriver::new(&config).unwrap();
    let deadline = within(&driver, 10_000);
    for request in [
        to_pd(&address, get_members(), deadline),
        to_pd(&address, get_region("k"), deadline),
        to_address(&address, deadline),
    ] {
        send(&driver, request).await.unwrap_err();
    }
    timestamp(&driver, &address, deadline).await.unwrap_err();
    let seen = seen.lock().unwrap();
    let mut calls: Vec<_> = seen
        .iter()
        .map(|it| it["x-call"].to_str().unwrap())
        .collect();
    calls.sort();
    calls.dedup();
    let methods = [
        "pdpb.PD/GetMembers",
        "pdpb.PD/GetRegion",
        "pdpb.PD/Tso",
        "tikvpb.Tikv/BatchCommands",
    ];
    assert_eq!(calls, methods.map(|method| format!("{address}/{method}")));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_header_fails_calls_with_its_name() {
    for method in ["GetMembers", "Tso", "BatchCommands"] {
        let setup = Setup::new().await;
        let mut config = setup.config();
        config.connector = config.connector.with_headers(move |headers| {
            let is_meant = headers.method().ends_with(method);
            headers.insert(if is_meant { "x token" } else { "x-token" }, "1")
        });
        let get = async {
            config
                .connect(&setup.pd)
                .await?
                .snapshot()
                .await?
                .get("k")
                .await
        };
        let error = get.await.unwrap_err().to_string();
        assert!(error.contains("\"x token\""), "{method}: {error}");
    }
}

/// A stream whose next read panics once the flag is set.
struct Panicking(Stream, Arc<AtomicBool>);

impl AsyncRead for Panicking {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        assert!(!self.1.swap(false, Ordering::SeqCst), "in a stream");
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Panicking {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_hook_costs_one_connection() {
    let setup = Setup::new().await;
    let flags: [Arc<AtomicBool>; 3] = Default::default();
    let ([in_open, in_stream, in_headers], network) = (flags.clone(), setup.network.clone());
    let connector = Connector::new(move |to| {
        assert!(!in_open.swap(false, Ordering::SeqCst), "in open");
        let (opening, flag) = (network.connect(to.address(), None), in_stream.clone());
        async move { Ok(Panicking(opening.await?, flag)) }
    })
    .with_headers(move |_| {
        assert!(!in_headers.swap(false, Ordering::SeqCst), "in headers");
        Ok(())
    });
    let client = Config::default()
        .with_connector(connector)
        .connect(&setup.pd);
    let client = client.await.unwrap().with_timeout(secs(3));
    let get = async || Ok::<_, Error>(client.snapshot().await?.get("k").await?);
    get().await.unwrap();
    for server in [&setup.pd, &setup.store] {
        for flag in &flags {
            setup.network.reset(server);
            flag.store(true, Ordering::SeqCst);
            for _ in 0..16 {
                get().await.unwrap();
            }
            assert!(!flag.load(Ordering::SeqCst));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connector_that_hangs_has_few_attempts_at_a_time() {
    let attempts = Arc::new(());
    let counted = attempts.clone();
    let mut config = Config::default().with_connector(Connector::new(move |_| {
        let attempt = counted.clone();
        async move {
            let _attempt = attempt;
            std::future::pending::<io::Result<Stream>>().await
        }
    }));
    (config.connect_timeout, config.grpc.connect_timeout) = (secs(600), secs(600));
    tokio::select! {
        connected = config.connect("pd0:2379") => panic!("{connected:?}"),
        // The test itself holds two of the references.
        count = async { sleep(secs(300)).await; Arc::strong_count(&attempts) - 2 } => {
            assert!((2..=7).contains(&count), "{count}");
        }
    }
}

#[tokio::test]
async fn a_connector_can_use_the_sockets_of_the_client() {
    let cluster = crate::common::serve().await;
    let pd = cluster.pd_address().to_string();
    let connector = Connector::new(move |to| {
        let address = to.address().replace("pd.example:2379", &pd);
        async move { to.connect_tcp(&address).await }
    });
    let raw = Config::default()
        .with_connector(connector)
        .connect_raw("pd.example:2379");
    raw.await.unwrap().put("k", "v").await.unwrap();
}
