//! The steps with which a call settles its own undetermined commit. Called after the commit of a
//! transaction, and by each member of a group.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::shared::Shared;
use crate::backoff::budget;
use crate::base::{
    BackoffKind, CommitMode, CommitToken, Committed, DeadlineExceeded, Error, Instant, Result,
    Undetermined, Why, boxed,
};
use crate::call::{Call, counted};
use crate::commit::UnsettledLocks;
use crate::dispatch::ClientHandle;
use crate::driver::Io;
use crate::plant;
use crate::task::{Dropped, sleep};
use crate::txn::lock::verdict::TxnOutcome;

/// The time limit of the first attempt to settle. Without it, one lost request would use up a limit
/// of the length of `requests.timeout`.
const FIRST_ATTEMPT_MAX: Duration = Duration::from_secs(4);
/// Each further attempt has twice as long, up to this limit.
const ATTEMPT_MAX: Duration = Duration::from_secs(64);
/// The backoff after an attempt has failed.
const SETTLE_BACKOFF: Duration = Duration::from_millis(500);

/// Settles the commit of the call of `io`, if the options of `client` ask for that. Also removes its
/// `locks`; without them, that is left to the transactions that meet them.
///
/// # Errors
///
/// - [`Error::Restart`] or [`Error::DeadlineExceeded`]: it is not committed, and will not be;
/// - [`Error::Undetermined`] for the same commit. Its cause is the error that has ended this step.
pub(super) async fn auto_settle(
    io: &Io<'_>,
    client: &ClientHandle,
    shared: &Shared,
    mut commit: Box<Undetermined>,
    locks: Option<UnsettledLocks>,
) -> Result<Committed> {
    let (Some(limit), Some(token)) = (client.call_options.auto_settle, commit.token()) else {
        return Err(Error::Undetermined(commit));
    };

    let mut settler = client.clone();
    *settler.options_mut() = client.call_options.for_settling(io.now() + limit);
    // A call of its own, so that metrics and traces show it like one of the application.
    let settle = counted!(settler, "settle", UNLIMITED, |call| {
        settle_until_deadline(call, shared, token).await
    });
    let settled = boxed(settle).await;
    let settled =
        plant!(AutoSettleAssumesRollback => settled.or(Ok(TxnOutcome::RolledBack)), else settled);
    let outcome = match settled {
        Ok(outcome) => outcome,
        Err(error) => {
            commit.cause = error.or_last(|| commit.cause.clone());
            commit.settle_limit = Some(limit);
            return Err(Error::Undetermined(commit));
        }
    };

    if let Some(locks) = locks {
        locks.finish(io, &commit, outcome);
    }
    let deadline = client.call_options.deadline(io.began());
    let is_late = deadline.is_some_and(|deadline| io.now() >= deadline);
    result_of(*commit, outcome, is_late)
}

/// Makes attempts until one has a final result, or the deadline of `call` has passed.
async fn settle_until_deadline(
    call: &Call<'_>,
    shared: &Shared,
    token: &CommitToken,
) -> Result<TxnOutcome> {
    shared.wait_for_shared_commit(call, token.start_ts).await;
    let mut last_error = None;
    let attempts = async {
        let mut attempt_max = FIRST_ATTEMPT_MAX;
        loop {
            match join_attempt(call, shared, token, call.now() + attempt_max).await? {
                Err(error) if !is_final(&error) => last_error = Some(error),
                ended => return ended,
            }
            let why = Why::Backoff(BackoffKind::TikvRpc);
            sleep(call.io(), SETTLE_BACKOFF, why).await?;
            attempt_max = ATTEMPT_MAX.min(attempt_max * 2);
        }
    };
    match (call.wait(Why::Response, attempts).await, last_error) {
        (Ok(ended), _) => ended,
        // This one names the server that the attempt has waited for.
        (Err(Error::DeadlineExceeded(_)), Some(timeout @ Error::DeadlineExceeded(_))) => {
            Err(timeout)
        }
        (Err(timeout), Some(error)) => Err(timeout.or_last(|| error)),
        (Err(timeout), None) => Err(timeout),
    }
}

