//! A caller takes the rows of a scan, and continues after each temporary error.

use futures_util::StreamExt;
use tikv_core::{Key, Result, Scan};

use super::world::{World, expect_keys, unless_temporary};
use crate::check::CheckResult;
use crate::sim::{Sim, SimRng};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Snapshot,
    /// A transaction that has deleted the first rows of the scan.
    Transaction,
    Raw,
}

#[derive(Clone, Copy, Debug)]
enum Taking {
    Rows,
    Pages,
    Stream,
}

pub(super) async fn run(sim: &Sim, rng: &mut SimRng) -> CheckResult {
    let source = [Source::Snapshot, Source::Transaction, Source::Raw][rng.index(3)];
    let mut world = World::draw(rng);
    world.is_raw = source == Source::Raw;
    world.build(sim);
    world.fill(sim).await?;

    let is_reverse = rng.below(3) == 0;
    let mut expected = world.keys();
    if is_reverse {
        expected.reverse();
    }
    // The transaction must outlive its scan.
    let mut txn = None;
    let mut scan = match source {
        Source::Snapshot => world
            .client(sim)
            .await?
            .snapshot()
            .await?
            .scan(world.range()),
        Source::Raw => world.raw_client(sim).await?.scan(world.range()),
        Source::Transaction => {
            let txn = txn.insert(world.client(sim).await?.begin().await?);
            for key in expected.drain(..rng.index(world.rows / 2)) {
                txn.delete(key).await?;
            }
            txn.scan(world.range())
        }
    };
    if is_reverse {
        scan = scan.reverse();
    }
    let option = rng.below(8);
    let rows = rng.log_uniform(1..=300) as usize;
    scan = match option {
        0 => scan.keys_only(),
        1 => scan.prefetch(rng.index(4)),
        // Shorter pages need more round trips than the bound allows.
        2 => scan.page_size(rows.max(16) as u32),
        3 | 4 => {
            expected.truncate(rows);
            scan.limit(rows)
        }
        _ => scan,
    };

    let taking = [Taking::Rows, Taking::Pages, Taking::Stream][rng.index(3)];
    let name = format!("a scan ({source:?}, {taking:?}, option {option} with {rows})");
    let work = async {
        let mut found = Vec::new();
        while unless_temporary(sim, take(&mut scan, taking, &mut found).await)? != Some(false) {}
        Ok(found)
    };
    let found = world.judge(sim, &name, world.bytes(), work).await?;
    expect_keys(&found, &expected)
}

/// Makes one call of a scan. Returns whether that has found rows.
async fn take(scan: &mut Scan, taking: Taking, found: &mut Vec<Key>) -> Result<bool> {
    let rows = match taking {
        Taking::Rows => scan.try_next().await?.map(|row| vec![row]),
        Taking::Pages => scan.next_page().await?.map(|page| page.into_vec()),
        Taking::Stream => scan.next().await.transpose()?.map(|row| vec![row]),
    };
    found.extend(rows.iter().flatten().map(|row| row.key().clone()));
    Ok(rows.is_some())
}
