//! The README's example, word for word.

use tikv::{KeyRange, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let client = tikv::connect("127.0.0.1:2379").await?;

    let txn = client.begin().await?;
    txn.put("stock/7", "41").await?;
    txn.put("stock/8", "3").await?;
    assert_eq!(txn.get("stock/8").await?, Some("3".into()));
    txn.commit().await?;

    let mut rows = client.snapshot().await?.scan(KeyRange::prefix("stock/"));
    while let Some(row) = rows.try_next().await? {
        println!("{} = {}", row.key(), String::from_utf8_lossy(row.value()));
    }
    Ok(())
}
