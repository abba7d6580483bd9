//! One connection to a store and its BatchCommands stream, from connecting to the break.
//!
//! The task only moves bytes: frames are put together from parts and taken apart into slices, and
//! no message is encoded or decoded here.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

use futures_core::Stream;
use http::uri::PathAndQuery;
use tikv_core::batch_commands::frame::{RequestFrame, SplitFrame};
use tikv_core::batch_commands::mux::Link;
use tikv_core::driver::TransportError;
use tonic::codec::EncodeBuf;
use tonic::transport::Channel;

use super::Pool;
use crate::raw_codec::{RawCodec, RawMessage};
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
    let broken = |message| TransportError::Broken {
        address: pool.address().clone(),
        message,
        sent: true,
    };
    let mut grpc = pool.connector().store_client(channel);
    if let Err(error) = grpc.ready().await {
        return broken(status::chain(&error));
    }
    let frames = Frames {
        pool: pool.clone(),
        link,
        outgoing: life.outgoing(),
    };
    let request = match forwarded(frames, pool.forward_to()) {
        Ok(request) => request,
        Err(error) => return error,
    };
    let path = PathAndQuery::from_static(PATH);
    // The headers of a server's answer come with its first frame of answers. Requests do not wait
    // for them: the connection pulls them out of `frames` meanwhile.
    let mut answers = match grpc
        .streaming(request, path, RawCodec::<Frame>::new())
        .await
    {
        Ok(response) => response.into_inner(),
        Err(status) => return status::stream_failed(pool.address(), &status),
    };
    let mut frame = SplitFrame::default();
    let mut ended = Vec::new();
    loop {
        match answers.message().await {
            Ok(Some(bytes)) => {
                if let Err(error) = frame.read(bytes) {
                    return broken(error.to_string().into());
                }
                pool.receive(link, &mut frame, &mut ended);
            }
            Ok(None) => return broken("the server ended the stream".into()),
            Err(status) => return status::stream_failed(pool.address(), &status),
        }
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
