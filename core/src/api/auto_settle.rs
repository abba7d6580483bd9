//! The steps with which a call settles its own undetermined commit. Called after the commit of a
//! transaction, and by each member of a group.

use std::time::Duration;

use super::shared::Shared;
use crate::backoff::budget;
use crate::base::{
    BackoffKind, CommitToken, Committed, DeadlineExceeded, Error, Result, Undetermined, Why, boxed,
};
use crate::call::{Call, counted};
use crate::commit::UnsettledLocks;
use crate::dispatch::ClientHandle;
use crate::driver::Io;
use crate::plant;
use crate::task::sleep;
use crate::txn::lock::verdict::TxnOutcome;

/// The backoff after an error that the requests of `settle` do not retry themselves.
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
    let limit = client.call_options.auto_settle;
    let Some(token) = commit.token().filter(|_| !limit.is_zero()) else {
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
        Err(cause) => {
            commit.cause = cause;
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

/// Also retries after errors that other calls return, such as that of a flashback. The caller could
/// do nothing else about them.
async fn settle_until_deadline(
    call: &Call<'_>,
    shared: &Shared,
    token: &CommitToken,
) -> Result<TxnOutcome> {
    loop {
        let mut attempt = call.step(budget::UNLIMITED);
        let error = match shared.settle(&mut attempt, token).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        let is_final = match error {
            Error::SnapshotTooOld { .. } | Error::Closed => true,
            Error::DeadlineExceeded(_) => call.deadline() <= Some(call.now()),
            _ => false,
        };
        if is_final {
            return Err(error);
        }

        let why = Why::Backoff(BackoffKind::TxnLock);
        match call.wait(why, sleep(call.io(), SETTLE_BACKOFF, why)).await {
            Ok(slept) => slept?,
            Err(timeout) => return Err(timeout.or_last(|| error)),
        }
        if shared.cluster.background.is_closed() {
            return Err(Error::Closed);
        }
    }
}

/// The result of a commit that was undetermined, and has this `outcome`. `is_late`: the deadline of
/// its call has passed. Only [`Error::Restart`] lets the call run again.
fn result_of(commit: Undetermined, outcome: TxnOutcome, is_late: bool) -> Result<Committed> {
    match (outcome, commit.cause) {
        (TxnOutcome::Committed(commit_ts), _) => Ok(Committed {
            commit_ts: Some(commit_ts),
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
