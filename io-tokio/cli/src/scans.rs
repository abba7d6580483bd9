//! Starts scans, and reads those that may pass any number of empty regions.

use tikv::{Error, KeyRange, KvPair, Scan};

use crate::args::Args;
use crate::failure::Failure;
use crate::snapshot::snapshot;
use crate::start::Start;

/// A scan of the raw data, or of a [`snapshot`].
pub(crate) async fn start_scan(
    args: &Args,
    range: KeyRange,
    at: Option<Start>,
) -> Result<Scan, Failure> {
    if args.raw {
        return Ok(args.raw_client().await?.scan(range));
    }
    Ok(snapshot(&args.client().await?, at).await?.scan(range))
}

/// The next rows. A scan's timeout covers all regions up to a row, and a store needs time to step
/// over deleted rows. So a timeout is an error only if the scan has not advanced.
pub(crate) async fn next_rows(scan: &mut Scan) -> tikv::Result<Option<Vec<KvPair>>> {
    loop {
        let before = scan.remaining();
        match scan.next_page().await {
            Err(Error::DeadlineExceeded(_)) if scan.remaining() != before => {}
            page => return Ok(page?.map(|page| page.into_vec())),
        }
    }
}
