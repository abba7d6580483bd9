//! The BatchCommands stream of a store: batches of requests. Responses are sent when they are
//! ready, in any order and grouping.
//!
//! Without faults, the requests of a batch are executed under one lock and get their responses in
//! one batch. As in TiKV, a request with a gRPC error gets no response, and a request for another
//! cluster ends the stream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use prost::Message;
use tikv_core::batch_commands::frame::{self, HealthFeedback, Item, SplitFrame};
use tikv_core::wire::{Command, Response};
use tikv_proto::kvrpcpb;
use tikv_proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsEmptyResponse};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::StoreServer;
use super::exec_details;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::server::grpc;
use crate::server::grpc::ResponseStream;
use crate::server::state::PendingReply;

/// Maximum number of responses in a batch.
const ANSWERS_MAX: usize = 128;
/// The interval of a stream's health feedback.
const FEEDBACK_EVERY_MS: u64 = 1_000;
/// The field number of an empty request.
const EMPTY: u32 = 255;
/// The field number of GetHealthFeedback.
const HEALTH: u32 = 39;
/// An empty request with a shorter delay gets its response at once.
const EMPTY_DELAY_MIN: Duration = Duration::from_millis(10);

type Answer = (u64, u32, Bytes);
/// The response to a request, or none.
type Waiting = BoxFuture<'static, Result<Option<Answer>, Status>>;

/// Handles the batches of a stream.
pub(in crate::server) fn answer(
    server: Arc<StoreServer>,
    requests: Streaming<Bytes>,
) -> ResponseStream {
    let stream = Frames {
        server,
        requests,
        open: true,
        ready: Vec::new(),
        waiting: FuturesUnordered::new(),
        feedback: Feedback::default(),
    };
    grpc::unfold(stream, |mut stream| async move {
        let frame = stream.next().await?;
        Ok(frame.map(|frame| (frame, stream)))
    })
}

/// The schedule of a stream's health feedback.
#[derive(Debug, Default)]
struct Feedback {
    next_ms: u64,
}

impl Feedback {
    /// Whether health feedback is due. Restarts the interval if so.
    fn falls_due(&mut self, now_ms: u64) -> bool {
        let due = now_ms >= self.next_ms;
        if due {
            self.told(now_ms);
        }
        due
    }

    /// Restarts the interval.
    fn told(&mut self, now_ms: u64) {
        self.next_ms = now_ms + FEEDBACK_EVERY_MS;
    }
}

struct Frames {
    server: Arc<StoreServer>,
    requests: Streaming<Bytes>,
    /// The client has not closed its side of the stream.
    open: bool,
    ready: Vec<Answer>,
    waiting: FuturesUnordered<Waiting>,
    feedback: Feedback,
}

impl Frames {
    /// The next batch of responses. `None` when the client has closed its side and all responses
    /// have been sent.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if !self.ready.is_empty() {
                return Ok(Some(self.frame()));
            }
            if !self.open && self.waiting.is_empty() {
                return Ok(None);
            }
            tokio::select! {
                biased;
                Some(done) = self.waiting.next() => {
                    self.ready.extend(done?);
                    while let Some(Some(done)) = self.waiting.next().now_or_never() {
                        self.ready.extend(done?);
                    }
                }
                frame = self.requests.message(), if self.open => match frame? {
                    Some(frame) => self.take(frame)?,
                    None => self.open = false,
                },
            }
        }
    }

    /// Executes a batch of requests.
    fn take(&mut self, frame: Bytes) -> Result<(), Status> {
        let items = frame::split_request(frame).map_err(grpc::unreadable)?.items;
        if !self.server.faults.is_idle() {
            for item in items {
                let server = self.server.clone();
                self.waiting.push(hindered(server, item).boxed());
            }
            return Ok(());
        }
        let begun = Instant::now();
        let mut commands = Vec::with_capacity(items.len());
        for item in items {
            match item.arm {
                0 => self.ready.push((item.id, 0, Bytes::new())),
                EMPTY => self.waiting.push(empty(item).boxed()),
                _ => commands.extend(command(&item)?.map(|command| (item.id, item.arm, command))),
            }
        }
        let (server, ready, waiting) = (&self.server, &mut self.ready, &mut self.waiting);
        server.state.serve(|counter| {
            for (id, arm, command) in commands {
                match replied(counter.ask(server.id, command))? {
                    Some(PendingReply::Answered(answer)) => {
                        ready.push((id, arm, told(answer, begun)))
                    }
                    Some(waits) => {
                        waiting.push(late(id, arm, waits, begun).boxed());
                    }
                    None => {}
                }
            }
            Ok(())
        })
    }

    /// Creates a batch from the responses that are ready.
    fn frame(&mut self) -> Bytes {
        let rest = self.ready.split_off(self.ready.len().min(ANSWERS_MAX));
        let mut answers = std::mem::replace(&mut self.ready, rest);
        let state = &self.server.state;
        let asked = health_told(&mut answers);
        if asked.is_some() {
            self.feedback.told(state.now_ms());
        }
        let feedback = asked.or_else(|| {
            let is_due = self.feedback.falls_due(state.now_ms());
            is_due
                .then(|| state.with(|cluster, _| cluster.next_health_feedback(self.server.id)))
                .flatten()
        });
        let sent_ns = self.server.faults.send_time_ns();
        if feedback.is_none() && sent_ns == 0 {
            return frame::build_response(&answers);
        }
        let answers = answers.into_iter();
        let mut frame = SplitFrame::default();
        frame.items = answers
            .map(|(id, arm, body)| Item { id, arm, body })
            .collect();
        frame.tikv_send_time_ns = sent_ns;
        frame.health_feedback = feedback.map(|feedback| HealthFeedback {
            store_id: feedback.store_id,
            seq: feedback.feedback_seq_no,
            slow_score: feedback.slow_score,
        });
        frame.encode()
    }
}

