//! Starts scans, and reads those that may pass any number of empty regions, or a slow link.

use futures_util::future::select_ok;
use tikv::{Error, KeyRange, KvPair, Scan};

use crate::args::Args;
use crate::failure::Failure;
use crate::snapshot::snapshot;
use crate::start::Start;
use crate::steps::StepRunner;

/// Starts the scan of a range.
pub(crate) type Scanner = Box<dyn Fn(KeyRange) -> Scan>;

/// The scans of the raw data, or of a [`snapshot`].
pub(crate) async fn scanner(args: &Args, at: Option<Start>) -> Result<Scanner, Failure> {
    if args.raw {
        let client = args.raw_client().await?;
        return Ok(Box::new(move |range| client.scan(range)));
    }
    let snapshot = snapshot(&args.client().await?, at).await?;
    Ok(Box::new(move |range| snapshot.scan(range)))
}

/// The next rows. After a timeout, the scan continues with smaller pages if its next key can be
/// read. For that, `open` starts another scan of the same data, in the same direction.
pub(crate) async fn next_rows(
    scan: &mut Scan,
    open: &dyn Fn(KeyRange) -> Scan,
    steps: &StepRunner,
) -> tikv::Result<Option<Vec<KvPair>>> {
    let responds = async |scan: &Scan| {
        // A request for one row and one for several use different connections. Either may wait
        // behind an abandoned page.
        let reads = [1, 2].map(|rows| {
            let mut keys = open(scan.remaining()).keys_only().limit(rows);
            Box::pin(async move { keys.try_next().await })
        });
        select_ok(reads).await.is_ok()
    };
    let size = |page: &Option<Vec<KvPair>>| page.as_deref().map_or(0, page_bytes);
    Box::pin(steps.next_page(scan, past_empty_regions, responds, size)).await
}

pub(crate) fn page_bytes(page: &[KvPair]) -> usize {
    let size = |pair: &KvPair| pair.key().len() + pair.value().len();
    page.iter().map(size).sum()
}

/// A scan's timeout covers all regions up to a row, and a store needs time to step over deleted
/// rows. So a timeout is an error only if the scan has not advanced.
pub(crate) async fn past_empty_regions(scan: &mut Scan) -> tikv::Result<Option<Vec<KvPair>>> {
    loop {
        let before = scan.remaining();
        match scan.next_page().await {
            Err(Error::DeadlineExceeded(_)) if scan.remaining() != before => {}
            page => return Ok(page?.map(|page| page.into_vec())),
        }
    }
}
