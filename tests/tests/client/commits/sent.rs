//! The requests that stores receive, for tests of their fields.

use std::sync::{Arc, Mutex};

use tikv_core::wire::Command;
use tikv_mock::sim::Sim;
use tikv_proto::kvrpcpb;

/// A record of requests. It takes the place of any other `on_request` hook.
pub(crate) struct Sent(Arc<Mutex<Vec<Command>>>);

impl Sent {
    pub(crate) fn record(sim: &Sim) -> Self {
        let sent = Arc::new(Mutex::new(Vec::new()));
        let log = sent.clone();
        sim.cluster().on_request(move |request| {
            if request.store.is_some() {
                let mut log = log.lock().expect("nobody panics");
                log.push(request.message.clone());
            }
            None
        });
        Sent(sent)
    }

    /// Empties the record, and returns its requests.
    pub(crate) fn take(&self) -> Vec<Command> {
        std::mem::take(&mut *self.0.lock().expect("nobody panics"))
    }

    /// Empties the record, and returns its prewrites.
    pub(crate) fn take_prewrites(&self) -> Vec<kvrpcpb::PrewriteRequest> {
        let prewrites = self.take().into_iter().filter_map(|command| match command {
            Command::Prewrite(prewrite) => Some(prewrite),
            _ => None,
        });
        prewrites.collect()
    }
}
