//! The library of the packages for `[patch.crates-io]`. They are outside of the workspace, so it is
//! compiled and linted here. `.ci/dependents` tests their manifests.

#[allow(unreachable_pub)]
#[path = "../../io-tokio/compat/patch/lib.rs"]
mod patched;

#[tokio::test]
async fn patched_crates_share_their_types_with_the_layer() {
    let cluster = tikv_mock::Cluster::start();
    let direct = tikv_client::RawClient::from(cluster.raw_client().await.unwrap());
    let indirect: patched::raw::Client = direct.clone();
    indirect.put("k".to_owned(), "v").await.unwrap();
    let value: patched::Result<_> = direct.get("k".to_owned()).await;
    assert_eq!(value.unwrap(), Some(b"v".to_vec()));
}
