//! A lease on a raw key: one process at a time does the work.
//!
//! ```text
//! cargo run --example lease                                    # on an embedded cluster
//! cargo run --example lease -- '127.0.0.1:2379?keyspace=shop'  # on a real one, which needs TTLs
//! ```

mod lead;

use std::time::Duration;

use lead::lead;
use tikv_mock::Cluster;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let embedded;
    let pd = match std::env::args().nth(1) {
        Some(pd) => pd,
        None => {
            embedded = Cluster::builder().keyspace("shop").start();
            embedded.serve().await?;
            format!("{}?keyspace=shop", embedded.pd_endpoints().join(","))
        }
    };
    let raw = tikv::connect_raw(pd).await?;
    let raw = raw.with_timeout(Duration::from_secs(5));

    let work = async {
        let second = lead(&raw, "bob", 1, async {}).await;
        println!("bob leads while ann works: {second:?}");
    };
    println!("ann has led: {}", lead(&raw, "ann", 1, work).await?);
    println!("bob leads then: {}", lead(&raw, "bob", 2, async {}).await?);
    Ok(())
}
