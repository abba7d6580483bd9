//! One connection to a store and its BatchCommands stream, from connecting to the break.
//!
//! The task only moves bytes: frames are put together from parts and taken apart into slices, and
//! no message is encoded or decoded here.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_core::Stream;
use tikv_core::batch_commands::frame::{RequestFrame, SplitFrame};
use tikv_core::batch_commands::mux::Link;
use tikv_core::driver::TransportError;
use tonic::Request;
use tonic::codec::EncodeBuf;

use super::Pool;
use super::probe::StreamProbe;
use crate::batch::messages::Messages;
use crate::grpc::connection::Connection;
use crate::grpc::raw_codec::RawMessage;
use crate::net::status::{self, StreamEnd};
use crate::runtime::tasks::catch_panic;
use crate::runtime::writer::StreamGuard;
use crate::telemetry::pool_event::PoolEvent;

const PATH: &str = "/tikvpb.Tikv/BatchCommands";

/// Runs one connection until it breaks.
pub(crate) async fn run(pool: Arc<Pool>, link: Link) {
    let error = match catch_panic(run_stream(&pool, link)).await {
        Ok(Ok(reason)) => reason.into_error(&pool.address),
        Ok(Err(error)) => return pool.on_connect_failed(link, &status::reason(&error)),
        Err(panic) => {
            pool.note(pool.metrics_now(), PoolEvent::Panicked);
            status::broken(&pool.address, panic)
        }
    };
    let conn = link.connection();
    pool.note(pool.metrics_now(), PoolEvent::Broken { conn });
    pool.on_broken(link, &error);
}

/// Sends and receives until the stream ends, and returns why it ended. Fails if it can't be opened.
async fn run_stream(pool: &Arc<Pool>, link: Link) -> Result<StreamEnd, TransportError> {
    let conn = link.connection();
    let began = pool.metrics_now();
    // The connection ends with its last handle, and not with this task: a unary call may borrow it.
    let connection = pool.dialer.connect(&pool.address, &pool.tasks).await;
    let is_ok = connection.is_ok();
    pool.note(
        pool.metrics_now(),
        PoolEvent::Connected { conn, began, is_ok },
    );
    let connection = connection?;

    let metadata = pool
        .dialer
        .metadata(&connection, PATH, pool.forward_to.as_deref())?;
    let guard = StreamGuard::begin();
    let probe = Arc::<StreamProbe>::default();
    let writer = guard.writer();
    if !pool.on_connected(link, writer.clone()) {
        return Ok("the connection is not needed".into());
    }
    let frames = guard.outgoing({
        let pool = pool.clone();
        let probe = probe.clone();
        move || {
            let frame = match probe.take() {
                Some(probe_frame) => probe_frame,
                None => pool.poll_frame(link)?,
            };
            Some(Frame {
                frame,
                sent_unix_ns: unix_ns(),
            })
        }
    });
    let request = Request::from_parts(metadata, Default::default(), frames);

    Ok(tokio::select! {
        biased;
        Err(reason) = receive(pool, link, &connection, request) => reason,
        () = lost_while_idle(pool, link, &connection) => {
            "closed, because another connection to the store has timed out".into()
        }
        () = probe.watch(pool, link, &writer) => {
            "no response on the stream, even to an empty request".into()
        }
    })
}

/// Returns once the connection may be lost, so that no retry is sent on it. A connection with a
/// request in flight is kept: it may only be slow, and otherwise it times out by itself.
async fn lost_while_idle(pool: &Pool, link: Link, connection: &Connection) {
    loop {
        connection.path().next_timeout().await;
        if connection.may_be_lost() && pool.silence(link).is_none() {
            return;
        }
    }
}

/// Opens the stream, and delivers its responses until it ends. If the stream can't be opened, the
/// next connection begins at another IP address of the host.
async fn receive(
    pool: &Arc<Pool>,
    link: Link,
    connection: &Connection,
    request: Request<impl Stream<Item = Frame> + Send + 'static>,
) -> Result<Infallible, StreamEnd> {
    let compression = pool.dialer.config().compression;
    // The response headers arrive with the server's first frame. Requests do not wait
    // for them: the connection pulls them out of `request` meanwhile.
    let opened = Messages::open(connection.clone(), PATH, request, compression).await;
    let mut responses = match opened {
        Ok(responses) => responses,
        Err(reason) => {
            connection.path().skip_address();
            return Err(reason);
        }
    };

    let mut frame = SplitFrame::default();
    let mut ended = Vec::new();
    loop {
        let bytes = responses.next().await?;
        frame.read(bytes).map_err(|error| error.to_string())?;
        pool.receive(link, &mut frame, &mut ended);
    }
}

/// A frame with the time at which it is sent.
struct Frame {
    frame: RequestFrame,
    sent_unix_ns: u64,
}

impl RawMessage for Frame {
    fn len(&self) -> usize {
        self.frame.encoded_len(self.sent_unix_ns)
    }

    fn put(self, buf: &mut EncodeBuf<'_>) {
        self.frame.encode(self.sent_unix_ns, buf);
    }
}

/// The wall clock, from which the server measures the network latency; 0 if it is out of range.
fn unix_ns() -> u64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_nanos()).unwrap_or(0)
}
