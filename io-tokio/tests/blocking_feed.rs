//! A change feed as an iterator, on real sockets.

use std::time::{Duration, Instant};

use tikv::Error;
use tikv::blocking::{Wait, batches, block_on, connect};

use crate::common::{PATIENCE, serve};

#[test]
fn the_batch_iterator_ends_after_an_error_or_when_the_client_closes() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let served = runtime.block_on(serve());
    let (cluster, interval) = (served.cluster(), Duration::from_millis(10));
    cluster.change_data().set_resolved_ts_interval(interval);
    let client = connect(served.pd_endpoints()).unwrap();
    let watch = || client.watch("a".."c");
    let mut whole = batches(watch().wait().unwrap());
    let limited = batches(watch().max_bytes(1000).wait().unwrap());
    cluster.put("a", "small");
    cluster.put("b", vec![0; 1000]);

    let until = Instant::now() + PATIENCE;
    let in_time = |_: &_| assert!(Instant::now() < until);
    let mut results = Vec::from_iter(limited.inspect(in_time));
    let last = results.pop().unwrap();
    assert!(matches!(last, Err(Error::ChangesTooLarge { .. })));
    let changes = results.into_iter().flat_map(|it| it.unwrap().changes);
    assert!(changes.map(|it| it.key.to_string()).eq(["a"]));

    let changes = whole.by_ref().inspect(in_time);
    let changes = changes.flat_map(|it| it.unwrap().changes).take(2);
    assert!(changes.map(|it| it.key.to_string()).eq(["a", "b"]));
    block_on(client.close(PATIENCE)).unwrap();
    assert!(whole.next().is_none());
}
