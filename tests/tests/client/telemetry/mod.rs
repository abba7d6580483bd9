//! Interceptors, statistics and trace events.

mod counting;
mod interceptors;
mod request_units;
mod statistics;
mod time_detail;
mod traces;

use std::sync::Arc;
use std::time::Duration;

use tikv_core::driver::{Action, Event, Reply, ResponseStream, TraceCategories, TraceEvent};
use tikv_core::wire::Response;
use tikv_core::{ProtocolConfig, Result, TransactionClient};
use tikv_mock::Failure;
use tikv_mock::sim::Sim;
use tikv_proto::{coprocessor, kvrpcpb};
use tikv_tests::kit::{Record, SentRequest, Wrapper};

use crate::{ClientRecord, WAY};

/// A request and its response.
const ROUND: Duration = WAY.saturating_mul(2);

/// The requests to stores and the trace events of a client.
struct Tap {
    record: ClientRecord,
    /// The responses to each request for a stream.
    streamed: Record<Response>,
}

impl Tap {
    async fn connect(
        sim: &Sim,
        change: impl FnOnce(&mut ProtocolConfig),
    ) -> Result<(Tap, TransactionClient)> {
        let streamed = Record::default();
        let responses = streamed.clone();
        let driver = Wrapper::new(Arc::new(sim.driver())).on_start(move |inner, action, reply| {
            let Action::Open(_) = action else {
                return inner.start(action, reply);
            };
            let responses = futures_util::stream::iter(responses.all().into_iter().map(Ok));
            reply.complete(Reply::Stream(Ok(ResponseStream::new(responses))));
            Wrapper::HANDLED
        });
        let record = ClientRecord::new(Arc::new(driver));
        let mut config = ProtocolConfig::default();
        change(&mut config);
        let client = record.client(sim, config).await?;
        Ok((Tap { record, streamed }, client))
    }

    /// The requests since the last call, without the test reads of route checks.
    fn sent(&self) -> Vec<SentRequest> {
        let mut sent = self.record.take_store_requests();
        sent.retain(|it| it.context.request_source != "route_check");
        sent
    }

    fn last(&self) -> SentRequest {
        self.sent().pop().expect("a request was sent")
    }

    fn trace(&self, categories: TraceCategories) {
        self.record.driver.set_traces(categories);
    }

    /// The events since the last call.
    fn events(&self) -> Vec<TraceEvent> {
        self.record.events.take_selected(|event| match event {
            Event::Trace(event) => Some(event.clone()),
            _ => None,
        })
    }
}

/// Makes `response` the response to the next request of its kind.
fn respond_once(sim: &Sim, response: Response) {
    crate::fail_once(sim, response.label(), Failure::Reply(Box::new(response)));
}

/// The response to a get of a missing key, with execution details.
fn detailed(details: kvrpcpb::ExecDetailsV2) -> Response {
    Response::Get(kvrpcpb::GetResponse {
        not_found: true,
        exec_details_v2: Some(Box::new(details)),
        ..Default::default()
    })
}

/// A coprocessor request for the keys from "a" to "b".
async fn plan(client: &TransactionClient) -> Result<coprocessor::Request> {
    Ok(coprocessor::Request {
        tp: 103,
        start_ts: client.current_timestamp().await?.into(),
        ranges: vec![coprocessor::KeyRange {
            start: "a".into(),
            end: "b".into(),
        }],
        ..Default::default()
    })
}
