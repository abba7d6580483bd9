//! One connection to a store and its BatchCommands stream, from connecting to the break.
//!
//! The task only moves bytes: frames are put together from parts and taken apart into slices, and
//! no message is encoded or decoded here.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

use futures_core::Stream;
use tikv_core::batch_commands::frame::{RequestFrame, SplitFrame};
use tikv_core::batch_commands::mux::Link;
use tikv_core::driver::TransportError;
use tonic::Request;
use tonic::codec::EncodeBuf;
use tonic::transport::Channel;

use super::Pool;
use super::messages::Messages;
use crate::raw_codec::RawMessage;
use crate::status;
use crate::unary::forwarded;
use crate::writer::{Outgoing, StreamGuard};

const PATH: &str = "/tikvpb.Tikv/BatchCommands";

/// Runs one connection until it breaks.
pub(crate) async fn run(pool: Arc<Pool>, link: Link) {
    match pool.connector().connect(pool.address()).await {
        Ok(channel) => {
            let life = StreamGuard::begin();
            if !pool.on_connected(link, life.writer()) {
                return;
            }
            let error = run_stream(&pool, link, channel, &life).await;
            drop(life);
            pool.on_broken(link, &error);
        }
        Err(error) => pool.on_connect_failed(link, &status::reason(&error)),
    }
}

/// Sends and receives until the stream ends, and says how it ended.
async fn run_stream(
    pool: &Arc<Pool>,
    link: Link,
    channel: Channel,
    life: &StreamGuard,
) -> TransportError {
    let frames = Frames {
        pool: pool.clone(),
        link,
        outgoing: life.outgoing(),
    };
    let request = match forwarded(frames, pool.forward_to()) {
        Ok(request) => request,
        Err(error) => return error,
    };
    let Err(message) = receive(pool, link, channel, request).await;
    TransportError::Broken {
        address: pool.address().clone(),
        message,
        sent: true,
    }
}

async fn receive(
    pool: &Arc<Pool>,
    link: Link,
    mut channel: Channel,
    request: Request<Frames>,
) -> Result<Infallible, Arc<str>> {
    let compression = pool.connector().config().compression;
    // The headers of a server's answer come with its first frame of answers. Requests do not wait
    // for them: the connection pulls them out of `request` meanwhile.
    let mut answers = Messages::open(&mut channel, PATH, request, compression).await?;
    let mut frame = SplitFrame::default();
    let mut ended = Vec::new();
    loop {
        let bytes = answers.next().await?;
        frame.read(bytes).map_err(|error| error.to_string())?;
        pool.receive(link, &mut frame, &mut ended);
    }
}

/// What a connection is to send.
struct Frames {
    pool: Arc<Pool>,
    link: Link,
    outgoing: Outgoing,
}

impl Stream for Frames {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        let this = self.get_mut();
        this.outgoing.poll_next(cx, || {
            let frame = this.pool.poll_frame(this.link)?;
            let sent_unix_ns = unix_ns();
            Some(Frame {
                frame,
                sent_unix_ns,
            })
        })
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

/// The wall clock, from which the server measures the way; 0 if it is of no use.
fn unix_ns() -> u64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_nanos()).unwrap_or(0)
}
