//! The helpers that the applications share.

use std::fmt::Debug;
use std::time::Duration;

use tikv_core::{KeyRange, KvPair, Result, Transaction, TransactionClient};
use tikv_mock::Sim;
use tikv_mock::check::{CheckResult, Violation};

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The timeout of the README.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The rule that the bug of an application violates.
pub(super) const BROKEN_INVARIANT: &str = "broken invariant";

/// As `assert_eq!`, but a search can count the failures.
pub(super) fn check_eq<T: PartialEq + Debug>(subject: &str, found: T, expected: T) -> CheckResult {
    if found == expected {
        return Ok(());
    }
    let detail = format!("{subject}: {found:?} instead of {expected:?}");
    Err(Violation::new(BROKEN_INVARIANT, detail))
}

pub(super) async fn connect(sim: &Sim) -> Result<TransactionClient> {
    Ok(sim.client().await?.with_timeout(TIMEOUT))
}

/// Repeats `work` after any error.
pub(super) async fn retry<T>(sim: &Sim, mut work: impl AsyncFnMut() -> Result<T>) -> T {
    loop {
        match work().await {
            Ok(output) => return output,
            Err(_) => sim.sleep(SECOND).await,
        }
    }
}

/// Runs `main` as a process, and repeats it after any error.
pub(super) async fn service(
    sim: &Sim,
    name: &str,
    main: impl AsyncFn(&TransactionClient) -> Result<()>,
) {
    let repeated = async |client: TransactionClient| {
        let client = client.with_timeout(TIMEOUT);
        retry(sim, async || main(&client).await).await;
    };
    sim.process(name, repeated).await;
}

/// Parses a decimal value. A missing one is 0.
pub(super) fn number(value: Option<impl AsRef<[u8]>>) -> i64 {
    value.map_or(0, |value| {
        let text = String::from_utf8_lossy(value.as_ref());
        text.parse().expect("the application has written a number")
    })
}

/// The number that is committed under a key.
pub(super) fn stored(sim: &Sim, key: &str) -> i64 {
    number(sim.cluster().get(key))
}

/// Commits `count` numbered keys with the same value.
pub(super) fn fill(sim: &Sim, prefix: &str, count: usize, value: &str) {
    for index in 0..count {
        sim.cluster().put(format!("{prefix}{index}"), value);
    }
}

/// Adds to a number, and returns the sum.
pub(super) async fn add(txn: &Transaction, key: &str, amount: i64) -> Result<i64> {
    let sum = number(txn.get_for_update(key).await?) + amount;
    txn.put(key, sum.to_string()).await?;
    Ok(sum)
}

/// Reads the rows of a prefix in a new snapshot.
pub(super) async fn rows(client: &TransactionClient, prefix: &str) -> Result<Vec<KvPair>> {
    let snapshot = client.snapshot().await?;
    snapshot.scan(KeyRange::prefix(prefix)).into_vec().await
}
