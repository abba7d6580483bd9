//! Coprocessor, CoprocessorStream and RawCoprocessor: the checks before a store executes a plan. A
//! [`CoprocessorPlugin`](super::coprocessor_plugin::CoprocessorPlugin) executes it. Without one,
//! the store returns an error.

use tikv_proto::coprocessor::{
    KeyRange, Request, Response, StoreBatchTask, StoreBatchTaskResponse,
};
use tikv_proto::kvrpcpb::{ApiVersion, Context, RawCoprocessorRequest, RawCoprocessorResponse};

use crate::cluster::ClusterState;
use crate::cluster::error::CommandError;
use crate::cluster::key;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::lock::KeyLock;
use crate::cluster::mvcc::read::ScanRange;
use crate::cluster::raw::encoding::error_text;
use crate::cluster::read_request::ReadRequest;
use crate::cluster::region::errors::bucket_version_not_match;
use crate::cluster::types::Access;
use crate::cluster::types::StoreId;

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Executes a plan over ranges of a region, and over the ranges of other regions on the same
    /// store that the request contains.
    pub fn coprocessor(&mut self, now_ms: u64, store: StoreId, request: Request) -> Response {
        let mut response = self.coprocessor_task(now_ms, store, &request);
        for task in &request.tasks {
            let answer = self.coprocessor_task(now_ms, store, &alone(&request, task));
            response.batch_responses.push(StoreBatchTaskResponse {
                data: answer.data,
                region_error: answer.region_error,
                locked: answer.locked,
                other_error: answer.other_error,
                task_id: task.task_id,
                exec_details_v2: answer.exec_details_v2,
                data_merged_into_response: false,
            });
        }
        response
    }

    /// Executes a plan and returns the response in several parts.
    pub fn coprocessor_stream(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &Request,
    ) -> Vec<Response> {
        let version = match self.check_coprocessor(now_ms, store, request) {
            Ok(version) => version,
            Err(failure) => return vec![failed(failure)],
        };
        if let Err(failure) = self.check_stored_locks(store, request) {
            return vec![failed(failure)];
        }
        let pieces = self.with_plugin(now_ms, store, |plugin, context| {
            plugin.coprocessor_stream(context, request)
        });
        let mut pieces = pieces.unwrap_or_else(|| vec![unsupported(request)]);
        for piece in &mut pieces {
            piece.latest_buckets_version = version;
        }
        pieces
    }

    fn coprocessor_task(&mut self, now_ms: u64, store: StoreId, request: &Request) -> Response {
        let version = match self.check_coprocessor(now_ms, store, request) {
            Ok(version) => version,
            Err(failure) => return failed(failure),
        };
        let answer = match self.check_stored_locks(store, request) {
            Err(failure) => Some(failed(failure)),
            Ok(()) => self.with_plugin(now_ms, store, |plugin, context| {
                plugin.coprocessor(context, request)
            }),
        };
        let mut answer = answer.unwrap_or_else(|| unsupported(request));
        answer.latest_buckets_version = version;
        answer.exec_details_v2.get_or_insert_default();
        answer
    }

    /// All checks before the data is read. Returns the version of the region's buckets.
    fn check_coprocessor(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &Request,
    ) -> Result<u64, CommandError> {
        let context = request.context.clone().unwrap_or_default();
        if context.api_version() == ApiVersion::V3 {
            return Err(error_text("the coprocessor does not serve API V3"));
        }
        self.check_read_load(store, &context)?;
        let plan = read_plan(&context, request);
        self.update_max_ts_for_read(now_ms, store, &plan)?;
        let ranges: Vec<ScanRange> = request.ranges.iter().map(scanned).collect();
        for range in &ranges {
            self.check_memory_range(store, range, &plan.rules(&[]))?;
        }
        self.read_index(now_ms, store, &plan, |cluster, leader, rules| {
            ranges
                .iter()
                .try_for_each(|range| cluster.check_memory_range(leader, range, rules))
        })?;
        let region = self.check_region(store, &context, Access::Read(Some(plan.ts)))?;
        // Replicas have no buckets.
        let buckets = region.buckets.as_ref();
        let known = buckets.filter(|_| region.leader == Some(store));
        let version = known.map_or(0, |buckets| buckets.version);
        if let Some(buckets) = known.filter(|_| context.buckets_version != 0)
            && context.buckets_version < version
        {
            return Err(bucket_version_not_match(buckets).into());
        }
        Ok(version)
    }

    /// Fails if a stored lock blocks the plan.
    fn check_stored_locks(&self, store: StoreId, request: &Request) -> Result<(), CommandError> {
        let context = request.context.as_deref().cloned().unwrap_or_default();
        let plan = read_plan(&context, request);
        let region = self.check_region(store, &context, Access::Read(Some(plan.ts)))?;
        let reader = self.reader(store, region);
        let rules = plan.rules(&[]);
        for range in request.ranges.iter().map(scanned) {
            let (start, end) = reader.clamp_to_region(
                &range.lower.clone().unwrap_or_default(),
                &range.upper.clone().unwrap_or_default(),
            );
            for (key, lock) in reader.engine.locks(&start, &end) {
                if let KeyLock::Exclusive(lock) = lock
                    && !context.committed_locks.contains(&lock.start_ts)
                {
                    lock.check_ts_conflict(key, &rules)?;
                }
            }
        }
        Ok(())
    }

    /// Runs a plugin over raw data.
    pub fn raw_coprocessor(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: RawCoprocessorRequest,
    ) -> RawCoprocessorResponse {
        let context = request.context.clone().unwrap_or_default();
        let ready = self.read_index_unversioned(store, &context);
        let access = Access::Read(None);
        if let Err(error) =
            ready.and_then(|()| self.check_region(store, &context, access).map(|_| ()))
        {
            return RawCoprocessorResponse {
                region_error: Some(error),
                ..RawCoprocessorResponse::default()
            };
        }
        let answer = self.with_plugin(now_ms, store, |plugin, context| {
            plugin.raw_coprocessor(context, &request)
        });
        let unknown = || {
            Err(format!(
                "no registered coprocessor with the name '{}'",
                request.copr_name
            ))
        };
        match answer.unwrap_or_else(unknown) {
            Ok(data) => RawCoprocessorResponse {
                data,
                ..RawCoprocessorResponse::default()
            },
            Err(error) => RawCoprocessorResponse {
                error,
                ..RawCoprocessorResponse::default()
            },
        }
    }
}

