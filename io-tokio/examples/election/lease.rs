//! A lease in two keys. Its time is PD's, so the clocks of the candidates do not matter.

use std::time::Duration;

use tikv::{Error, Result, Transaction, TransactionClient, TransactionOptions};
use tokio::time::{Instant, sleep_until, timeout_at};

/// The length of a lease. It must be longer than two renewals take on a slow cluster.
pub(crate) const TTL: Duration = Duration::from_secs(3);
/// The number of the last election.
pub(crate) const TERM: &str = "election/term";
/// The end of its lease, in milliseconds of PD's clock. It is a key of its own, so that a renewal
/// does not conflict with the holder's transactions.
pub(crate) const EXPIRY: &str = "election/expiry";

pub(crate) struct Lease {
    client: TransactionClient,
    /// Rises with each election. Pass it to other systems, so that they can refuse a former holder.
    pub(crate) term: u64,
}

impl Lease {
    /// Takes the lease, unless it is held. After an undetermined result, it expires unused.
    pub(crate) async fn acquire(client: &TransactionClient) -> Result<Option<Lease>> {
        let elect = async |txn: Transaction| {
            if now_ms(&txn) < number(txn.get(EXPIRY).await?.as_deref())? {
                return Ok(None);
            }
            let term = number(txn.get(TERM).await?.as_deref())? + 1;
            txn.put(TERM, term.to_string()).await?;
            extend(txn).await?;
            let client = client.clone();
            Ok(Some(Lease { client, term }))
        };
        client
            .transact_with(TransactionOptions::serializable(), elect)
            .await
    }

    /// Renews the lease. Returns when it is lost, or has not been renewed for its whole time, as in
    /// an outage. Run it beside the holder's work, right after the election.
    pub(crate) async fn keep(&self) -> Result<()> {
        let (mut renewed, mut began) = (Instant::now(), Instant::now());
        loop {
            sleep_until(began + TTL / 4).await;
            began = Instant::now();
            match timeout_at(renewed + TTL, self.transact(extend)).await {
                Ok(Ok(Some(()))) => renewed = began,
                Ok(Ok(None)) | Err(_) => return Ok(()),
                // The next renewal shows whether it is still held.
                Ok(Err(error)) if error.is_temporary() || error.is_undetermined() => {}
                Ok(Err(error)) => return Err(error),
            }
        }
    }

    /// Runs a transaction that begins within the lease, and is ordered before the next election if
    /// it commits, however long the process is paused. Returns `None` if the lease has ended.
    ///
    /// The call may return after that election, so `Some` does not prove that the lease is held.
    pub(crate) async fn transact<T, F: Future<Output = Result<T>>>(
        &self,
        work: impl Fn(Transaction) -> F,
    ) -> Result<Option<T>> {
        let work = &work;
        let checked = move |txn: Transaction| async move {
            // The commit validates this read, so its timestamp is below that of the next election.
            let term = number(txn.get(TERM).await?.as_deref())?;
            // It does not validate this one, so the work may take longer than many renewals.
            let expiry = number(txn.snapshot().get(EXPIRY).await?.as_deref())?;
            if term != self.term || now_ms(&txn) >= expiry {
                return Ok(None);
            }
            work(txn).await.map(Some)
        };
        self.client
            .transact_with(TransactionOptions::serializable(), checked)
            .await
    }
}

async fn extend(txn: Transaction) -> Result<()> {
    let expiry = now_ms(&txn) + TTL.as_millis() as u64;
    txn.put(EXPIRY, expiry.to_string()).await
}

fn now_ms(txn: &Transaction) -> u64 {
    txn.read_timestamp().physical_ms()
}

pub(crate) fn number(value: Option<&[u8]>) -> Result<u64> {
    let text = String::from_utf8_lossy(value.unwrap_or(b"0"));
    let invalid = |_| Error::invalid_argument(format!("a key of the election holds {text:?}"));
    text.parse().map_err(invalid)
}
