//! Typed requests of an application over gRPC, with unary and streaming responses.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tikv::request::proto::{coprocessor, kvrpcpb, mpp};
use tikv::{Error, TransactionClient};
use tikv_mock::cluster::Config;
use tikv_mock::cluster::commands::coprocessor_plugin::{CoprocessorPlugin, PluginRequest};
use tikv_mock::cluster::error::GrpcError;

use crate::common::descriptors::cluster_builder;
use crate::common::{driver, shared};

/// A plugin that echoes the data of a coprocessor request, twice on a stream.
struct Echo;

impl CoprocessorPlugin for Echo {
    fn coprocessor(
        &self,
        _: &PluginRequest<'_>,
        request: &coprocessor::Request,
    ) -> Option<coprocessor::Response> {
        let context = request.context.as_ref()?;
        let isolation = context.isolation_level().as_str_name();
        Some(coprocessor::Response {
            data: [&request.data, isolation.as_bytes()].concat().into(),
            ..Default::default()
        })
    }

    fn call(
        &self,
        _: &PluginRequest<'_>,
        path: &str,
        request: &Bytes,
    ) -> Option<Result<Vec<Bytes>, GrpcError>> {
        let data = match path.rsplit('/').next()? {
            "BatchCoprocessor" => {
                coprocessor::BatchRequest::decode(request.clone())
                    .ok()?
                    .data
            }
            _ => return None,
        };
        let answer = coprocessor::BatchResponse {
            data,
            ..Default::default()
        };
        let answer = Bytes::from(answer.encode_to_vec());
        Some(Ok(vec![answer.clone(), answer]))
    }
}

#[tokio::test]
async fn a_coprocessor_request_keeps_the_context_that_the_caller_has_set() -> tikv::Result<()> {
    let config = Config {
        coprocessor_plugin: Some(Echo.into()),
        ..Config::default()
    };
    let cluster = cluster_builder().config(config).start().await.unwrap();
    let client = tikv::connect(cluster.pd_endpoints()).await?;
    let context = kvrpcpb::Context {
        isolation_level: kvrpcpb::IsolationLevel::Rc.into(),
        // The client replaces this field.
        region_id: 77,
        ..Default::default()
    };
    let plan = coprocessor::Request {
        context: Some(Box::new(context)),
        data: "x".into(),
        start_ts: client.current_timestamp().await?.into(),
        ..Default::default()
    };
    let reply = client.send(plan).to_key("a").await?;
    assert_eq!(reply.message.data, "xRC");

    let plan = coprocessor::BatchRequest {
        data: "y".into(),
        ..Default::default()
    };
    let mut replies = client.send(plan).to_store(1).stream();
    for _ in 0..2 {
        let reply = replies.try_next().await?.expect("a response");
        assert_eq!((&*reply.message.data, reply.store), (&b"y"[..], 1));
    }
    assert_eq!(replies.try_next().await?, None);

    let nobody = mpp::EstablishMppConnectionRequest::default();
    let refused = client.send(nobody).to_store(1).stream().try_next().await;
    assert!(matches!(refused, Err(Error::Transport(_))), "{refused:?}");
    client.close(Duration::from_secs(1)).await;
    Ok(())
}

#[tokio::test]
async fn a_store_gets_batch_requests_as_soon_as_it_has_a_plugin() -> tikv::Result<()> {
    let cluster = cluster_builder().start().await.unwrap();
    let client = tikv::connect(cluster.pd_endpoints()).await?;
    let send = async || {
        let plan = coprocessor::BatchRequest::default();
        client.send(plan).to_store(1).stream().try_next().await
    };
    assert!(send().await.is_err());
    cluster.with(|cluster, _| cluster.set_coprocessor_plugin(Some(Echo.into())));
    assert!(send().await?.is_some());
    Ok(())
}

#[tokio::test]
async fn tiflash_gets_no_batches_and_closing_ends_its_streams() -> tikv::Result<()> {
    let config = Config {
        coprocessor_plugin: Some(Echo.into()),
        ..Config::default()
    };
    let cluster = cluster_builder().config(config).start().await.unwrap();
    cluster.with(|cluster, _| cluster.label_store(1, "engine", "tiflash"));
    let driver = driver();
    let client =
        TransactionClient::connect_on(shared(&driver), cluster.pd_endpoints(), Default::default())
            .await?;
    client
        .send(coprocessor::Request::default())
        .to_store(1)
        .await?;
    assert_eq!(driver.stats().stores, 0, "no BatchCommands stream is open");

    let mut replies = client
        .send(coprocessor::BatchRequest::default())
        .to_store(1)
        .stream();
    assert!(replies.try_next().await?.is_some());
    driver.close().await;
    assert_eq!(replies.try_next().await, Err(Error::Closed));
    Ok(())
}
