//! Calls while PD or a store is down, hung or slow: when they end, what their errors name, and that
//! they wait only for servers that they need.

mod hung_store;
mod limits;
mod recovery;
mod slow_pd;

use tikv_tests::searches::outages::{Fault, Network, connect, connect_with, long_run, timed};

use crate::SECOND;
