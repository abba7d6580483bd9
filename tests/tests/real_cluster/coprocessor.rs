//! The coprocessor's stream, with a plan that scans one of TiDB's tables.

use prost::Message;
use tikv::request::proto::{coprocessor, kvrpcpb};
use tikv::request::{Command, Response};
use tikv::{Error, Key, Result, TransactionClient};

use crate::{Target, variable};

/// The rows of a response (`server.end-point-stream-batch-row-limit`).
const PART: u64 = 128;
const ROWS: u64 = 300;

// The fields of TiDB's protocol (pingcap/tipb) that a scan needs.
#[derive(Message)]
struct DagRequest {
    #[prost(message, repeated, tag = "2")]
    executors: Vec<Executor>,
    #[prost(uint32, repeated, packed = "false", tag = "5")]
    output_offsets: Vec<u32>,
}

#[derive(Message)]
struct Executor {
    #[prost(message, optional, tag = "2")]
    tbl_scan: Option<TableScan>,
}

#[derive(Message)]
struct TableScan {
    #[prost(message, repeated, tag = "2")]
    columns: Vec<ColumnInfo>,
}

#[derive(Message)]
struct ColumnInfo {
    #[prost(int32, tag = "2")]
    tp: i32,
    #[prost(bool, tag = "21")]
    pk_handle: bool,
}

/// A table whose only column is its integer primary key.
struct Table {
    client: TransactionClient,
    id: u64,
}

impl Table {
    fn key(&self, row: u64) -> Key {
        let [id, row] = [self.id, row].map(|number| (number | 1 << 63).to_be_bytes());
        [&b"t"[..], &id, b"_r", &row].concat().into()
    }

    /// Scans from a row on. Returns the end of the range of each response, and the last error.
    async fn scan(&self, from: u64) -> Result<(Vec<Key>, Option<Error>)> {
        const BIGINT: i32 = 8;
        let columns = vec![ColumnInfo {
            tp: BIGINT,
            pk_handle: true,
        }];
        let plan = DagRequest {
            executors: vec![Executor {
                tbl_scan: Some(TableScan { columns }),
            }],
            output_offsets: vec![0],
        };
        let (start, end) = (self.key(from).into(), self.key(2 * ROWS).into());
        let request = self
            .client
            .send(Command::CoprocessorStream(coprocessor::Request {
                tp: 103,
                data: plan.encode_to_vec().into(),
                start_ts: self.client.current_timestamp().await?.into(),
                ranges: vec![coprocessor::KeyRange { start, end }],
                ..Default::default()
            }));
        let (mut parts, mut ends) = (request.to_key(self.key(from)).stream(), Vec::new());
        loop {
            let part = match parts.try_next().await {
                Ok(Some(part)) if part.refusal.is_some() => return Ok((ends, part.refusal)),
                Ok(Some(part)) => part.message,
                ended => return Ok((ends, ended.err())),
            };
            let Response::CoprocessorStream(part) = part else {
                panic!("{part:?}");
            };
            assert!(!part.data.is_empty());
            ends.push(part.range.expect("the plan has not failed").end.into());
        }
    }

    /// Leaves an expired lock on a row.
    async fn abandon_lock(&self, row: u64) -> Result<()> {
        let prewrite = kvrpcpb::PrewriteRequest {
            mutations: vec![kvrpcpb::Mutation {
                op: kvrpcpb::Op::Del.into(),
                key: self.key(row).into(),
                ..Default::default()
            }],
            primary_lock: self.key(row).into(),
            start_version: self.client.current_timestamp().await?.into(),
            lock_ttl: 1,
            ..Default::default()
        };
        let reply = self.client.send(prewrite).to_key(self.key(row)).await?;
        assert_eq!(reply.message.errors, []);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_streamed_in_parts() -> Result<()> {
    let target = Target::new().await;
    let client = target.client().await?;
    let id = client.current_timestamp().await?.as_u64();
    let table = Table { client, id };
    if variable("TEST_PD_ADDRS").is_none() {
        // The mock can't run the plan.
        let refused = table.scan(0).await?;
        assert!(
            matches!(refused.1, Some(Error::Aborted { .. })),
            "{refused:?}"
        );
        return Ok(());
    }
    let txn = table.client.begin().await?;
    // One zero byte is a row without further columns.
    txn.batch_put((0..ROWS).map(|row| (table.key(row), "\0")))
        .await?;
    txn.commit().await?;
    let written = table
        .client
        .snapshot()
        .await?
        .scan(table.key(0)..table.key(ROWS));
    assert_eq!(written.count().await?, ROWS);

    let after = |row| Key::from([&table.key(row)[..], &[0]].concat());
    let ends = [after(PART - 1), after(2 * PART - 1), table.key(2 * ROWS)];
    assert_eq!(table.scan(0).await?, (ends.to_vec(), None));
    assert_eq!(table.scan(ROWS).await?, (Vec::new(), None));

    table.abandon_lock(PART + 7).await?;
    let (first, error) = table.scan(0).await?;
    assert_eq!(first, ends[..1]);
    assert!(
        matches!(&error, Some(Error::Locked(it)) if it.key == table.key(PART + 7)),
        "{error:?}"
    );
    assert_eq!(table.scan(PART).await?, (ends[1..].to_vec(), None));
    Ok(())
}
