//! Version 1 of commit tokens, as `3f0a4b35` and `14fe5e68` write them. The checksums are those of
//! zlib's `crc32`.

use std::time::Duration;

use tikv::{CommitToken, Error, Outcome, Result, TransactionClient, TransactionOptions};
use tikv_mock::Cluster;

const PLAIN: &str = "tikv-commit.1.1.none.445644799000000001.0.6f726465722f00ff.41f9c8c6";
const IN_KEYSPACE: &str = "tikv-commit.1.1.258.445644799000000001.0.6f726465722f00ff.d99cecb4";
/// From an undetermined async commit of the locked key `a` and an unlocked one.
const WITH_MAX_COMMIT_TS: &str =
    "tikv-commit.1.1.none.471521684960051201.471521685484601344.61.5e389197";

#[test]
fn a_token_keeps_its_highest_commit_timestamp() -> Result<()> {
    assert_eq!(
        WITH_MAX_COMMIT_TS.parse::<CommitToken>()?.to_string(),
        WITH_MAX_COMMIT_TS
    );
    Ok(())
}

#[tokio::test]
async fn a_token_is_written_and_read_as_in_version_1() -> Result<()> {
    for (cluster, sample) in [
        (Cluster::start(), PLAIN),
        (super::in_keyspace_258(), IN_KEYSPACE),
    ] {
        let mut config = cluster.client_config();
        config.txn.max_age = Duration::from_secs(u32::MAX.into());
        let client =
            TransactionClient::connect_on(cluster.driver(), cluster.pd_endpoints(), config).await?;
        let options = TransactionOptions::optimistic().start_ts(445_644_799_000_000_001.into());
        let txn = client.begin_with(options).await?;
        txn.put(b"order/\x00\xff", "paid").await?;
        assert_eq!(txn.commit_token()?.unwrap().to_string(), sample);
        let committed = Outcome::Committed(txn.commit().await?.commit_ts.unwrap());
        assert_eq!(client.settle(&sample.parse()?).await?, committed);
    }
    Ok(())
}

#[test]
fn parsing_a_token_ignores_whitespace_quotes_and_letter_case() -> Result<()> {
    for text in [
        format!("{PLAIN}\r\n"),
        format!("\u{feff} \"{PLAIN}\""),
        PLAIN.to_uppercase(),
    ] {
        assert_eq!(text.parse::<CommitToken>()?.to_string(), PLAIN);
    }
    Ok(())
}

#[test]
fn a_damaged_token_is_refused_without_its_key() {
    let refusal = |text: &str| match text.parse::<CommitToken>() {
        Err(Error::InvalidArgument { message }) if !message.contains("6f72") => message,
        other => panic!("{text}: {other:?}"),
    };
    for at in 0..PLAIN.len() {
        let (before, after) = (&PLAIN[..at], &PLAIN[at + 1..]);
        refusal(before);
        for other in ["", "0", "1", "+", ".", "é"] {
            if other != &PLAIN[at..=at] {
                refusal(&format!("{before}{other}{after}"));
            }
        }
    }
    assert!(refusal("order/7").contains("not a commit token"));
    assert!(refusal("tikv-commit.2.any").contains("version 2"));
    assert!(refusal(&format!("{PLAIN}.0")).contains("damaged"));
}
