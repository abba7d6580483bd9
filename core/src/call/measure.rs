//! Passes metric events of a call to the driver. Without metrics, each method is one branch.

use super::source::is_internal;
use super::{Call, CallOptions};
use crate::driver::Io;
use crate::telemetry::metrics::{Measure, TxnMeasure};

impl Call<'_> {
    /// Whether the driver collects metrics. Guards events that take work to build.
    pub(crate) fn is_measured(&self) -> bool {
        self.call_options.observers.is_some() && self.io.measures()
    }

    /// Passes an event to the metrics.
    pub(crate) fn note<'m>(&self, measure: impl Into<Measure<'m>>) {
        if self.call_options.observers.is_some() {
            self.io.note(measure);
        }
    }

    /// Records the number of regions to which a step sends requests of the name `command`.
    pub(crate) fn note_regions(&self, command: &'static str, count: impl FnOnce() -> usize) {
        if self.is_measured() {
            self.note(TxnMeasure::Regions {
                command,
                regions: count(),
                is_internal: self.call_options.is_internal(),
            });
        }
    }
}

impl CallOptions {
    /// Whether the source is internal work of the application.
    pub(crate) fn is_internal(&self) -> bool {
        self.source.as_deref().is_some_and(is_internal)
    }

    /// Gives the call of `io` the scope of these options in metrics.
    pub(crate) fn mark_internal(&self, io: &Io<'_>) {
        if self.is_internal() {
            io.mark_internal();
        }
    }
}
