//! The README's example, word for word.

#[tokio::main]
async fn main() -> tikv::Result<()> {
    let pd = std::env::var("PD_ADDRS").unwrap_or("127.0.0.1:2379".into());
    let client = tikv::connect(pd).await?;
    let client = client.with_timeout(std::time::Duration::from_secs(5));

    client.put("cart/7", "a lamp").await?;

    // Commits when the closure returns, and runs it again after a conflict.
    let order = async |txn: tikv::Transaction| {
        let cart = txn.get("cart/7").await?.unwrap_or_default();
        txn.put("order/7", cart).await?;
        txn.delete("cart/7").await
    };
    client.transact(order).await?;

    println!("{:?}", client.get("order/7").await?);
    Ok(())
}
