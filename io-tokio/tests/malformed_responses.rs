//! Responses that are valid HTTP/2 but not valid gRPC, as from a proxy, and servers that close connections.

use crate::common::simulated::*;
use crate::common::*;
use tikv_core::driver::TransportError;
use tikv_core::wire::Command;
use tikv_mock::network::Network;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The type of an HTTP/2 frame, its flags and its payload.
type Frame = (u8, u8, &'static [u8]);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

// The payloads are indexes into the static table of HPACK.
const HTTP_200: Frame = (HEADERS, END_HEADERS, &[0x88]);
const HTTP_404: Frame = (HEADERS, END_HEADERS, &[0x8d]);
const HTTP_500: Frame = (HEADERS, END_HEADERS, &[0x8e]);
const END: Frame = (DATA, END_STREAM, b"");
const GRPC_OK: Frame = (HEADERS, END_HEADERS | END_STREAM, b"\0\x0bgrpc-status\x010");

async fn write(stream: &mut TcpStream, id: u8, (kind, flags, payload): Frame) {
    let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, id];
    stream.write_all(&[&head, payload].concat()).await.unwrap();
}

/// The error of a request to a server that responds with these frames.
async fn error_after(command: Command, frames: &'static [Frame]) -> TransportError {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut preface = [0; 24];
        stream.read_exact(&mut preface).await.unwrap();
        write(&mut stream, 0, (SETTINGS, 0, b"")).await;
        let mut head = [0; 9];
        while stream.read_exact(&mut head).await.is_ok() {
            let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
            stream.read_exact(&mut payload).await.unwrap();
            for frame in frames.iter().filter(|_| head[3] == HEADERS) {
                write(&mut stream, head[8], *frame).await;
            }
        }
    });
    let driver = driver();
    let request = to_pd(&address, command, within(&driver, 10_000));
    send(&driver, request).await.unwrap_err()
}

/// A status would count as PD's refusal of the request, which may have been executed.
#[tokio::test]
async fn a_response_without_a_grpc_status_is_a_broken_connection() {
    const CUT: Frame = (DATA, END_STREAM, b"\0\0\0\0\x09\x01");
    let cases: [(_, &[Frame], _); 3] = [
        (get_members(), &[HTTP_200, END], "missing grpc-status"),
        (get_members(), &[HTTP_500, END], "HTTP status code 500"),
        (get_members(), &[HTTP_200, CUT], "Unexpected EOF"),
    ];
    for (command, frames, cause) in cases {
        let error = error_after(command, frames).await;
        let is_broken = matches!(error, TransportError::Broken { sent: true, .. });
        assert!(is_broken, "{error:?}");
        let text = error.to_string();
        assert!(text.starts_with("the connection to 127.0.0.1:"), "{text}");
        assert!(text.contains(" broke: ") && text.contains(cause), "{text}");
    }
}

/// hyper reports this reset as the end of the body, so only tonic can notice the missing status.
#[tokio::test]
async fn a_response_that_is_reset_after_a_whole_message_is_not_complete() {
    const MESSAGE: Frame = (DATA, 0, &[0; 5]);
    const NO_ERROR: Frame = (RST_STREAM, 0, &[0; 4]);
    let error = error_after(get_members(), &[HTTP_200, MESSAGE, NO_ERROR]).await;
    let is_broken = matches!(error, TransportError::Broken { sent: true, .. });
    assert!(is_broken, "{error:?}");
}

#[tokio::test]
async fn http_status_404_means_that_the_server_has_no_such_method() {
    let error = error_after(get_members(), &[HTTP_404, END]).await;
    let is_unimplemented = matches!(error, TransportError::Status { code: 12, .. });
    assert!(is_unimplemented, "{error:?}");
}

#[tokio::test]
async fn a_message_that_is_no_protobuf_can_not_be_decoded() {
    const GARBAGE: Frame = (DATA, 0, b"\0\0\0\0\x01\xff");
    let error = error_after(get_members(), &[HTTP_200, GARBAGE, GRPC_OK]).await;
    assert!(matches!(error, TransportError::Decode { .. }), "{error:?}");
    assert!(error.may_have_been_sent());
    let text = error.to_string();
    let start = "cannot decode the response from 127.0.0.1:";
    assert!(text.starts_with(start), "{text}");
}

/// Returns the error of connecting to a server that closes each connection after it has read at
/// most `reads` bytes. PD does that if only one side uses TLS, or if it requires a certificate.
async fn error_of_connect(tls: Option<tikv::Tls>, reads: usize) -> String {
    let network = Network::new();
    let mut listener = listen_on(&network);
    let address = listener.address().to_string();
    tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await;
            let _ = stream.read(&mut vec![0; reads]).await;
        }
    });
    remove_latency(&network, &address);
    let mut config = config_on(&network);
    config.tls = tls;
    config.connect(address).await.unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn a_closed_connection_without_tls_suggests_that_pd_requires_tls() {
    for reads in [5, 65_536] {
        let error = error_of_connect(None, reads).await;
        assert!(error.contains("PD may require TLS"), "{error}");
    }
}

#[cfg(feature = "tls")]
#[tokio::test(start_paused = true)]
async fn a_closed_connection_with_tls_suggests_that_pd_lacks_tls() {
    let made = rcgen::generate_simple_self_signed(["pd".to_owned()]).unwrap();
    let tls = tikv::Tls::ca_pem(made.cert.pem());
    for reads in [5, 65_536] {
        let error = error_of_connect(Some(tls.clone()), reads).await;
        assert!(error.contains("check that TLS is enabled"), "{error}");
    }
}
