//! Treats the first response of a stream as the response to its request. So a request for a stream
//! gets the retries and the choice of replicas of any other request to a region.

use std::fmt;

use futures_util::StreamExt;

use super::Call;
use crate::base::{Counted, Error, Instant, Mutex, TransportError, Why, boxed};
use crate::driver::{ResponseStream, Rpc};
use crate::task::{counted_until_woken, until};
use crate::wire::Response;

/// The responses that follow the first one of the last attempt. It is in the options of the call,
/// since any other place would enlarge the future of each request.
#[derive(Default)]
pub(crate) struct StreamRest(Mutex<Option<ResponseStream>>);

impl StreamRest {
    fn set(&self, responses: ResponseStream) {
        *self.0.lock() = Some(responses);
    }

    /// Takes the remaining responses. `None` if the stream has ended without any response.
    pub(crate) fn take(&self) -> Option<ResponseStream> {
        self.0.lock().take()
    }
}

impl fmt::Debug for StreamRest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamRest")
    }
}

/// A stream whose first response has arrived.
struct StartedStream {
    first: Response,
    rest: ResponseStream,
}

impl Call<'_> {
    /// Opens the stream of a coprocessor request, and waits for its first response until the
    /// request's deadline. A stream without responses gives an empty one.
    pub(super) async fn first_response(
        &mut self,
        rpc: Rpc<'_>,
        in_flight: Option<Counted>,
    ) -> Result<Response, TransportError> {
        let stream_rest = self.call_options.stream_rest.as_deref();
        // Closes the stream of the previous attempt.
        drop(stream_rest.and_then(StreamRest::take));
        let receiving = boxed(self.open_and_receive(rpc));
        let received = match in_flight {
            Some(in_flight) => counted_until_woken(in_flight, receiving).await,
            None => receiving.await,
        };
        self.ended_at = self.now();
        self.arrived_at = Instant::FAR_FUTURE;
        let Some(StartedStream { first, rest }) = received? else {
            return Ok(Response::CoprocessorStream(Default::default()));
        };
        if let Some(stream_rest) = stream_rest {
            stream_rest.set(rest);
        }
        Ok(first)
    }

    /// Opens the stream, and receives its first response. `None` if it ends without any.
    async fn open_and_receive(
        &mut self,
        rpc: Rpc<'_>,
    ) -> Result<Option<StartedStream>, TransportError> {
        let mut responses = self.open(rpc).await?;
        match until(self.io, Some(rpc.deadline), Why::Response, responses.next()).await {
            Ok(None) => Ok(None),
            Ok(Some(first)) => Ok(Some(StartedStream {
                first: first?,
                rest: responses,
            })),
            Err(Error::Closed) => Err(TransportError::Closed { sent: true }),
            Err(_) => Err(TransportError::Deadline {
                address: rpc.via.unwrap_or(rpc.to).address().clone(),
                sent: true,
            }),
        }
    }
}
