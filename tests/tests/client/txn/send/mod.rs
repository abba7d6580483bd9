//! Requests that the application builds and passes to `send`.

pub(crate) mod coprocessor_stream;
mod paging;
mod tiflash;
mod typed_requests;
