//! The README's example, word for word.

#[tokio::main]
async fn main() -> tikv::Result<()> {
    let pd = std::env::var("PD_ADDRS").unwrap_or("127.0.0.1:2379".into());
    let client = tikv::connect(pd).await?;
    let client = client.with_timeout(std::time::Duration::from_secs(5));

    // Commits when the closure returns, and runs it again after a conflict.
    let restock = async |txn: tikv::Transaction| txn.put("stock/7", "41").await;
    client.transact(restock).await?;

    println!("{:?}", client.snapshot().await?.get("stock/7").await?);
    Ok(())
}
