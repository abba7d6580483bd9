//! A call of the change data service through a driver, without the client's feed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{FutureExt, StreamExt};
use tikv_core::driver::{
    Action, Driver, Endpoint, Io, RequestSender, RequestStream, ResponseStream, Rpc,
    TransportError, Why,
};
use tikv_core::wire::{Command, Response};
use tikv_mock::Cluster;
use tikv_mock::cluster::key;
use tikv_proto::cdcpb::event::{Event, Row};
use tikv_proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest};

use crate::wrapper::Wrapper;

pub(super) struct Call {
    driver: Arc<dyn Driver>,
    pub(super) requests: Option<RequestSender>,
    responses: ResponseStream,
}

/// One part of a message.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item {
    Row(Row),
    Error(cdcpb::Error),
    Resolved(cdcpb::ResolvedTs),
    End(String),
}

/// The leader of the region of a key, and a registration of the whole region from timestamp 0.
pub(super) fn registration(tikv: &Cluster, key: &str) -> (u64, ChangeDataRequest) {
    tikv.with(|cluster, _| {
        let region = cluster.regions().find(&key::encode(key.as_bytes()));
        let region = region.unwrap();
        let request = ChangeDataRequest {
            header: Some(cdcpb::Header {
                cluster_id: cluster.config().cluster_id,
                ticdc_version: "8.5.0".to_owned(),
            }),
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            request_id: 1,
            ..Default::default()
        };
        let any_store = region.meta.peers[0].store_id;
        (region.leader.unwrap_or(any_store), request)
    })
}

impl Call {
    /// Opens a call with the registration of the region of a key.
    pub(super) async fn of(tikv: &Cluster, key: &str) -> Call {
        let opened = Call::open(tikv, tikv.driver(), registration(tikv, key));
        opened.await.unwrap()
    }

    pub(super) async fn open(
        tikv: &Cluster,
        driver: Arc<dyn Driver>,
        (store, first): (u64, ChangeDataRequest),
    ) -> Result<Call, TransportError> {
        let address = tikv.with(|cluster, _| cluster.store(store).unwrap().meta.address.clone());
        let (requests, more) = RequestStream::new();
        let driver = Wrapper::new(driver).on_start(move |inner, action, reply| match action {
            Action::Open(rpc) => inner.start(Action::Duplex { rpc, more: &more }, reply),
            other => inner.start(other, reply),
        });
        let driver: Arc<dyn Driver> = Arc::new(driver);
        let (to, command) = (Endpoint::store(store, address), Command::ChangeData(first));
        let rpc = Rpc::new(&to, &command, driver.now() + Duration::from_secs(10));
        let responses = Io::new(&driver, "feed").open(rpc).await?;
        Ok(Call {
            driver,
            requests: Some(requests),
            responses,
        })
    }

    pub(super) fn send(&self, request: ChangeDataRequest) {
        let requests = self.requests.as_ref().unwrap();
        requests.send(Command::ChangeData(request));
    }

    pub(super) async fn message(&mut self) -> Option<Result<ChangeDataEvent, TransportError>> {
        let next = self.responses.next().await?;
        Some(next.map(|response| match response {
            Response::ChangeData(message) => message,
            other => panic!("{other:?}"),
        }))
    }

    /// Everything that has arrived, in a cluster in process.
    pub(super) fn arrived(&mut self) -> Vec<Item> {
        let messages = std::iter::from_fn(|| self.message().now_or_never().flatten());
        messages.flat_map(items).collect()
    }

    /// Everything that arrives in this time.
    pub(super) async fn read_for(&mut self, millis: u64) -> Vec<Item> {
        let driver = self.driver.clone();
        let io = Io::new(&driver, "read");
        let until = io.now() + Duration::from_millis(millis);
        let mut timeout = Box::pin(io.sleep_until(until, Why::Application));
        let mut read = Vec::new();
        while let Either::Left((Some(next), _)) =
            select(Box::pin(self.message()), &mut timeout).await
        {
            read.extend(items(next));
        }
        read
    }
}

fn items(next: Result<ChangeDataEvent, TransportError>) -> Vec<Item> {
    let message = match next {
        Ok(message) => message,
        Err(error) => return vec![Item::End(format!("{error:?}"))],
    };
    let mut items = Vec::new();
    for event in message.events {
        match event.event.unwrap() {
            Event::Entries(rows) => items.extend(rows.entries.into_iter().map(Item::Row)),
            Event::Error(error) => items.push(Item::Error(error)),
        }
    }
    items.extend(message.resolved_ts.map(Item::Resolved));
    items
}

/// The kinds of items, with the keys of rows.
pub(super) fn brief(items: &[Item]) -> Vec<String> {
    let brief = |item: &Item| match item {
        Item::Row(row) => format!("{:?} {}", row.r#type(), row.key.escape_ascii()),
        Item::Error(error) => {
            let text = format!("{error:?}");
            let before = text.split_once(": Some").map(|(before, _)| before);
            let field = before.and_then(|before| before.rsplit(' ').next());
            field.unwrap_or("unknown").to_owned()
        }
        Item::Resolved(_) => "resolved".to_owned(),
        Item::End(_) => "end".to_owned(),
    };
    items.iter().map(|it| brief(it).trim().to_owned()).collect()
}
