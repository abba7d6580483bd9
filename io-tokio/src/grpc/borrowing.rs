//! Finds an open connection that can stand in for one that can't be opened.
//!
//! A failure to connect says nothing about the open connections to the same server: DNS may be down,
//! or the process may have no file descriptor left. But they may also be dead, and a request on a
//! dead connection could not be withdrawn. So each has to respond to a health check first.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::uri::PathAndQuery;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::Code;

use super::connect::Dialer;
use super::connection::Connection;
use super::raw_codec::RawCodec;
use crate::runtime::tasks::catch_panic;

const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// A new connection is late after this time, plus twice the time that the open ones have needed.
const BORROW_DELAY: Duration = Duration::from_millis(100);
/// The longest such time, which leaves a health check half of its default timeout.
const BORROW_DELAY_MAX: Duration = Duration::from_millis(500);

/// Returns the first of the `open` connections on which the server responds within
/// `grpc.connect_timeout`. They are asked only once the new connection `has_failed` or is late: it
/// may replace one that leads to the wrong server.
pub(super) async fn first_to_respond(
    dialer: &Dialer,
    open: Vec<Connection>,
    has_failed: &Notify,
) -> Option<Connection> {
    let usual_time = open.iter().map(Connection::connect_time).min()?;
    let delay = (BORROW_DELAY + usual_time * 2).min(BORROW_DELAY_MAX);
    let _ = timeout(delay, has_failed.notified()).await;
    let checks = open.into_iter().map(|it| check(dialer, it));
    let mut checks = FuturesUnordered::from_iter(checks);
    let first = async {
        loop {
            if let Some(connection) = checks.next().await? {
                return Some(connection);
            }
        }
    };
    timeout(dialer.config().connect_timeout, first).await.ok()?
}

/// Returns the connection if a server responds on it, whatever the server's health.
async fn check(dialer: &Dialer, connection: Connection) -> Option<Connection> {
    let metadata = dialer.metadata(&connection, HEALTH_CHECK, None).ok()?;
    let request = tonic::Request::from_parts(metadata, Default::default(), Bytes::new());
    let path = PathAndQuery::from_static(HEALTH_CHECK);
    let mut client = connection.client();
    let call = client.unary(request, path, RawCodec::<Bytes>::new());
    match catch_panic(call).await.ok()? {
        Ok(_) => Some(connection),
        Err(status) => (status.code() == Code::Unimplemented).then_some(connection),
    }
}
