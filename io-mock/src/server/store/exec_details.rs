//! Fills in the execution times of responses. Unary calls and BatchCommands do that for different
//! requests, as in TiKV.

use tikv_core::wire::Response;
use tikv_proto::kvrpcpb::ExecDetailsV2;
use tokio::time::Instant;

/// Fills in the time of a unary call.
pub(in crate::server) fn fill_time_detail(response: &mut Response, begun: Instant) {
    let details = match response {
        Response::Get(answer) => &mut answer.exec_details_v2,
        Response::Prewrite(answer) => &mut answer.exec_details_v2,
        Response::PessimisticLock(answer) => &mut answer.exec_details_v2,
        Response::PessimisticRollback(answer) => &mut answer.exec_details_v2,
        Response::Commit(answer) => &mut answer.exec_details_v2,
        Response::BatchRollback(answer) => &mut answer.exec_details_v2,
        Response::TxnHeartBeat(answer) => &mut answer.exec_details_v2,
        Response::CheckTxnStatus(answer) => &mut answer.exec_details_v2,
        Response::CheckSecondaryLocks(answer) => &mut answer.exec_details_v2,
        Response::ScanLock(answer) => &mut answer.exec_details_v2,
        Response::ResolveLock(answer) => &mut answer.exec_details_v2,
        _ => return,
    };
    fill(details, elapsed_ns(begun), None);
}

/// Fills in the time of a request in a batch. There is no wait time here.
pub(in crate::server) fn fill_batched_time_detail(response: &mut Response, begun: Instant) {
    let details = match response {
        Response::Get(answer) => &mut answer.exec_details_v2,
        Response::BatchGet(answer) => &mut answer.exec_details_v2,
        Response::Prewrite(answer) => &mut answer.exec_details_v2,
        Response::Commit(answer) => &mut answer.exec_details_v2,
        Response::ResolveLock(answer) => &mut answer.exec_details_v2,
        Response::Coprocessor(answer) => &mut answer.exec_details_v2,
        Response::PessimisticLock(answer) => &mut answer.exec_details_v2,
        Response::CheckTxnStatus(answer) => &mut answer.exec_details_v2,
        Response::TxnHeartBeat(answer) => &mut answer.exec_details_v2,
        Response::CheckSecondaryLocks(answer) => &mut answer.exec_details_v2,
        _ => return,
    };
    fill(details, elapsed_ns(begun), Some(1));
}

fn fill(details: &mut Option<Box<ExecDetailsV2>>, total_ns: u64, wait_ns: Option<u64>) {
    let details = details.get_or_insert_default();
    let old = details.time_detail.get_or_insert_default();
    old.total_rpc_wall_time_ns = total_ns;
    let new = details.time_detail_v2.get_or_insert_default();
    new.total_rpc_wall_time_ns = total_ns;
    if let Some(wait_ns) = wait_ns {
        new.kv_grpc_wait_time_ns = wait_ns;
    }
}

/// At least 1, because clients may divide by it.
fn elapsed_ns(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_nanos())
        .unwrap_or(u64::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use tikv_proto::{errorpb, kvrpcpb};

    use super::*;

    #[test]
    fn region_errors_have_time_details_too() {
        let refused = kvrpcpb::GetResponse {
            region_error: Some(Box::new(errorpb::Error::default())),
            ..Default::default()
        };
        for stamp in [fill_time_detail, fill_batched_time_detail] {
            let mut response = Response::Get(refused.clone());
            stamp(&mut response, Instant::now());
            let Response::Get(answer) = response else {
                panic!("it is another answer")
            };
            let details = answer.exec_details_v2.expect("details");
            let total = details.time_detail.expect("a time").total_rpc_wall_time_ns;
            let newer = details.time_detail_v2.expect("a time");
            assert!(total > 0 && newer.total_rpc_wall_time_ns == total);
        }
        let mut silent = Response::Scan(kvrpcpb::ScanResponse::default());
        fill_batched_time_detail(&mut silent, Instant::now());
        assert_eq!(silent, Response::Scan(kvrpcpb::ScanResponse::default()));
        let mut only_alone = Response::BatchRollback(kvrpcpb::BatchRollbackResponse::default());
        fill_batched_time_detail(&mut only_alone, Instant::now());
        let unchanged = Response::BatchRollback(kvrpcpb::BatchRollbackResponse::default());
        assert_eq!(only_alone, unchanged);
    }
}
