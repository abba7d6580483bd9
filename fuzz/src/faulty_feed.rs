//! A call of the change data service, whose messages the script changes.
//!
//! Each message takes a byte of the script. It is then delivered, lost, repeated, damaged, or
//! replaced by bytes of the script; or the call breaks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use prost::Message;
use tikv_core::Runtime;
use tikv_core::driver::{RequestStream, ResponseStream, Rpc, TransportError};
use tikv_core::wire::{Command, Response};
use tikv_mock::cluster::change_data::{FeedCallId, ScanPace};
use tikv_proto::cdcpb::ChangeDataEvent;

use crate::faulty_server::{SharedServer, millis, refused};

/// The interval at which a call looks for requests and messages.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct FeedCall {
    server: SharedServer,
    runtime: Runtime,
    id: FeedCallId,
    address: Arc<str>,
    more: RequestStream,
    /// A message to deliver a second time.
    repeated: Option<ChangeDataEvent>,
}

/// Opens a call, and executes its first request.
///
/// # Errors
///
/// No store has that address.
pub fn open(
    server: &SharedServer,
    runtime: Runtime,
    rpc: Rpc<'_>,
    more: &RequestStream,
) -> Result<ResponseStream, TransportError> {
    let (address, mut locked) = (rpc.to.address(), server.lock());
    let (Some(store), Command::ChangeData(first)) = (locked.store_at(address), rpc.command) else {
        return Err(refused(address));
    };
    let mut metadata = rpc.command.metadata().iter();
    let features = metadata.find_map(|(name, value)| (*name == "features").then_some(*value));
    let cluster = &mut locked.cluster;
    let id = cluster.open_feed_call(store, features, ScanPace::default());
    cluster.feed_request(millis(runtime.now()), id, first.clone());
    let call = FeedCall {
        server: server.clone(),
        runtime,
        id,
        address: address.clone(),
        more: more.clone(),
        repeated: None,
    };
    let messages = stream::try_unfold(call, async |mut call| {
        loop {
            match call.next_message()? {
                Some(message) => return Ok(Some((Response::ChangeData(message), call))),
                None => call.runtime.sleep(POLL_INTERVAL).await,
            }
        }
    });
    Ok(ResponseStream::new(messages))
}

impl FeedCall {
    /// The next message; `None` if there is none yet, or it is lost.
    fn next_message(&mut self) -> Result<Option<ChangeDataEvent>, TransportError> {
        if self.repeated.is_some() {
            return Ok(self.repeated.take());
        }
        let (now_ms, mut server) = (millis(self.runtime.now()), self.server.lock());
        while let Some(Some(Command::ChangeData(request))) = self.more.next().now_or_never() {
            server.cluster.feed_request(now_ms, self.id, request);
        }
        server.cluster.fire_timers(now_ms);
        let broken = |message: &str| TransportError::Broken {
            address: self.address.clone(),
            message: message.into(),
            sent: true,
        };
        let Some(next) = server.cluster.next_feed_message(now_ms, self.id) else {
            return Ok(None);
        };
        let honest = next.map_err(|_| broken("the store has ended the call"))?;
        let bytes = match server.fate().unwrap_or(0) % 12 {
            0..=5 => return Ok(Some(honest)),
            6 => return Ok(None),
            7 => return Ok(Some(self.repeated.insert(honest).clone())),
            8 => return Err(broken("the connection is reset")),
            9 => server.arbitrary_bytes(),
            _ => server.damaged(Bytes::from(honest.encode_to_vec())),
        };
        let message = ChangeDataEvent::decode(bytes).map_err(|error| TransportError::Decode {
            address: self.address.clone(),
            message: error.to_string().into(),
        });
        message.map(Some)
    }
}

impl Drop for FeedCall {
    fn drop(&mut self) {
        self.server.lock().cluster.close_feed_call(self.id);
    }
}
