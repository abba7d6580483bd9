//! The record of one client, taken at its driver.

use std::sync::Arc;

use tikv_core::driver::{Action, Driver, Event, Instant, TsoRequest};
use tikv_core::wire::{Command, encode_request};
use tikv_core::{ProtocolConfig, Result, TransactionClient};
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

use super::record::Record;
use super::wrapper::Wrapper;

/// The requests and events of the clients on one driver.
pub struct ClientRecord {
    /// The driver, which runs background work for as long as this record exists.
    pub driver: Arc<Wrapper>,
    /// The unary requests to stores and to PD, whether or not they arrive.
    pub requests: Record<SentRequest>,
    /// The requests for timestamps, before the driver batches them. Excludes forwarded ones.
    pub timestamps: Record<TsoRequest>,
    /// The reported events.
    pub events: Record<Event>,
}

/// A request as a client passes it to its driver.
#[derive(Clone, Debug)]
pub struct SentRequest {
    /// The time on the driver's clock.
    pub at: Instant,
    /// The store that it is for; `None` for PD.
    pub store: Option<u64>,
    /// The request without its context.
    pub command: Command,
    /// Its context; empty if it has none.
    pub context: kvrpcpb::Context,
    /// The priority in the queues of the driver.
    pub priority: u32,
    /// The size of the message with its context.
    pub bytes: u64,
}

impl ClientRecord {
    /// Records everything that is passed to `inner`.
    pub fn new(inner: Arc<dyn Driver>) -> Self {
        let (requests, timestamps) = (Record::default(), Record::default());
        let events = Record::default();
        let (sent, asked, reported) = (requests.clone(), timestamps.clone(), events.clone());
        let driver = Wrapper::new(inner)
            .on_report(move |event| reported.push(event.clone()))
            .on_start(move |inner, action, reply| {
                match action {
                    Action::Send(rpc) => sent.push(SentRequest {
                        at: inner.now(),
                        store: rpc.to.store_id(),
                        command: rpc.command.clone(),
                        context: rpc.context.map(|it| it.to_message()).unwrap_or_default(),
                        priority: rpc.priority,
                        bytes: encode_request(rpc.context, rpc.command).len() as u64,
                    }),
                    Action::Timestamp(request) => asked.push(request.clone()),
                    _ => {}
                }
                inner.start(action, reply)
            });
        ClientRecord {
            driver: Arc::new(driver),
            requests,
            timestamps,
            events,
        }
    }

    /// Connects a client as [`Sim::client`] does, and records it.
    pub async fn connect(sim: &Sim) -> Result<(Self, TransactionClient)> {
        let record = ClientRecord::new(sim.cluster().driver());
        let client = record.client(sim, sim.cluster().client_config()).await?;
        Ok((record, client))
    }

    /// Connects a client on the recorded driver.
    pub async fn client(&self, sim: &Sim, config: ProtocolConfig) -> Result<TransactionClient> {
        TransactionClient::connect_on(self.driver.clone(), sim.pd_endpoints(), config).await
    }

    /// The number of requests for timestamps.
    pub fn timestamp_count(&self) -> usize {
        self.timestamps.count_if(|_| true)
    }

    /// Empties the record of requests, and returns those to stores.
    pub fn take_store_requests(&self) -> Vec<SentRequest> {
        let mut requests = self.requests.take();
        requests.retain(|request| request.store.is_some());
        requests
    }
}