/// Starts an attempt that lasts until `end` at most, unless one is in flight. So the calls of a
/// group share the requests for their commit.
fn join_attempt(
    call: &Call<'_>,
    shared: &Shared,
    token: &CommitToken,
    end: Instant,
) -> impl Future<Output = Result<Result<TxnOutcome>, Dropped>> + use<> {
    let end = call.deadline().map_or(end, |deadline| deadline.min(end));
    let options = call.options().for_settling(end);
    let resolver = shared.read_services.resolver.clone();
    let background = shared.cluster.background.clone();
    let token = token.clone();
    let start_ts = token.start_ts;
    let attempt = async move |io: Io<'static>| {
        let mut call = Call::new(&io, &options, budget::UNLIMITED);
        let settle = boxed(resolver.settle(&mut call, &token));
        match select(pin!(background.closed()), settle).await {
            Either::Left(_) => Err(Error::Closed),
            Either::Right((ended, _)) => ended,
        }
    };
    shared.settling.join(call.io(), "settle", start_ts, attempt)
}

/// Whether no further attempt can have another result. Even an error that other calls do not retry,
/// such as that of a flashback, may pass within the limit.
fn is_final(error: &Error) -> bool {
    matches!(error, Error::SnapshotTooOld { .. } | Error::Closed)
}

/// The result of a commit that was undetermined, and has this `outcome`. `is_late`: the deadline of
/// its call has passed. Only [`Error::Restart`] lets the call run again.
fn result_of(commit: Undetermined, outcome: TxnOutcome, is_late: bool) -> Result<Committed> {
    match (outcome, commit.cause) {
        (TxnOutcome::Committed(commit_ts), _) => Ok(Committed {
            commit_ts: Some(commit_ts),
            mode: CommitMode::Unknown,
            ..Committed::default()
        }),
        (TxnOutcome::RolledBack, timeout @ Error::DeadlineExceeded(_)) if is_late => Err(timeout),
        (TxnOutcome::RolledBack, cause) if is_late => {
            let exceeded = DeadlineExceeded::new(Why::Response, 0, Some(cause));
            Err(Error::DeadlineExceeded(Box::new(exceeded)))
        }
        (TxnOutcome::RolledBack, cause) => {
            let start_ts = commit.start_ts;
            let message = format!(
                "the client has rolled back transaction {start_ts}, whose commit had no result \
                 ({cause})"
            );
            Err(Error::Restart {
                message: message.into(),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn a_commit_that_is_rolled_back_is_retryable_until_its_deadline() {
        use TxnOutcome::RolledBack;
        let committed = TxnOutcome::Committed(9.into());
        let timeout = DeadlineExceeded::new(Why::Response, 0, None);
        let timeout = Error::DeadlineExceeded(Box::new(timeout));
        let outage = Error::NoReplica { region: 2 };
        for (outcome, cause, is_late, expected) in [
            (committed, &outage, false, Ok(Some(9.into()))),
            (committed, &timeout, true, Ok(Some(9.into()))),
            (RolledBack, &outage, false, Err(ErrorKind::Restart)),
            // A retry timeout has ended a wait of the commit.
            (RolledBack, &timeout, false, Err(ErrorKind::Restart)),
            (RolledBack, &outage, true, Err(ErrorKind::DeadlineExceeded)),
            (RolledBack, &timeout, true, Err(ErrorKind::DeadlineExceeded)),
        ] {
            let commit = Undetermined::new(5.into(), 0.into(), cause.clone());
            let result = result_of(commit, outcome, is_late);
            if let Err(error) = &result {
                assert!(error.to_string().contains(&cause.to_string()), "{error}");
            }
            let result = result.map(|it| it.commit_ts).map_err(|it| it.kind());
            assert_eq!(result, expected, "{outcome:?}, {cause}, {is_late}");
        }
    }
}
