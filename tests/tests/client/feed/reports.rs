//! The causes that a feed names when it does not catch up.

use std::pin::pin;

use futures_util::future::{Either, select};
use tikv_mock::{Cluster, RegistrationError};

use super::{MINUTE, Observer, SECOND, changes_until, next_error};
use crate::calm;

/// The causes that a feed reports in 100 s after a fault.
fn causes<T>(is_read: bool, fault: impl Fn(&Cluster) -> T) -> Vec<&'static str> {
    let causes = std::cell::RefCell::default();
    calm(&["c"]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let mut feed = client.watch("a".."e").max_bytes(4 << 10).await?;
        feed.try_next().await?;
        let _fault = fault(sim.cluster());
        let read = async {
            while is_read && feed.try_next().await != Ok(None) {}
            std::future::pending::<()>().await;
        };
        sim.within(100 * SECOND, read).await;
        causes.replace(observer.reported_causes());
        Ok(())
    });
    causes.into_inner()
}

#[test]
fn a_feed_that_keeps_up_reports_nothing() {
    assert_eq!(causes(true, |_| ()), [""; 0]);
}

#[test]
fn a_lagging_feed_reports_the_cause_every_30_seconds() {
    let refuse = |error| {
        move |tikv: &Cluster| {
            tikv.change_data().refuse_registrations(9_999, error);
            tikv.change_data().end_registrations_of("a", error);
        }
    };
    let hold_scans = |tikv: &Cluster| {
        tikv.change_data().hold_scans(true);
        tikv.change_data().break_calls();
    };
    let backlog = |tikv: &Cluster| {
        tikv.change_data().set_scan_pace(10, SECOND);
        (0..200).for_each(|index| tikv.put(format!("a{index}"), "1"));
    };
    let found = [
        causes(false, |_| ()),
        causes(true, |tikv| tikv.leave_lock("b", 60 * MINUTE)),
        causes(true, Cluster::stop_pd),
        causes(true, refuse(RegistrationError::NotLeader)),
        causes(true, refuse(RegistrationError::Congested)),
        causes(true, |tikv| tikv.change_data().withhold_resolved_ts(true)),
        causes(true, hold_scans),
        causes(true, backlog),
    ];
    let expected = [
        "consumer", "lock", "pd", "region", "store", "store", "store", "backlog",
    ];
    assert_eq!(found, expected.map(|cause| [cause; 3]));
}

#[test]
fn a_feed_whose_streams_end_during_each_scan_says_what_to_change() {
    calm(&[]).run(async |sim| {
        let (_, client) = Observer::connect(&sim, None).await?;
        let start = client.current_timestamp().await?;
        let tikv = sim.cluster();
        (0..100).for_each(|index| tikv.put(format!("a{index}"), "1"));
        tikv.change_data().set_scan_pace(10, SECOND);
        let mut feed = client.watch("a".."b").after(start).await?;
        let limit_age = async {
            loop {
                sim.sleep(3 * SECOND).await;
                tikv.change_data().break_calls();
            }
        };
        let failed = sim.within(60 * MINUTE, next_error(&mut feed));
        let error = match select(pin!(failed), pin!(limit_age)).await {
            Either::Left((error, _)) => error.expect("the feed returns an error"),
            Either::Right(((), _)) => unreachable!(),
        };
        let advice = "raise the time limit of any proxy";
        assert!(error.to_string().contains(advice), "{error}");

        let now = client.current_timestamp().await?;
        assert_eq!(changes_until(&mut feed, now).await?.len(), 100);
        Ok(())
    });
}
