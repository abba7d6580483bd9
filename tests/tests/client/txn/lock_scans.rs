//! The size of the pages of lock scans after a timeout.

use crate::{Requests, SECOND, WAY, calm, clear_rules, fail};
use tikv_core::Error;
use tikv_mock::Failure;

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
