//! Shows and resolves locks.

use std::time::{Duration, SystemTime};

use serde_json::json;
use tikv::Timestamp;

use crate::args::{Args, RangeArgs};
use crate::failure::Failure;
use crate::key::word;
use crate::output::{Output, with_strings};

pub(crate) async fn locks(
    args: &Args,
    out: Output,
    range: &RangeArgs,
    older_than: Duration,
    resolve: bool,
) -> Result<(), Failure> {
    let client = args.client().await?;
    let now = client.current_timestamp().await?;
    let age = u64::try_from(older_than.as_millis()).unwrap_or(u64::MAX);
    let before = Timestamp::new(now.physical_ms().saturating_sub(age), now.logical());
    if resolve {
        let removed = client
            .locks()
            .resolve(range.range())
            .started_before(before)
            .await?;
        out.line(removed, "locks removed", &json!({ "removed": removed }))?;
        return Ok(());
    }
    let mut locks = client.locks().scan(range.range()).started_before(before);
    while let Some(lock) = locks.try_next().await? {
        let since = lock.held_by().to_time();
        let age = SystemTime::now().duration_since(since).unwrap_or_default();
        let age = Duration::from_secs(age.as_secs());
        let kind = if lock.is_pessimistic() {
            "pessimistic"
        } else {
            "prewritten"
        };
        let text = format!(
            "{kind}, held by {} for {}, primary {:?}",
            lock.held_by(),
            humantime::format_duration(age),
            lock.primary(),
        );
        let json = json!({
            "key": lock.key().to_string(),
            "primary": lock.primary().to_string(),
            "held_by": lock.held_by().as_u64(),
            "age_seconds": age.as_secs(),
            "ttl_ms": lock.ttl().as_millis() as u64,
            "pessimistic": lock.is_pessimistic(),
        });
        let json = with_strings(json, &["held_by", "ttl_ms"]);
        out.line(word(lock.key()), text, &json)?;
    }
    Ok(())
}
