//! Checks the keys of a request against the API version of the storage and of the request.

use bytes::Bytes;
use tikv_proto::kvrpcpb::{ApiVersion, Context};

use super::mvcc::error::MvccError;
use super::mvcc::reader::hex;

/// The longest encoded key.
pub const KEY_LEN_MAX: usize = 8 * 1024;

/// Whether a request is transactional or raw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMode {
    /// Transactional.
    Txn,
    /// Raw.
    Raw,
}

/// The parameters for checking the keys of one request.
#[derive(Clone, Copy, Debug)]
pub struct ApiCheck<'a> {
    /// The API version of the storage.
    pub storage: ApiVersion,
    /// The request's context.
    pub context: &'a Context,
    /// TiKV's name for the command.
    pub command: &'static str,
    /// Transactional or raw.
    pub mode: KeyMode,
}

impl ApiCheck<'_> {
    /// The first bytes allowed, `None` for all.
    fn allowed(&self) -> Result<Option<&'static [u8]>, String> {
        let requested = self.context.api_version();
        Ok(match (self.storage, requested, self.mode) {
            (ApiVersion::V1, ApiVersion::V1, _) => None,
            // Clients send V1 also if the storage has TTL.
            (ApiVersion::V1ttl, ApiVersion::V1, KeyMode::Raw) => None,
            (ApiVersion::V2, ApiVersion::V1, KeyMode::Txn) => Some(b"mt"),
            (ApiVersion::V2, ApiVersion::V2, KeyMode::Txn) => Some(b"x"),
            (ApiVersion::V2, ApiVersion::V2, KeyMode::Raw) => Some(b"r"),
            (storage, _, _) => {
                return Err(format!(
                    "ApiVersionNotMatched {{ cmd: {}, storage_api_version: {storage:?}, \
                     req_api_version: {requested:?} }}",
                    self.command
                ));
            }
        })
    }

    /// Checks single keys by their first byte.
    pub fn keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> Result<(), ApiError> {
        let Some(allowed) = self.allowed().map_err(ApiError)? else {
            return Ok(());
        };
        for key in keys {
            if !key.first().is_some_and(|first| allowed.contains(first)) {
                return Err(ApiError(format!(
                    "InvalidKeyMode {{ cmd: {}, storage_api_version: {:?}, key: {:?} }}",
                    self.command,
                    self.storage,
                    hex(key)
                )));
            }
        }
        Ok(())
    }

    /// Checks a range. If keys must have a prefix, both bounds must be given and have it.
    pub fn range(&self, start: &[u8], end: &[u8]) -> Result<(), ApiError> {
        let Some(allowed) = self.allowed().map_err(ApiError)? else {
            return Ok(());
        };
        let inside = match (start.first(), end.first()) {
            (Some(first), Some(last)) if allowed.contains(first) => {
                first == last || (first.checked_add(1) == Some(*last) && end.len() == 1)
            }
            _ => false,
        };
        if inside {
            return Ok(());
        }
        let bound = |key: &[u8]| if key.is_empty() { None } else { Some(hex(key)) };
        Err(ApiError(format!(
            "InvalidKeyRangeMode {{ cmd: {}, storage_api_version: {:?}, range: ({:?}, {:?}) }}",
            self.command,
            self.storage,
            bound(start),
            bound(end)
        )))
    }
}

/// A request with keys that its API version does not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError(pub String);

impl From<ApiError> for MvccError {
    fn from(error: ApiError) -> Self {
        MvccError::Abort(format!("Error({})", error.0))
    }
}

impl From<ApiError> for super::error::CommandError {
    fn from(error: ApiError) -> Self {
        super::error::CommandError::Key(error.into())
    }
}

/// Fails if the encoded key of a transaction is too long.
pub fn check_key_len(encoded: &Bytes) -> Result<(), ApiError> {
    if encoded.len() > KEY_LEN_MAX {
        return Err(ApiError(format!(
            "KeyTooLarge {{ size: {}, limit: {KEY_LEN_MAX} }}",
            encoded.len()
        )));
    }
    Ok(())
}