/// The health feedback that requests of this batch have asked for. All of them get the same one.
fn health_told(answers: &mut [Answer]) -> Option<kvrpcpb::HealthFeedback> {
    let mut asked = answers.iter_mut().filter(|(_, arm, _)| *arm == HEALTH);
    let (_, _, first) = asked.next()?;
    let told = kvrpcpb::GetHealthFeedbackResponse::decode(first.clone()).ok()?;
    asked.for_each(|(_, _, other)| *other = first.clone());
    told.health_feedback
}

/// Sends the response of a request that waits for a lock, in a batch of its own.
async fn late(
    id: u64,
    arm: u32,
    waits: PendingReply,
    begun: Instant,
) -> Result<Option<Answer>, Status> {
    let answer = replied(waits.answer().await)?;
    Ok(answer.map(|answer| (id, arm, told(answer, begun))))
}

/// Encodes a response with its execution details.
fn told(mut answer: Response, begun: Instant) -> Bytes {
    exec_details::fill_batched_time_detail(&mut answer, begun);
    answer.encode()
}

/// Executes a request on a store with faults.
async fn hindered(server: Arc<StoreServer>, item: Item) -> Result<Option<Answer>, Status> {
    let begun = Instant::now();
    server.faults.wait_until_allowed().await;
    let answer = match item.arm {
        0 => Some((item.id, 0, Bytes::new())),
        EMPTY => empty(item).await?,
        // A request that hangs is dropped, so that it holds no memory for the life of the stream.
        _ => match command(&item)?.filter(|command| !server.faults.hangs(command)) {
            Some(command) => replied(server.dispatch(command).await)?
                .map(|answer| (item.id, item.arm, told(answer, begun))),
            None => None,
        },
    };
    Ok(answer.filter(|_| !server.faults.should_drop_reply()))
}

async fn empty(item: Item) -> Result<Option<Answer>, Status> {
    let request = BatchCommandsEmptyRequest::decode(item.body).map_err(grpc::unreadable)?;
    let delay = Duration::from_millis(request.delay_time);
    if delay >= EMPTY_DELAY_MIN {
        tokio::time::sleep(delay).await;
    }
    let answer = BatchCommandsEmptyResponse {
        test_id: request.test_id,
    };
    Ok(Some((item.id, EMPTY, answer.encode_to_vec().into())))
}

/// Decodes a request. `None` if the store does not know its kind.
fn command(item: &Item) -> Result<Option<Command>, Status> {
    Command::decode_batched(item.arm, item.body.clone())
        .transpose()
        .map_err(grpc::unreadable)
}

/// Converts a result. A request that the store does not know gets no response.
fn replied<T>(answer: Result<T, GrpcError>) -> Result<Option<T>, Status> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(error) if error.code == GrpcCode::Unimplemented => Ok(None),
        Err(error) => Err(grpc::status(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{ClusterState, Config};

    #[test]
    fn test_health_feedback() {
        let now_ms = 1_700_000_000_000;
        let mut cluster = ClusterState::new(Config::default(), now_ms);
        let mut feedback = Feedback::default();
        let mut told = Vec::new();
        // One feedback with the first batch, then one per second.
        for after_ms in [0, 1, 999, 1_100, 2_099, 2_100] {
            if feedback.falls_due(now_ms + after_ms) {
                let health = cluster.next_health_feedback(1).unwrap();
                assert_eq!(health.store_id, 1);
                told.push((after_ms, health.feedback_seq_no));
            }
        }
        let first = told[0].1;
        assert_eq!(told, [(0, first), (1_100, first + 1), (2_100, first + 2)]);
    }
}
