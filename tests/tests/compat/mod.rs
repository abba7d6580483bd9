//! `tikv-client-compat`: calls have the meaning that they have in `tikv-client` 0.4.

mod clients;
mod errors;
mod faults;
mod lock_waits;
mod locks;
mod raw;
mod repeated_commits;
mod simulated;
mod slow_links;
mod transactions;
mod types;
mod unlocked_reads;

use std::time::Duration;

use tikv_client::{CheckLevel, Error, Key, KvPair, ProtoKeyError, Transaction};
use tikv_client::{TransactionClient, TransactionOptions};
use tikv_mock::Cluster;

const SECOND: Duration = Duration::from_secs(1);

fn key(text: &str) -> Key {
    text.to_owned().into()
}

/// The keys as one text, such as `a b`.
fn names(rows: impl IntoIterator<Item = impl Into<Key>>) -> String {
    let text = |row| String::from_utf8(Key::into(Into::<Key>::into(row))).unwrap();
    rows.into_iter().map(text).collect::<Vec<_>>().join(" ")
}

fn pair(name: &str, value: &str) -> KvPair {
    KvPair::new(key(name), value)
}

/// A cluster of two regions in which `a`, `b` and `c` have the value `1`.
async fn start() -> (Cluster, TransactionClient) {
    let tikv = Cluster::builder().split_at(["b"]).start();
    for name in ["a", "b", "c"] {
        tikv.put(name, "1");
    }
    let client = tikv.client().await.unwrap().into();
    (tikv, client)
}

/// The key error of a response, in the wrapping that a commit has.
#[track_caller]
fn key_error(error: Error) -> ProtoKeyError {
    match &error {
        Error::MultipleKeyErrors(all) if all.len() == 1 => match &all[0] {
            Error::KeyError(error) => (**error).clone(),
            other => panic!("{other:?} is no key error"),
        },
        other => panic!("{other:?} has another wrapping"),
    }
}

#[track_caller]
fn lock_error(error: Error) -> Error {
    match error {
        Error::PessimisticLockError { inner, .. } => *inner,
        other => panic!("{other:?} has another wrapping"),
    }
}

/// Without the drop check, so that a failed assertion is the only panic.
async fn begin(client: &TransactionClient, options: TransactionOptions) -> Transaction {
    let options = options.drop_check(CheckLevel::None);
    client.begin_with_options(options).await.unwrap()
}
