//! Small capabilities that users of client-go expect.

mod clients;
mod transactions;
