//! The examples of the book that are only compiled. Those of the guide run, in `book_guide.rs`.

use tikv::{Result, TransactionClient};

fn file() -> std::result::Result<tikv::Config, Box<dyn std::error::Error>> {
    // ANCHOR: file
    let config: tikv::Config = toml::from_str(&std::fs::read_to_string("tikv.toml")?)?;
    // ANCHOR_END: file
    Ok(config)
}

async fn pipelined(client: TransactionClient) -> Result<()> {
    // ANCHOR: pipelined
    let options = tikv::TransactionOptions::pipelined();
    let txn = client.begin_with(options).await?;
    for number in 0..5_000_000_u64 {
        // Waits when TiKV falls behind.
        txn.put(number.to_be_bytes(), "a row").await?;
    }
    txn.commit().await?;
    // ANCHOR_END: pipelined
    Ok(())
}

async fn stats(client: TransactionClient) -> Result<()> {
    // ANCHOR: stats
    let stats = tikv::stats::Stats::new();
    let snapshot = client.snapshot().await?.with_stats(&stats);
    snapshot.get("stock/7").await?;
    // Get:{num_rpc:1, total_time:412µs}, reads:{leader:1}, time_detail:{tikv_wall_time:97µs}, ..
    println!("{}", stats.report());
    // ANCHOR_END: stats

    Ok(())
}

async fn tls() -> Result<()> {
    // ANCHOR: tls
    let tls = tikv::Tls::ca_file("/etc/tikv/ca.pem")
        .identity_files("/etc/tikv/client.pem", "/etc/tikv/client-key.pem");
    let config = tikv::Config::default().with_tls(tls);
    // ANCHOR_END: tls
    Ok(())
}

async fn address_map() -> Result<()> {
    // ANCHOR: address_map
    let mut config = tikv::Config::default();
    let map = &mut config.grpc.address_map;
    map.insert("pd0".into(), "127.0.0.1".into()); // Keeps the port.
    map.insert("tikv1:20160".into(), "127.0.0.1:20161".into());
    let client = config.connect("127.0.0.1:2379").await?;
    // ANCHOR_END: address_map
    Ok(())
}

async fn requests(client: TransactionClient) -> Result<()> {
    // ANCHOR: group
    let group = tikv::pd::ResourceGroup::new("reports", 500); // Request units per second.
    client.pd().put_resource_group(group).await?;
    let reports = client.with_resource_group("reports");
    // ANCHOR_END: group
    Ok(())
}

fn without_a_runtime(pd: &str) -> Result<()> {
    // ANCHOR: blocking
    use tikv::blocking::{Wait, connect, rows};

    let client = connect(pd)?;
    client.put("stock/7", "41").wait()?;
    for row in rows(client.snapshot().wait()?.scan("stock/".."stock0")) {
        println!("{}", row?.key());
    }
    // ANCHOR_END: blocking
    Ok(())
}

fn with_the_stock_provider() {
    // ANCHOR: provider
    let provider = rustls::crypto::ring::default_provider();
    provider
        .install_default()
        .expect("no other provider is installed");
    // ANCHOR_END: provider
}
