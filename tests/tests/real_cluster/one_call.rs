//! Reads and writes of the client in one call.

use bytes::Bytes;
use futures_util::future::try_join_all;
use tikv::{Error, Result, Update};

use crate::{Prefix, Target};

#[tokio::test(flavor = "multi_thread")]
async fn each_call_sees_the_writes_of_earlier_calls() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let [own, hot] = Prefix::new(&client).await?.keys(["own", "hot"]);
    client.insert(&own, "0").await?;
    let again = client.insert(&own, "1").await;
    assert!(matches!(again, Err(Error::KeyExists { .. })), "{again:?}");
    let contend = async |_| {
        for _ in 0..25 {
            client.put(&hot, "1").await?;
            assert!(client.key_exists(&hot).await?);
        }
        Ok::<_, Error>(())
    };
    let count = async {
        for number in (1..25).map(|number| number.to_string()) {
            let pairs = [(&own, number.clone()), (&hot, number.clone())];
            client.batch_put(pairs).await?;
            assert_eq!(client.get(&own).await?, Some(number.into()));
        }
        Ok::<_, Error>(())
    };
    tokio::try_join!(try_join_all((0..8).map(contend)), count)?;
    client.delete(&own).await?;
    assert!(!client.key_exists(&own).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_update_is_lost() -> Result<()> {
    let target = Target::new().await;
    let clients = [target.client().await?, target.client().await?];
    let key = Prefix::new(&clients[0]).await?.key("count");
    let count = async |caller: usize| {
        for _ in 0..10 {
            let grow =
                |old: Option<Bytes>| Update::put([&old.unwrap_or_default()[..], b"+"].concat());
            clients[caller % 2].update(&key, grow).await?;
        }
        Ok::<_, Error>(())
    };
    try_join_all((0..6).map(count)).await?;
    let deleted = clients[0].update(&key, |_| Update::Delete).await?;
    assert_eq!(deleted.previous, Some("+".repeat(60).into()));
    assert!(!clients[1].key_exists(&key).await?);
    Ok(())
}
