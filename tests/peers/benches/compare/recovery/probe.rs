//! The process of one Rust client: `probe tikv|tikv-client PD,...`. `go/load/probe.go` is that of
//! client-go.
//!
//! Each line of the input, `ID read|write|lock KEY...`, starts a transaction at once. It reads,
//! writes, or locks and writes the keys one by one, and commits. Then the probe prints `ID`, or
//! `ID ERROR`. The line `timeout MILLISECONDS` sets the timeout of later transactions. The probe
//! ends with its input.
//!
//! This file is also a program of its own for `--release-probe`. So it imports no other module, and
//! uses only the API of 0.1.1.

use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tikv::interceptor::{Interceptor, RequestInfo, ResponseInfo};
use tikv_client::{Backoff, CheckLevel, RetryOptions};
use tokio::time::timeout;

type Result = std::result::Result<(), Box<dyn Error + Send + Sync>>;

/// The timeout of each step of a transaction, until the input sets another one.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// If this variable is set, this client prints the attempts of each slow transaction.
pub const LOG_VARIABLE: &str = "PROBE_LOGS_SLOW_CALLS";
const SLOW: Duration = Duration::from_millis(250);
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
        Client::Own(tikv::connect(&**pd).await.unwrap())
    } else {
        let pd = pd.split(',').collect();
        Client::Other(tikv_client::TransactionClient::new(pd).await.unwrap())
    };
    let logs = std::env::var_os(LOG_VARIABLE).is_some();
    let mut limit = TIMEOUT;
    // This blocks only the main thread, on which no task runs.
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        if let Some(milliseconds) = line.strip_prefix("timeout ") {
            limit = Duration::from_millis(milliseconds.parse().unwrap());
            continue;
        }
        let client = client.clone();
        tokio::spawn(async move {
            let words = Vec::from_iter(line.split(' '));
            let id = words[0];
            let verb = words[1];
            let keys = &words[2..];
            let result = match &client {
                Client::Own(client) if logs => {
                    own_logged(&client.with_timeout(limit), verb, keys).await
                }
                Client::Own(client) => own(&client.with_timeout(limit), verb, keys).await,
                Client::Other(client) => other(client, limit, verb, keys).await,
            };
            match result {
                Ok(()) => println!("{id}"),
                Err(error) => println!("{id} {:?}", error.to_string()),
            }
        });
    }
}

/// The attempts of one transaction, with their start and end in milliseconds since it began.
struct AttemptLog {
    began: Instant,
    attempts: Mutex<Vec<String>>,
}

impl Interceptor for AttemptLog {
    fn on_response(&self, request: &RequestInfo, response: &tikv::Result<ResponseInfo>) {
        let end = self.began.elapsed();
        let result = match response {
            Ok(response) => {
                let start = end.saturating_sub(response.time).as_millis();
                format!("{} from {start}", response.region_error.unwrap_or("ok"))
            }
            Err(_) => "no response".to_owned(),
        };
        let RequestInfo { command, store, .. } = request;
        let attempt = format!(
            "{command} at store {store}: {result} until {}",
            end.as_millis()
        );
        self.attempts.lock().unwrap().push(attempt);
    }
}

async fn own_logged(client: &tikv::TransactionClient, verb: &str, keys: &[&str]) -> Result {
    let log = Arc::new(AttemptLog {
        began: Instant::now(),
        attempts: Mutex::default(),
    });
    let result = own(&client.with_interceptor(log.clone()), verb, keys).await;
    if log.began.elapsed() > SLOW {
        let line = format!(
            "{verb} {}: {}\n",
            keys[0],
            log.attempts.lock().unwrap().join("; ")
        );
        // In one piece, since several processes share the output.
        eprint!("{line}");
    }
    result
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

async fn other(
    client: &tikv_client::TransactionClient,
    limit: Duration,
    verb: &str,
    keys: &[&str],
) -> Result {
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
    let mut txn = timeout(limit, client.begin_with_options(options)).await??;
    for key in keys.iter().map(|key| key.to_string()) {
        if verb == "read" {
            timeout(limit, txn.get(key)).await??;
        } else {
            timeout(limit, txn.put(key, "v")).await??;
        }
    }
    timeout(limit, txn.commit()).await??;
    Ok(())
}
