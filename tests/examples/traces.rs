//! The OpenTelemetry spans of one transaction on an embedded cluster.
//!
//! ```text
//! cargo run -p tikv-tests --example traces
//! ```

use std::sync::mpsc::{Sender, channel};

use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tikv_mock::Failure;
use tikv_mock::server::GrpcCluster;
use tracing::{Instrument, Level};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    for span in trace().await? {
        println!(
            "{} {:?}",
            span.name,
            span.end_time.duration_since(span.start_time)?
        );
        for event in span.events {
            let fields = event
                .attributes
                .iter()
                .map(|it| format!(" {}={}", it.key, it.value));
            println!("  {}{}", event.name, fields.collect::<String>());
        }
    }
    Ok(())
}

async fn trace() -> Result<Vec<SpanData>> {
    let cluster = GrpcCluster::builder().start().await?;
    let client = tikv::connect(cluster.pd_endpoints()).await?;
    client.regions().warm_up(..).await?;
    let (sender, spans) = channel();
    let exporter = Exporter(sender);
    // ANCHOR: opentelemetry
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter)
        .build();
    let filter = Targets::new()
        .with_default(Level::INFO)
        .with_target("tikv", Level::DEBUG);
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    tracing_subscriber::registry()
        .with(filter)
        .with(layer)
        .init();
    // ANCHOR_END: opentelemetry

    cluster
        .cluster()
        .fail_next("stock/7", Failure::StaleCommand);
    let order = client.transact(async |txn| {
        txn.get("stock/7").await?;
        txn.put("stock/7", "41").await
    });
    order.instrument(tracing::info_span!("order")).await?;
    Ok(spans.try_iter().collect())
}

/// An application uses the exporter of `opentelemetry-otlp` instead.
#[derive(Debug)]
struct Exporter(Sender<SpanData>);

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        for span in batch {
            let _ = self.0.send(span);
        }
        Ok(())
    }
}

#[tokio::test]
async fn each_call_has_a_span_with_its_attempts() -> Result<()> {
    let spans = trace().await?;
    let (order, calls) = spans.split_last().expect("spans");
    let attempts = |span: &SpanData| span.events.iter().filter(|it| it.name == "attempt").count();
    let seen: Vec<_> = calls
        .iter()
        .map(|span| (&*span.name, attempts(span).min(2)))
        .collect();
    assert!(
        matches!(
            seen[..],
            [
                ("timestamp", _),
                ("get", 2),
                ("commit", 1..),
                ("transact", 0)
            ]
        ),
        "{seen:?}"
    );
    assert!(
        calls
            .iter()
            .all(|span| span.parent_span_id == order.span_context.span_id())
    );
    Ok(())
}
