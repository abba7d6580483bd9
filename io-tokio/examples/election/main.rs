//! Leader election with a transactional lease. Each commit of a leader is ordered before the next
//! election, even if the leader was paused.
//!
//! Such a commit can still finish after that election. Transactions and snapshots wait for it or
//! roll it back, but `client.get` and `client.key_exists` may miss it. So a leader must not read
//! with those two.
//!
//! ```text
//! cargo run --example election                     # on an embedded cluster
//! cargo run --example election -- 127.0.0.1:2379   # on a real one
//! cargo test -p tikv-tests --test simulation election
//! ```

mod lease;
#[path = "../support/mod.rs"]
mod support;

use std::time::Duration;

use lease::{Lease, TTL};
use tikv::{Result, Transaction, TransactionClient};
use tokio::time::sleep;

/// Waits until the candidate is the leader.
async fn campaign(client: &TransactionClient, name: &str) -> Result<Lease> {
    loop {
        if let Some(lease) = Lease::acquire(client).await? {
            println!("{name} leads in term {}", lease.term);
            return Ok(lease);
        }
        sleep(TTL / 10).await;
    }
}

/// Writes a report as the leader. That takes longer than a lease lasts without a renewal.
async fn report(lease: &Lease, name: &str) -> Result<()> {
    let write = async |txn: Transaction| {
        sleep(TTL * 3 / 2).await;
        txn.put("election/report", name).await
    };
    match lease.transact(write).await? {
        Some(()) => println!("the report of {name} is committed"),
        None => println!("the report of {name} is refused: the lease has ended"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let target = support::Target::new(support::pd_from_args()).await?;
    let client = tikv::connect(target.pd.clone()).await?;
    let client = client.with_timeout(Duration::from_secs(30));

    // Like a paused process, the first leader does not renew its lease.
    let paused = campaign(&client, "node-1").await?;
    let successor = async {
        let lease = campaign(&client, "node-2").await?;
        tokio::select! {
            reported = report(&lease, "node-2") => reported,
            lost = lease.keep() => lost.map(|()| println!("node-2 has lost its lease")),
        }
    };
    tokio::try_join!(report(&paused, "node-1"), successor)?;
    client.close(Duration::from_secs(5)).await;
    Ok(())
}
