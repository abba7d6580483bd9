//! Counts the money again and again while it moves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tikv::Result;

use crate::Bank;

/// What the snapshots on the way showed.
#[derive(Default)]
pub(crate) struct Audits {
    pub(crate) taken: usize,
    pub(crate) wrong: usize,
    /// Snapshots that could not be read, which proves nothing while stores fail.
    pub(crate) unread: usize,
}

/// Audits one snapshot after the other until told to stop. Each is read once it is `age` old.
pub(crate) async fn run(bank: Bank, age: Duration, stop: Arc<AtomicBool>) -> Audits {
    let mut audits = Audits::default();
    while !stop.load(Ordering::Relaxed) {
        match aged_total(&bank, age, &stop).await {
            Ok(None) => break,
            Ok(Some(total)) if total == bank.accounts * bank.balance => audits.taken += 1,
            Ok(Some(total)) => {
                eprintln!("a snapshot holds {total}");
                audits.taken += 1;
                audits.wrong += 1;
                stop.store(true, Ordering::Relaxed);
            }
            Err(error) => {
                eprintln!("a snapshot could not be read: {error}");
                audits.unread += 1;
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    audits
}

/// The total in a snapshot that has been open for `age`; `None` if the run ends before.
async fn aged_total(bank: &Bank, age: Duration, stop: &AtomicBool) -> Result<Option<u64>> {
    let (snapshot, began) = (bank.client.snapshot().await?, Instant::now());
    let mut _barrier = None;
    if !age.is_zero() {
        // Garbage collection may keep less than that.
        let (gc, at) = (bank.client.gc(), snapshot.timestamp());
        let name = format!("bank audit at {at}");
        _barrier = Some(gc.barrier(&name, at, Duration::from_secs(60)).await?);
    }
    while began.elapsed() < age {
        if stop.load(Ordering::Relaxed) {
            return Ok(None);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bank.total(&snapshot).await.map(Some)
}
