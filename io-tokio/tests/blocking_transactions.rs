//! Serializable transactions, `settle` and range deletions without a runtime, on real sockets.

use tikv::blocking::{Wait, connect};
use tikv::{Outcome, Result, TransactionOptions};

use crate::common::serve;

#[test]
fn ranges_are_deleted_and_a_commit_is_settled() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let served = runtime.block_on(serve());
    let client = connect(served.pd_endpoints())?;
    client
        .batch_put([("a", "1"), ("b", "1"), ("c", "1")])
        .wait()?;

    let txn = client
        .begin_with(TransactionOptions::serializable())
        .wait()?;
    assert_eq!(txn.delete_range("a".."c").wait()?, 2);
    let token = txn.commit_token()?.unwrap();
    let commit_ts = txn.commit().wait()?.commit_ts.unwrap();
    assert_eq!(client.settle(&token).wait()?, Outcome::Committed(commit_ts));

    let mut reported = 0;
    let deletion = client.delete_range_in_batches("a".."z", |rows, _| reported = rows);
    assert_eq!((deletion.wait()?, reported), (1, 1));
    Ok(())
}
