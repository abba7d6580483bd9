//! Options whose Cargo feature is off are refused. `.ci/release-check` runs these tests.

use tikv::config::Compression;
use tikv::{Config, ErrorKind, Tls};
use tikv_mock::server::GrpcCluster;

#[tokio::test]
async fn tls_and_gzip_are_refused_without_their_features() {
    let cluster = GrpcCluster::builder().start().await.unwrap();
    let pd = cluster.pd_endpoints().join(",");
    let mut gzip = Config::default();
    gzip.grpc.compression = Compression::Gzip;
    let tls = Config::default().with_tls(Tls::ca_file("ca.pem"));
    for (config, feature) in [(gzip, "feature `gzip`"), (tls, "feature `tls`")] {
        let error = config.connect(&pd).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert!(error.to_string().contains(feature), "{error}");
    }

    let client = tikv::connect(&pd).await.unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(client.get("k").await.unwrap(), Some("v".into()));
}
