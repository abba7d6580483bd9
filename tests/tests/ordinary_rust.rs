//! The native API accepts the types that programs have at hand, and its values fit into tasks.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tikv::{Endpoints, Key, KeyRange, Value};

#[test]
fn text_and_bytes_are_keys_and_values_whether_owned_or_borrowed() {
    macro_rules! check {
        ($($source:expr),* $(,)?) => {$(
            assert_eq!([Key::from($source), Key::from(&$source)].map(Vec::from), [b"k"; 2]);
            assert_eq!([Value::from($source), Value::from(&$source)].map(Vec::from), [b"k"; 2]);
        )*};
    }
    let slice = &b"k"[..];
    check!("k", b"k", slice, &String::from("k"), &slice.to_vec());
    check!(Bytes::from("k"), &Bytes::from("k"), BytesMut::from("k"));
    check!(Box::<str>::from("k"), Arc::<str>::from("k"), Cow::from("k"));
    check!(Box::<[u8]>::from(slice), Arc::<[u8]>::from(slice));
    check!(Cow::from(slice), Key::from("k"));
}

#[test]
fn borrowed_lists_are_endpoints() {
    let expected = Endpoints::from("pd0:1,pd1:1");
    let names = ["pd0:1", "pd1:1"];
    assert_eq!(Endpoints::from(&names), expected);
    assert_eq!(Endpoints::from(&names.map(String::from).to_vec()), expected);
    assert_eq!(Endpoints::from(&expected), expected);
    assert_eq!(Endpoints::from(Arc::<str>::from("pd0:1,pd1:1")), expected);
    let address: std::net::SocketAddr = "[::1]:2379".parse().unwrap();
    assert_eq!(Endpoints::from(address), "[::1]:2379".into());
}

#[tokio::test]
async fn calls_take_borrowed_results_lists_and_ranges() -> tikv::Result<()> {
    let client = tikv_mock::Cluster::start().client().await?;
    client.batch_put([("index", "row"), ("row", "1")]).await?;
    let snapshot = client.snapshot().await?;
    let row = snapshot.get("index").await?.unwrap();
    assert_eq!(snapshot.get(&row).await?.unwrap(), "1");
    let names: &[&str] = &["row", "other"];
    assert_eq!(snapshot.batch_get(names).await?, [Some("1".into()), None]);
    assert_eq!(snapshot.scan(&("a".."j")).count().await?, 1);
    let range = KeyRange::prefix(&row);
    let rows = snapshot.scan(&range).into_vec().await?;
    let keys: Vec<&Key> = rows.iter().map(|row| row.key()).collect();
    assert_eq!(snapshot.batch_get(&keys).await?, [Some("1".into())]);
    Ok(())
}

// Otherwise no `async fn(&self)` of a struct that holds one of these could be spawned.
const _: () = {
    const fn is_shared<T: Send + Sync>() {}
    is_shared::<tikv_core::Scan>();
    is_shared::<tikv_core::ScanForUpdate>();
    is_shared::<tikv_core::LockScan>();
    is_shared::<tikv_core::ChangeFeed>();
    is_shared::<tikv_core::Watch<()>>();
    is_shared::<tikv_core::Replies<()>>();
    is_shared::<tikv_core::Request<()>>();
    is_shared::<tikv_core::LockKeys>();
    is_shared::<tikv_core::FairLocking>();
    is_shared::<tikv_core::Barrier>();
    is_shared::<tikv_core::GcWorker>();
    is_shared::<tikv_client::Transaction>();
};
