//! The words of TiKV and tonic that `tikv-client` passes on, and that native errors replace by an
//! explanation. Programs search for them to decide on a retry.

use tikv::Error;
use tikv::error::TransportError;
use tonic::Code;

/// The words of `tikv-client` for a PD that does not respond: when it connects, and later.
pub(crate) const PD_UNREACHABLE: &str = "PD cluster failed to respond, or failed to connect to it";

const TIMEOUT: &str = "status: Cancelled, Timeout expired";
const KEY_TOO_LARGE: &str = "max key size exceeded";
const ENTRY_TOO_LARGE: &str = "raft entry is too large";

/// The names of TiKV's errors, which native texts keep, and their words in raw responses.
const REFUSALS: &[(&str, &str)] = &[
    (
        "ApiVersionNotMatched",
        "Api version in request does not match",
    ),
    ("CfDeprecated", "cf is deprecated"),
    ("InvalidCf", "invalid cf name"),
    ("InvalidKeyMode", "Key mode mismatched"),
    ("InvalidKeyRangeMode", "Key mode mismatched"),
    ("InvalidReqRange", "Request range exceeds bound"),
    ("KeyTooLarge", KEY_TOO_LARGE),
];

/// The words for the cause of a failure, if its native text lacks them.
pub(crate) fn of(cause: &Error) -> Option<String> {
    Some(match cause {
        Error::WriteConflict(it) => format!("WriteConflict {{ reason: {:?} }}", it.reason),
        Error::Aborted { message } => {
            let (_, words) = REFUSALS.iter().find(|(name, _)| message.contains(name))?;
            (*words).into()
        }
        Error::KeyTooLarge { .. } => KEY_TOO_LARGE.into(),
        Error::EntryTooLarge { .. } | Error::TransactionTooLarge { .. } => ENTRY_TOO_LARGE.into(),
        Error::Region(refusal) => of_region(refusal.error, refusal.region)?,
        Error::NoReplica { region } => format!("Leader of region {region} is not found"),
        Error::DeadlineExceeded(_) => TIMEOUT.into(),
        Error::Transport(failure) => match failure.error {
            TransportError::Deadline { .. } => TIMEOUT.into(),
            TransportError::Connect { .. } => {
                "status: Unavailable, error trying to connect: tcp connect error".into()
            }
            TransportError::Broken { .. } => "status: Unavailable, transport error".into(),
            TransportError::Status { code, .. } => format!("status: {:?}", Code::from(code as i32)),
            _ => return None,
        },
        _ => return None,
    })
}

fn of_region(name: &str, region: u64) -> Option<String> {
    Some(match name {
        "not_leader" => format!(
            "peer is not leader for region {region}, or Leader of region {region} is not found"
        ),
        "region_not_found" => format!("region {region} not found"),
        "region_not_initialized" => format!("region {region} not initialized"),
        "epoch_not_match" => "EpochNotMatch".into(),
        "stale_command" => "stale command".into(),
        "read_index_not_ready" => "read index not ready".into(),
        "proposal_in_merging_mode" => "peer in merging mode".into(),
        "recovery_in_progress" => "in the recovery progress".into(),
        "flashback_in_progress" => "in the flashback progress".into(),
        "mismatch_peer_id" => "mismatch peer id".into(),
        "peer_is_witness" => "peer is a witness".into(),
        _ => return None,
    })
}
