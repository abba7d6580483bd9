//! The records of a run: coverage, the clients' history, logs of calls and of events, and an HTML
//! page.

pub(crate) mod call_log;
pub(crate) mod client_history;
pub(crate) mod coverage;
pub(crate) mod describe;
pub(crate) mod describe_feed;
pub(crate) mod html_timeline;
pub(crate) mod recorder;
pub(crate) mod request_tally;
