//! Records the log of one test.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use tracing::field::{Field, Visit};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Runs `test`, and returns the values of the fields of the client's events on this thread.
pub(crate) fn logged_by(test: impl FnOnce()) -> Vec<String> {
    // With only one subscriber, `tracing` lets the thread of another test disable an event for all.
    let _second = Dispatch::new(NoSubscriber::new());
    let fields = Fields::default();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(fields.clone()), test);
    std::mem::take(&mut fields.0.lock().unwrap())
}

#[derive(Clone, Default)]
struct Fields(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber> Layer<S> for Fields {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target().starts_with("tikv") {
            event.record(&mut self.clone());
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, _: &Field, value: &str) {
        self.0.lock().unwrap().push(value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
