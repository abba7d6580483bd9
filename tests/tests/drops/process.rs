//! Child processes in which any panic is a failure, also one that is caught.

use std::time::Duration;
use std::{fmt, io, panic, process, thread};

use metrics_exporter_prometheus::PrometheusBuilder;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{FmtSpan, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::prelude::*;
use tracing_subscriber::registry::LookupSpan;

use super::stage::Kind;
use crate::child;

/// Runs the current test for each kind of cluster, in the processes of [`in_child`].
pub(super) fn in_children(test: impl Fn(Kind)) {
    in_child(|| {
        for kind in Kind::ALL {
            eprintln!("{kind:?}");
            test(kind);
        }
    });
}

/// Runs the current test in two new processes. One of them has a recorder and a subscriber.
pub(super) fn in_child(test: impl FnOnce()) {
    if let Some(telemetry) = child::argument() {
        prepare(telemetry == "on");
        return test();
    }
    let failures = ["off", "on"].map(|telemetry| match child::run(telemetry) {
        Ok(()) => String::new(),
        Err(failure) => format!("with telemetry {telemetry}: {failure}"),
    });
    assert!(failures.concat().is_empty(), "{}", failures.concat());
}

fn prepare(has_telemetry: bool) {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        process::abort();
    }));
    thread::spawn(|| {
        thread::sleep(Duration::from_secs(300));
        panic!("the test hangs");
    });
    if has_telemetry {
        metrics::set_global_recorder(PrometheusBuilder::new().build_recorder()).unwrap();
        let format = tracing_subscriber::fmt::layer().with_writer(io::sink);
        let format = format.without_time().with_span_events(FmtSpan::CLOSE);
        let format = format.map_event_format(WithoutTextOfH2);
        let all = Targets::new().with_default(Level::TRACE);
        let subscriber = tracing_subscriber::registry().with(format).with(all);
        tracing::subscriber::set_global_default(subscriber).unwrap();
    }
}

/// A format that writes no text for the many events of `h2`. They still use the thread-locals of
/// the subscriber: the layer's buffer, and the registry's spans.
struct WithoutTextOfH2<F>(F);

impl<S, N, F> FormatEvent<S, N> for WithoutTextOfH2<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if event.metadata().target().starts_with("h2") {
            _ = context.parent_span();
            return Ok(());
        }
        self.0.format_event(context, writer, event)
    }
}

/// Lets the panics of the application's recorder and subscriber pass.
pub(super) fn allow_caught_panics() {
    drop(panic::take_hook());
}

/// Initializes the thread-locals of tokio, the recorder and the subscriber, as an application does.
pub(super) fn use_libraries() {
    _ = tokio::runtime::Handle::try_current();
    metrics::histogram!("application_seconds").record(1.0);
    tracing::info_span!("application").in_scope(|| tracing::info!("running"));
}
