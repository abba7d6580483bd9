//! An application: a few calls of the public client, as the first bytes of the input say.
//!
//! Its servers may respond anything, so no result can be checked against their data. Each call must
//! end without a panic, and keep the promises that do not depend on the servers, such as the limit
//! of a scan. The target `simulation` checks the data.

mod endings;
mod raw;
mod services;
mod transactional;

use tikv_core::{KeyMode, ProtocolConfig, RawClient, TransactionClient};

use self::endings::TIMEOUT;
use crate::faulty_server::{KEYSPACE, SharedServer};
use crate::script::Script;
use crate::world::World;

/// The number of bytes that say what the application does. The others are the servers' script.
const PLAN_BYTES: usize = 24;

/// Runs the application and the world that the input stands for.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let mut plan = script.split_off_head(PLAN_BYTES);
    let flags = plan.byte_or_zero();
    let [connects_under_faults, is_raw, has_timeout, has_keyspace] =
        [1, 2, 4, 8].map(|bit| flags & bit != 0);

    let mode = if is_raw { KeyMode::Raw } else { KeyMode::Txn };
    let server = SharedServer::new(script, has_keyspace.then_some(mode));
    if connects_under_faults {
        server.lock().begin_faults();
    }
    let world = World::new(server.clone());
    let (driver, pd) = (world.driver(), server.lock().pd_urls());
    let config = config(has_keyspace);
    world.run(async move {
        if is_raw {
            let Ok(mut client) = RawClient::connect_on(driver, pd, config).await else {
                return;
            };
            if has_timeout {
                client = client.with_timeout(TIMEOUT);
            }
            server.lock().begin_faults();
            raw::run(client, plan).await;
        } else {
            let Ok(mut client) = TransactionClient::connect_on(driver, pd, config).await else {
                return;
            };
            if has_timeout {
                client = client.with_timeout(TIMEOUT);
            }
            server.lock().begin_faults();
            transactional::run(client, plan).await;
        }
    });
}

/// Small batches, flushes and pages, so that a few keys make many requests.
fn config(has_keyspace: bool) -> ProtocolConfig {
    let mut config = ProtocolConfig::default();
    config.keyspace = has_keyspace.then(|| KEYSPACE.into());
    config.txn.commit_batch_bytes = 3;
    config.txn.flush_min_keys = 2;
    config.txn.flush_min_bytes = 0;
    config.requests.page_size = 2;
    config
}
