//! PessimisticLock. [`lock_wait`](crate::cluster::lock_wait) handles the requests that have to
//! wait.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{
    Assertion, LockInfo, Op, PessimisticLockKeyResult, PessimisticLockKeyResultType,
    PessimisticLockRequest, PessimisticLockResponse, PessimisticLockWakeUpMode,
};

use crate::cluster::ClusterState;
use crate::cluster::api_version::{ApiCheck, KeyMode, check_key_len};
use crate::cluster::error::CommandError;
use crate::cluster::key::Key;
use crate::cluster::mvcc::error::MvccError;
use crate::cluster::mvcc::pessimistic::{Granted, LockRequest, acquire};
use crate::cluster::mvcc::write_batch::TxnContext;
use crate::cluster::types::StoreId;
use crate::cluster::write_options::write_context;

/// One key to lock.
struct LockTarget {
    key: Key,
    should_not_exist: bool,
    shared: bool,
}

/// Whether a request runs for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First {
        force: bool,
    },
    /// It has waited, and now acquires the lock even if there is a newer version.
    Resumed,
}

/// The result of a request that has no error for the whole request.
pub(in crate::cluster) enum LockOutcome {
    Granted(Vec<Granted>),
    Blocked(LockConflict),
}

/// Another transaction's lock on a requested key.
pub(in crate::cluster) struct LockConflict {
    /// The other lock.
    pub(in crate::cluster) lock: Box<LockInfo>,
    /// The request may wait for it.
    pub(in crate::cluster) waitable: bool,
    /// The request asks for a shared lock.
    pub(in crate::cluster) shared: bool,
}

#[cfg_attr(not(feature = "internal-docs"), doc(hidden))]
impl ClusterState {
    /// Locks keys of one region. Never waits: another transaction's lock is an error.
    pub fn kv_pessimistic_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: PessimisticLockRequest,
    ) -> PessimisticLockResponse {
        let result = self.first_pessimistic_lock(now_ms, store, &request);
        response(&request, forces(&request), result)
    }

    /// Runs a request that has not waited yet.
    pub(in crate::cluster) fn first_pessimistic_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &PessimisticLockRequest,
    ) -> Result<LockOutcome, CommandError> {
        let force = forces(request);
        self.try_pessimistic_lock(now_ms, store, request, Attempt::First { force })
    }

    /// Runs a request again after it has waited. As in TiKV it asks for an exclusive lock now, even
    /// if it asked for a shared one before.
    pub(in crate::cluster) fn resume_pessimistic_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &PessimisticLockRequest,
    ) -> Result<LockOutcome, CommandError> {
        self.try_pessimistic_lock(now_ms, store, request, Attempt::Resumed)
    }

    fn try_pessimistic_lock(
        &mut self,
        now_ms: u64,
        store: StoreId,
        request: &PessimisticLockRequest,
        run: Attempt,
    ) -> Result<LockOutcome, CommandError> {
        let resumed = run == Attempt::Resumed;
        let force = run != Attempt::First { force: false };
        let context = write_context(request.context.clone());
        let mut wanted = Vec::with_capacity(request.mutations.len());
        for mutation in &request.mutations {
            let shared = match mutation.op() {
                Op::PessimisticLock => false,
                Op::SharedPessimisticLock => true,
                other => {
                    return Err(MvccError::would_panic(format_args!(
                        "mismatch Op in pessimistic lock mutations: {other:?}"
                    ))
                    .into());
                }
            };
            wanted.push(LockTarget {
                key: Key::encode(&mutation.key),
                should_not_exist: mutation.assertion() == Assertion::NotExist,
                shared: shared && !resumed,
            });
        }
        let check = ApiCheck {
            storage: self.config().api_version,
            context: &context,
            command: "acquire_pessimistic_lock",
            mode: KeyMode::Txn,
        };
        check.keys(wanted.iter().map(|w| w.key.encoded().as_ref()))?;
        for want in &wanted {
            check_key_len(want.key.encoded())?;
        }
        let lock = LockRequest {
            primary: request.primary_lock.clone(),
            ttl: request.lock_ttl,
            for_update_ts: request.for_update_ts,
            min_commit_ts: request.min_commit_ts,
            need_value: request.return_values,
            need_existence: request.check_existence,
            only_if_exists: request.lock_only_if_exists,
            allow_conflict: force,
        };
        self.txn_write(now_ms, store, &context, request.start_version, |work, _| {
            if force && wanted.len() > 1 {
                return Err(MvccError::txn(
                    "Other(\"multiple keys in a single request with allowed_lock_with_conflict set \
                     is not allowed\")",
                )
                .into());
            }
            Ok(lock_all(work, &lock, &wanted, resumed)?)
        })
    }
}

