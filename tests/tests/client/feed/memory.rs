//! Feeds with more changes than they may hold.

use tikv_core::driver::FeedMeasure;
use tikv_core::{Error, ErrorKind, Result, Timestamp, TransactionClient, TransactionOptions};

use super::{MINUTE, Observer, SECOND, changes_until, until, write};
use crate::calm;

/// About 25 changes.
const LIMIT: usize = 8 << 10;

/// Writes keys in descending order, against that of a scan. Returns them, and the last commit.
async fn backlog(client: &TransactionClient, count: usize) -> Result<(String, Timestamp)> {
    let (mut expected, mut last) = (Vec::new(), Timestamp::ZERO);
    for index in (0..count).rev() {
        let key = format!("{}{index:03}", ["a", "d"][index % 2]);
        last = write(client, &[(&key, "1")]).await?;
        expected.push(format!("{key}=1"));
    }
    Ok((expected.join(" "), last))
}

#[test]
fn a_backlog_of_five_times_the_limit_arrives_whole() {
    calm(&["c"]).run(async |sim| {
        let (observer, client) = Observer::connect(&sim, None).await?;
        let start = client.current_timestamp().await?;
        let (expected, last) = backlog(&client, 125).await?;
        let mut feed = client.watch("a".."e").after(start).max_bytes(LIMIT).await?;
        assert_eq!(until(&mut feed, last).await?, expected);
        let measures = observer.measures.all();
        let passes = measures.iter().filter(|it| matches!(it, FeedMeasure::Pass));
        assert!((4..=10).contains(&passes.count()));
        let is_over =
            |it: &_| matches!(it, FeedMeasure::Reading { held_bytes, .. } if *held_bytes > LIMIT);
        assert!(!measures.iter().any(is_over));
        Ok(())
    });
}

#[test]
fn a_full_feed_closes_its_streams_until_the_application_reads() {
    calm(&["c"]).run(async |sim| {
        let (client, service) = (sim.client().await?, sim.cluster().change_data());
        let mut feed = client.watch("a".."e").max_bytes(LIMIT).await?;
        let (expected, last) = backlog(&client, 60).await?;
        sim.sleep(3 * SECOND).await;
        let before = service.stats();
        sim.sleep(10 * MINUTE).await;
        assert_eq!(
            (before.open_calls, service.stats().calls),
            (0, before.calls)
        );
        assert_eq!(until(&mut feed, last).await?, expected);
        Ok(())
    });
}

#[test]
fn a_commit_above_the_limit_can_be_read_with_a_higher_one_or_skipped() {
    calm(&["c"]).run(async |sim| {
        let client = sim.client().await?;
        let watch = || client.watch("a".."e").max_bytes(LIMIT);
        let mut feed = watch().await?;
        let first = write(&client, &[("a", "1")]).await?;
        let txn = client.begin_with(TransactionOptions::pipelined()).await?;
        txn.batch_put((0..99).map(|index| (format!("b{index}"), "1")))
            .await?;
        let commit_ts = txn.commit().await?.commit_ts.unwrap();
        let last = write(&client, &[("d", "1")]).await?;

        assert_eq!(until(&mut feed, first).await?, "a=1");
        let error = super::next_error(&mut feed).await;
        let limit = LIMIT;
        assert_eq!(error, Error::ChangesTooLarge { commit_ts, limit });
        assert_eq!(
            (error.kind(), feed.try_next().await?),
            (ErrorKind::TooLarge, None)
        );
        assert_eq!(feed.checkpoint(), commit_ts.previous());
        let mut larger = watch()
            .after(feed.checkpoint())
            .max_bytes(5 * LIMIT)
            .await?;
        assert_eq!(changes_until(&mut larger, last).await?.len(), 100);
        assert_eq!(
            until(&mut watch().after(commit_ts).await?, last).await?,
            "d=1"
        );
        Ok(())
    });
}
