//! Reads of scans that may pass any number of empty regions.

use tikv::{Error, KvPair, Scan};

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
