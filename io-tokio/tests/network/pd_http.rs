//! Requests to PD's HTTP API, as they are written to a connection.

use tikv::{Error, ErrorKind, HttpRequest, Pd};
use tikv_mock::network::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// A client whose next connections to PD go to a listener of the test.
async fn intercepted(setup: &Setup) -> (Pd, tikv_mock::network::Listener) {
    setup.network.alias("pd0:2379", &setup.pd);
    setup.cluster.advertise_pd_member(0, "pd0:2379");
    let mut config = setup.config();
    config.connector = config.connector.with_headers(|headers| {
        let method = headers.method().to_owned();
        headers.insert("x-method", &method)?;
        headers.insert("x-tenant", "of the hook")
    });
    let client = config.connect("pd0:2379").await.unwrap();
    let listener = crate::common::simulated::listen_on(&setup.network);
    setup.network.alias("pd0:2379", listener.address());
    (client.with_timeout(secs(5)).pd(), listener)
}

/// Reads a request whose last bytes are `end`.
async fn read_until(stream: &mut Stream, end: &str) -> String {
    let mut request = String::new();
    while !request.ends_with(end) {
        request.push(stream.read_u8().await.unwrap().into());
    }
    request
}

/// Gives these responses to the next requests, each with status and body.
fn respond(mut listener: tikv_mock::network::Listener, responses: &[(u16, &str)]) {
    let text = |(status, body): &(u16, &str)| {
        format!(
            "HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let responses: Vec<String> = responses.iter().map(text).collect();
    tokio::spawn(async move {
        for response in responses {
            let mut stream = listener.accept().await;
            read_until(&mut stream, "\r\n\r\n").await;
            stream.write_all(response.as_bytes()).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });
}

fn post() -> HttpRequest {
    HttpRequest::new("POST", "/pd/api/v1/config?ttl=5").with_body("{}")
}

#[tokio::test(start_paused = true)]
async fn an_http_request_reaches_pd_and_leaves_no_connection() {
    let setup = Setup::new().await;
    let pd = setup.config().connect(&setup.pd).await.unwrap().pd();
    let open = setup.network.connections_open();
    let create = HttpRequest::new("POST", "/pd/api/v2/keyspaces").with_body(r#"{"name": "a"}"#);
    assert_eq!(pd.http(create).await.unwrap().status, 200);
    let gets = (0..40).map(|_| pd.http(HttpRequest::get("/pd/api/v2/keyspaces/a")));
    for response in futures_util::future::join_all(gets).await {
        assert!(String::from_utf8_lossy(&response.unwrap().body).contains("ENABLED"));
    }
    sleep(secs(1)).await;
    assert_eq!(setup.network.connections_open(), open);
}

#[tokio::test(start_paused = true)]
async fn an_http_request_has_the_headers_of_the_hook_and_follows_no_redirect() {
    let setup = Setup::new().await;
    let (pd, mut listener) = intercepted(&setup).await;
    let serve = async {
        let mut stream = listener.accept().await;
        let request = read_until(&mut stream, "\r\n\r\n{}").await;
        let response = "HTTP/1.1 307 Moved\r\nLocation: /other\r\nTransfer-Encoding: chunked\r\n\r\n\
                        1\r\na\r\n2\r\nbc\r\n0\r\n\r\n";
        stream.write_all(response.as_bytes()).await.unwrap();
        (request, stream)
    };
    let request = post().with_header("X-Tenant", "own");
    let (response, (request, _stream)) = tokio::join!(pd.http(request), serve);
    let response = response.unwrap();
    assert_eq!((response.status, &*response.body), (307, &b"abc"[..]));
    assert_eq!(response.header("location"), Some("/other"));
    for line in [
        "POST /pd/api/v1/config?ttl=5 HTTP/1.1",
        "host: pd0:2379",
        "content-length: 2",
        "content-type: application/json",
        "x-method: /pd/api/v1/config",
        "x-tenant: own",
    ] {
        assert!(request.lines().any(|it| it == line), "{line}: {request}");
    }
    assert!(!request.contains("of the hook"), "{request}");
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_http_response_leaves_a_post_undetermined() {
    let cut_off = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc";
    for (response, closes) in [
        ("", true),
        ("", false),
        (cut_off, true),
        (cut_off, false),
        ("no HTTP\n", false),
    ] {
        let setup = Setup::new().await;
        let (pd, mut listener) = intercepted(&setup).await;
        let serve = async {
            let mut stream = listener.accept().await;
            read_until(&mut stream, "{}").await;
            stream.write_all(response.as_bytes()).await.unwrap();
            if closes {
                stream.shutdown().await.unwrap();
            }
            stream
        };
        let (ended, _stream) = tokio::join!(pd.http(post()), serve);
        assert!(matches!(ended, Err(Error::Undetermined(_))), "{ended:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_post_without_a_connection_is_not_undetermined() {
    for fault in [
        Network::refuse_connects as fn(&Network, String),
        Network::black_hole_connects,
    ] {
        let setup = Setup::new().await;
        let client = setup.config().connect(&setup.pd).await.unwrap();
        fault(&setup.network, setup.pd.clone());
        let error = client
            .with_timeout(secs(2))
            .pd()
            .http(post())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_http_response_is_not_read_beyond_its_limit() {
    let setup = Setup::new().await;
    let (pd, mut listener) = intercepted(&setup).await;
    let serve = async {
        let mut stream = listener.accept().await;
        read_until(&mut stream, "{}").await;
        // The response has no `Content-Length`, and its body never ends.
        let response = format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(101));
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    };
    let mut request = post();
    request.max_response_bytes = 100;
    let error = tokio::join!(pd.http(request), serve).0.unwrap_err();
    assert!(
        error.to_string().contains("larger than 100 bytes"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_body_that_a_follower_has_cut_short_is_a_lost_response() {
    let cut_short = "{\"count\": [PD:apiutil:ErrRedirect]redirect failed\n";
    let setup = Setup::new().await;
    let (pd, listener) = intercepted(&setup).await;
    respond(listener, &[(200, cut_short), (200, "{}"), (200, cut_short)]);
    let response = pd.http(HttpRequest::get("/pd/api/v1/regions")).await;
    assert_eq!(response.unwrap().body, "{}");
    let error = pd.http(post()).await.unwrap_err();
    assert!(error.is_undetermined(), "{error}");
    assert!(error.to_string().contains("in the middle"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_transient_http_error_is_reported_as_temporary_or_retried() {
    let resolved = r#"{"is_real_time": true, "min_resolved_ts": 7}"#;
    for refusal in [
        (429, "Too Many Requests\n"),
        (503, "no service\n"),
        (500, "\"etcdserver: request timed out\"\n"),
    ] {
        let setup = Setup::new().await;
        let (pd, listener) = intercepted(&setup).await;
        respond(listener, &[refusal, refusal, (200, resolved)]);
        let response = pd.http(HttpRequest::get("/pd/api/v1/config")).await;
        let error = response.unwrap().error_for_status().unwrap_err();
        assert!(error.is_temporary(), "{error}");
        let found = pd.min_resolved_timestamp(&[]).await.unwrap();
        assert_eq!(found.timestamp, Some(7.into()));
    }
}
