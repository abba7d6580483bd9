//! The keys and regions of single puts. `go/load/puts.go` has the same keys for client-go.

pub const VALUE: &[u8] = &[b'v'; 100];
const REGIONS: usize = 100;

/// The key of put number `n` to one region.
pub fn key(n: usize) -> String {
    format!("write/put/{n:08}")
}

/// The key of put number `n` to a random region.
pub fn spread_key(n: usize) -> String {
    format!("write/spread/{:02}/{n:08}", region(n))
}

/// The number of one put to each region.
pub fn one_for_each_region() -> impl Iterator<Item = usize> {
    (0..REGIONS).filter_map(|index| (0..usize::MAX).find(|n| region(*n) == index))
}

/// Splits the regions of [`spread_key`], unless they exist.
pub async fn split(pd: &str) -> crate::Result {
    let starts = (0..REGIONS).map(|index| format!("write/spread/{index:02}/"));
    let client = tikv::connect(pd).await?;
    client.regions().split_at(starts).await?;
    Ok(())
}

fn region(n: usize) -> usize {
    crate::load::draw(n, REGIONS)
}
