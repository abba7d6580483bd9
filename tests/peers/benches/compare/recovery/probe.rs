//! The process of one Rust client: `probe tikv|tikv-client PD,...`. `go/load/probe.go` is that of
//! client-go.
//!
//! Each line of the input, `ID read|write|lock KEY...`, starts a transaction at once. It reads,
//! writes, or locks and writes the keys one by one, and commits. Then the probe prints `ID`, or
//! `ID ERROR`. It measures nothing, and ends with its input.
//!
//! This file is also a program of its own for `--release-probe`. So it imports no other module, and
//! uses only the API of 0.1.1.

use std::error::Error;
use std::time::Duration;

use tikv_client::{Backoff, CheckLevel, RetryOptions};
use tokio::time::timeout;

type Result = std::result::Result<(), Box<dyn Error + Send + Sync>>;

/// The timeout of each step of a transaction.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The default delays of `tikv-client`, with enough attempts for the timeout. By default it gives
/// up after 1.5 s.
const BACKOFF: Backoff = Backoff::no_jitter_backoff(2, 500, 70);

#[derive(Clone)]
enum Client {
    Own(tikv::TransactionClient),
    Other(tikv_client::TransactionClient),
}

#[tokio::main]
pub async fn main() {
    let args = Vec::from_iter(std::env::args());
    let [.., name, pd] = &args[..] else {
        panic!("usage: probe tikv|tikv-client PD,...");
    };
    let client = if name == "tikv" {
        Client::Own(tikv::connect(&**pd).await.unwrap().with_timeout(TIMEOUT))
    } else {
        let pd = pd.split(',').collect();
        Client::Other(tikv_client::TransactionClient::new(pd).await.unwrap())
    };
    // This blocks only the main thread, on which no task runs.
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let client = client.clone();
        tokio::spawn(async move {
            let words = Vec::from_iter(line.split(' '));
            let id = words[0];
            let verb = words[1];
            let keys = &words[2..];
            let result = match &client {
                Client::Own(client) => own(client, verb, keys).await,
                Client::Other(client) => other(client, verb, keys).await,
            };
            match result {
                Ok(()) => println!("{id}"),
                Err(error) => println!("{id} {:?}", error.to_string()),
            }
        });
    }
}

async fn own(client: &tikv::TransactionClient, verb: &str, keys: &[&str]) -> Result {
    let options = if verb == "lock" {
        tikv::TransactionOptions::pessimistic()
    } else {
        tikv::TransactionOptions::optimistic()
    };
    let options = options.one_pc(true).async_commit(true);
    let txn = client.begin_with(options).await?;
    for key in keys.iter().map(|key| key.to_string()) {
        if verb == "read" {
            txn.get(key).await?;
        } else {
            txn.put(key, "v").await?;
        }
    }
    txn.commit().await?;
    Ok(())
}

async fn other(client: &tikv_client::TransactionClient, verb: &str, keys: &[&str]) -> Result {
    let options = if verb == "lock" {
        tikv_client::TransactionOptions::new_pessimistic()
    } else {
        tikv_client::TransactionOptions::new_optimistic()
    };
    let options = options.try_one_pc().use_async_commit();
    let options = options.retry_options(RetryOptions {
        region_backoff: BACKOFF,
        lock_backoff: BACKOFF,
    });
    let options = options.drop_check(CheckLevel::None);
    let mut txn = timeout(TIMEOUT, client.begin_with_options(options)).await??;
    for key in keys.iter().map(|key| key.to_string()) {
        if verb == "read" {
            timeout(TIMEOUT, txn.get(key)).await??;
        } else {
            timeout(TIMEOUT, txn.put(key, "v")).await??;
        }
    }
    timeout(TIMEOUT, txn.commit()).await??;
    Ok(())
}
