//! Reads change feeds.

use std::time::Duration;

use tikv::feed::ChangeFeed;

/// The keys of the next batch that has changes. For tests in virtual time.
pub(crate) async fn next_keys(feed: &mut ChangeFeed) -> Vec<String> {
    let reading = async {
        loop {
            match feed.try_next().await.map(Option::unwrap) {
                Ok(batch) if batch.changes.is_empty() => {}
                Ok(batch) => return batch.changes.iter().map(|it| it.key.to_string()).collect(),
                Err(error) => assert!(error.is_temporary(), "{error}"),
            }
        }
    };
    let keys = tokio::time::timeout(Duration::from_secs(60), reading).await;
    keys.expect("a change arrives")
}
