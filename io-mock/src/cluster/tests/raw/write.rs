//! Raw writes to a new leader.

use tikv_proto::kvrpcpb::{self, ApiVersion};

use crate::cluster::Config;
use crate::cluster::tests::{NOW, TestCluster};

#[test]
fn a_raw_write_with_api_v2_is_refused_until_max_ts_is_synced() {
    for (api_version, waits) in [(ApiVersion::V1, false), (ApiVersion::V2, true)] {
        let mut b = TestCluster::with(Config {
            api_version,
            immediate_max_ts_sync: false,
            ..Config::default()
        });
        let id = b.to(b"rk").0.expect("a context").region_id;
        let put = |b: &mut TestCluster| {
            let (context, store) = b.to(b"rk");
            let request = kvrpcpb::RawPutRequest {
                context,
                key: "rk".into(),
                value: "v".into(),
                ..Default::default()
            };
            b.cluster.raw_put(NOW, store, request)
        };
        let swap = |b: &mut TestCluster| {
            let (context, store) = b.to(b"rk");
            let request = kvrpcpb::RawCasRequest {
                context,
                key: "rk".into(),
                previous_not_exist: true,
                ..Default::default()
            };
            b.cluster.raw_compare_and_swap(NOW, store, request)
        };
        b.cluster.transfer_leader(NOW, id, 2);
        for error in [put(&mut b).region_error, swap(&mut b).region_error] {
            assert_eq!(error.is_some(), waits);
            if let Some(error) = error {
                assert!(error.max_timestamp_not_synced.is_some());
                assert!(!error.message.is_empty());
            }
        }
        b.cluster.sync_max_ts(NOW, id);
        assert_eq!(put(&mut b), Default::default());
    }
}
