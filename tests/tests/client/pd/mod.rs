//! The client of PD.

mod access;
mod http;
mod lookups;
mod requests;
mod timestamps;
mod watches;