fn lock_all(
    work: &mut TxnContext<'_>,
    lock: &LockRequest,
    wanted: &[LockTarget],
    resumed: bool,
) -> Result<LockOutcome, MvccError> {
    let mut granted = Vec::with_capacity(wanted.len());
    // Shared locks are always stored, and so are exclusive locks of the same request.
    work.changes.stores_locks = wanted.iter().any(|want| want.shared);
    for want in wanted {
        match acquire(work, lock, &want.key, want.should_not_exist, want.shared) {
            Ok(one) => granted.push(one),
            Err(MvccError::KeyIsLocked(lock)) => {
                work.changes.clear();
                // A resumed request only waits again for an exclusive lock.
                let waitable = !resumed || lock.shared_lock_infos.is_empty();
                return Ok(LockOutcome::Blocked(LockConflict {
                    lock,
                    waitable,
                    shared: want.shared,
                }));
            }
            // An exclusive request first closes the shared locks to new members, unless it has
            // waited already.
            Err(MvccError::NotShrinkOnly(mut shared)) => {
                work.changes.clear();
                let info = shared.info(want.key.decode());
                if !resumed {
                    shared.shrink_only = true;
                    work.changes.put_shared(want.key.clone(), shared);
                }
                return Ok(LockOutcome::Blocked(LockConflict {
                    lock: Box::new(info),
                    waitable: false,
                    shared: want.shared,
                }));
            }
            Err(other) => return Err(other),
        }
    }
    Ok(LockOutcome::Granted(granted))
}

/// Whether the request acquires its lock even if there is a newer version.
pub(in crate::cluster) fn forces(request: &PessimisticLockRequest) -> bool {
    request.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock
}

/// The response to a finished request.
pub(in crate::cluster) fn response(
    request: &PessimisticLockRequest,
    force: bool,
    result: Result<LockOutcome, CommandError>,
) -> PessimisticLockResponse {
    match result {
        Ok(LockOutcome::Granted(granted)) => PessimisticLockResponse {
            exec_details_v2: Some(Box::default()),
            ..granted_response(request, force, granted)
        },
        Ok(LockOutcome::Blocked(blocked)) => {
            // A request that may wait gets one result per key.
            let by_key = force && blocked.waitable;
            failed_response(&MvccError::KeyIsLocked(blocked.lock), by_key)
        }
        Err(failure) => {
            let (region_error, error) = failure.split();
            PessimisticLockResponse {
                exec_details_v2: error.is_some().then(Box::default),
                region_error,
                errors: error.map(|error| *error).into_iter().collect(),
                ..PessimisticLockResponse::default()
            }
        }
    }
}

/// The response to a request that failed on a key. `by_key` means one result per key.
pub(in crate::cluster) fn failed_response(
    error: &MvccError,
    by_key: bool,
) -> PessimisticLockResponse {
    PessimisticLockResponse {
        errors: vec![error.to_key_error()],
        results: if by_key { failed_results() } else { Vec::new() },
        exec_details_v2: Some(Box::default()),
        ..PessimisticLockResponse::default()
    }
}

/// The result of a failed key.
pub(in crate::cluster) fn failed_results() -> Vec<PessimisticLockKeyResult> {
    vec![PessimisticLockKeyResult {
        r#type: PessimisticLockKeyResultType::LockResultFailed.into(),
        ..PessimisticLockKeyResult::default()
    }]
}

fn granted_response(
    request: &PessimisticLockRequest,
    force: bool,
    granted: Vec<Granted>,
) -> PessimisticLockResponse {
    let mut response = PessimisticLockResponse::default();
    for one in granted {
        let exists = one.value.is_some();
        let value = one.value.unwrap_or_else(Bytes::new);
        if force {
            let mut result = PessimisticLockKeyResult::default();
            if let Some(ts) = one.conflict_ts {
                result.r#type = PessimisticLockKeyResultType::LockResultLockedWithConflict.into();
                result.locked_with_conflict_ts = ts;
                result.value = value;
                result.existence = exists;
            } else if request.return_values {
                result.value = value;
                result.existence = exists;
            } else if request.check_existence {
                result.existence = exists;
            }
            response.results.push(result);
        } else if request.return_values {
            response.values.push(value);
            response.not_founds.push(!exists);
        } else if request.check_existence {
            response.not_founds.push(!exists);
        }
    }
    response
}
