//! The forms of a time that 0.1.3 has added to `--at` and `--after`.

use crate::program::{command, run, start};

#[tokio::test]
async fn a_read_accepts_each_form_and_names_its_time_if_a_key_is_missing() {
    let cluster = start().await;
    for time in [
        "@1577869200",
        "2020-01-01 9:00Z",
        "2020-01-01 9:00",
        "2020-01-01 17:00 UTC+8",
        "2020-01-01 3:30 UTC-05:30",
        "2020-01-01T090000Z",
        "2020-01-01T090000",
    ] {
        let ended = run(command(cluster.pd_address(), ["get", "k", "--at", time])).await;
        let has_note = ended.error.contains("read at 2020-01-01T09:00:00Z");
        assert!(has_note, "{time}: {ended:?}");
        assert_eq!(ended.failure(), "not found: k", "{time}");
    }
}

/// A time in the future ends the watch. A form that is not accepted would have status 2.
#[tokio::test]
async fn a_watch_accepts_each_form_that_has_a_zone() {
    let cluster = start().await;
    for time in ["@4102477200", "2100-01-01 9:00 UTC+8", "2100-01-01T090000Z"] {
        let words = ["watch", "--to", "a", "--after", time];
        let ended = run(command(cluster.pd_address(), words)).await;
        ended.reports(1, "is in the future");
    }
}
