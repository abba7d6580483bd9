use super::*;

fn conflict(key: &str) -> Error {
    Error::WriteConflict(Box::new(WriteConflict::new(key.into(), 5.into(), 7.into())))
}

#[test]
fn an_error_is_small() {
    assert!(size_of::<Error>() <= 64, "{}", size_of::<Error>());
}

#[test]
fn a_retryable_error_is_never_undetermined() {
    let conflict = conflict("k");
    assert!(conflict.is_retryable() && conflict.is_conflict() && !conflict.is_undetermined());
    let lost = Error::Undetermined(Box::new(Undetermined::new(5.into(), 9.into(), conflict)));
    assert!(lost.is_undetermined() && !lost.is_retryable() && !lost.is_conflict());
}

#[test]
fn messages_name_the_key_the_cause_and_the_next_step() {
    assert_eq!(
        conflict("k\n").to_string(),
        "write conflict on key k\\n: transaction 7 has locked it, and this one started at 5; \
         retry in a new transaction"
    );
    let gone = Error::Unavailable(Box::new(Unavailable::new(
        BackoffKind::RegionMiss,
        3,
        Duration::from_millis(14),
        Error::TransactionEnded,
        vec![],
    )));
    assert_eq!(gone.kind(), ErrorKind::Unavailable);
    assert_eq!(
        gone.to_string(),
        "region is unavailable: gave up after 3 attempts and 14ms of backoff; \
         last cause: the transaction has been committed or rolled back already"
    );
}
