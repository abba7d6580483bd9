//! The fixed rate of `just compare --rate`.

#[path = "../benches/compare/rate.rs"]
mod rate;

use std::time::{Duration, Instant};

use rate::{Plan, Rate};

#[test]
fn a_rate_is_a_number_or_a_percentage() {
    for text in ["500", "500/s", " 5e2 "] {
        assert_eq!(text.parse(), Ok(Rate::PerSecond(500.0)));
    }
    for text in ["80%", "80 %"] {
        assert_eq!(text.parse(), Ok(Rate::OfSlowest(0.8)));
    }
    for text in ["", "0", "0.8", "-5", "NaN", "inf", "101%", "%"] {
        assert!(text.parse::<Rate>().is_err(), "{text}");
    }
}

#[tokio::test]
async fn a_slow_caller_gets_every_call_with_its_planned_start() {
    let plan = Plan::start(1000.0, 0.01);
    let (_, first) = plan.next().await.unwrap();
    for expected in 1..10 {
        let (number, start) = plan.next().await.unwrap();
        assert!(start <= Instant::now());
        assert_eq!(
            (number, (start - first).as_millis()),
            (expected, expected as u128)
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert_eq!(plan.next().await, None);
}
