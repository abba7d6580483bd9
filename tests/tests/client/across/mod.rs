//! Properties that involve all layers.

mod not_polled;
mod outages;
mod overload;
mod round_trips;
mod same_requests;
mod versions;
