//! The size of the pages of lock scans after a timeout.

use tikv_core::wire::Command;
use tikv_core::{Error, KeyRange};
use tikv_mock::Failure;

use crate::{Requests, SECOND, WAY, calm, clear_rules, fail};

#[test]
fn a_timeout_at_the_last_region_does_not_slow_down_the_scans_of_the_others() {
    let bounds = Vec::from_iter((1..200).map(|it| &*format!("k{it:03}").leak()));
    calm(&bounds).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND);
        for row in 0..100 {
            sim.cluster()
                .leave_lock(format!("k100/{row}"), 600 * SECOND);
        }
        fail(&sim, "ScanLock", Failure::Delay(5 * SECOND));
        for _ in 0..6 {
            let error = client.locks().scan("k199"..).into_vec().await.unwrap_err();
            assert!(matches!(error, Error::DeadlineExceeded(_)), "{error}");
        }
        clear_rules(&sim);
        client.regions().warm_up(..).await?;

        let requests = Requests::record(&sim);
        let began = sim.now();
        assert_eq!(client.locks().scan(..).into_vec().await?.len(), 100);
        assert_eq!(requests.count("ScanLock"), 200);
        assert!(sim.now().since(began) < 50 * WAY);
        Ok(())
    });
}

#[test]
fn calls_for_several_ranges_in_turn_each_reach_a_page_that_fits() {
    calm(&["b", "c"]).run(async |sim| {
        let client = sim.client().await?.with_timeout(SECOND);
        sim.cluster().on_request(|it| {
            let is_large = matches!(it.message, Command::ScanLock(scan) if scan.limit > 100);
            is_large.then_some(Failure::Delay(5 * SECOND))
        });
        let mut pending = vec!["a", "b", "c"];
        for _ in 0..4 {
            for prefix in std::mem::take(&mut pending) {
                let resolved = client.locks().resolve(KeyRange::prefix(prefix)).await;
                pending.extend(resolved.is_err().then_some(prefix));
            }
        }
        assert_eq!(pending, [""; 0]);
        Ok(())
    });
}