/// The request for one of the additional regions.
fn alone(request: &Request, task: &StoreBatchTask) -> Request {
    let context = Context {
        region_id: task.region_id,
        region_epoch: task.region_epoch,
        peer: task.peer,
        buckets_version: task.buckets_version,
        // The term belongs to the first region.
        term: 0,
        ..request.context.as_deref().cloned().unwrap_or_default()
    };
    Request {
        context: Some(Box::new(context)),
        ranges: task.ranges.clone(),
        versioned_ranges: task.versioned_ranges.clone(),
        tasks: Vec::new(),
        ..request.clone()
    }
}

fn read_plan<'a>(context: &'a Context, request: &Request) -> ReadRequest<'a> {
    ReadRequest {
        context,
        command: "coprocessor",
        ts: request.start_ts,
        bypass: &context.resolved_locks,
    }
}

fn scanned(range: &KeyRange) -> ScanRange {
    ScanRange {
        lower: Some(key::encode(&range.start)),
        upper: (!range.end.is_empty()).then(|| key::encode(&range.end)),
        reverse: false,
        limit: usize::MAX,
        sample_step: 0,
    }
}

fn unsupported(request: &Request) -> Response {
    Response {
        other_error: format!("unsupported tp {}", request.tp),
        ..Response::default()
    }
}

fn failed(failure: CommandError) -> Response {
    match failure {
        CommandError::Region(error) => Response {
            region_error: Some(error),
            ..Response::default()
        },
        CommandError::Key(MvccError::KeyIsLocked(lock)) => Response {
            locked: Some(lock),
            ..Response::default()
        },
        CommandError::Key(other) => {
            let error = other.to_key_error();
            Response {
                other_error: match error.abort.is_empty() {
                    true => error.retryable,
                    false => error.abort,
                },
                ..Response::default()
            }
        }
    }
}
