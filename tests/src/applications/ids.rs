//! Allocators that hand out an id twice.

use std::cell::RefCell;
use std::collections::BTreeSet;

use tikv_core::Error;
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{SECOND, TIMEOUT, add, check_eq, number, retry, service};

fn check_distinct(ids: &[i64]) -> CheckResult {
    check_eq(
        "the distinct ids",
        BTreeSet::from_iter(ids).len(),
        ids.len(),
    )
}

/// Bug: the end of a block of ids is saved when the block is used up. Twin: before its first id.
pub(super) async fn block_used_before_it_is_reserved(sim: &Sim, has_bug: bool) -> CheckResult {
    const BLOCK: i64 = 3;
    let ids = RefCell::new(Vec::new());
    sim.start_faults();
    service(sim, "allocator", async |client| {
        let reserve = async || {
            client
                .transact(async |txn| add(&txn, "next", BLOCK).await)
                .await
        };
        while ids.borrow().len() < 6 {
            let first = if has_bug {
                number(client.get("next").await?)
            } else {
                reserve().await? - BLOCK
            };
            for id in first..first + BLOCK {
                ids.borrow_mut().push(id);
                sim.sleep(SECOND / 10).await;
            }
            if has_bug {
                retry(sim, reserve).await;
            }
        }
        Ok(())
    })
    .await;
    check_distinct(&ids.take())
}

/// Bug: an undetermined swap counts as done if the counter has reached its value, which another
/// client may have written. Twin: that id stays unused.
pub(super) async fn swap_confirmed_by_its_value(sim: &Sim, has_bug: bool) -> CheckResult {
    let clients = [sim.raw_client().await?, sim.raw_client().await?];
    let allocate = async |index: usize| {
        let raw = clients[index % 2].with_atomic().with_timeout(TIMEOUT);
        loop {
            let old = retry(sim, async || raw.get("next").await).await;
            let id = number(old.as_ref()) + 1;
            let is_mine = match raw
                .compare_and_swap("next", old, id.to_string().into())
                .await
            {
                Ok(swap) => swap.swapped,
                Err(Error::Undetermined(_)) if has_bug => {
                    number(retry(sim, async || raw.get("next").await).await) >= id
                }
                Err(_) => false,
            };
            if is_mine {
                return id;
            }
            sim.sleep(SECOND / 10).await;
        }
    };
    check_distinct(&sim.race(4, allocate).await)
}
