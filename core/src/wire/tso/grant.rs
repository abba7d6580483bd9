//! The response of the timestamp oracle.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tikv_proto::pdpb;

use crate::base::TransportError;
use crate::base::grpc_code::UNKNOWN;

/// A response of the timestamp oracle: the last of `count` timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TsoGrant {
    /// Milliseconds since the Unix epoch.
    pub physical: i64,
    /// The counter of the last timestamp.
    pub logical: i64,
    /// The number of timestamps.
    pub count: u32,
    /// The number of low bits of the counter that are a fixed suffix. Current PD versions send 0.
    pub suffix_bits: u32,
}

impl TsoGrant {
    /// Decodes a message of the timestamp stream of the server at `address`.
    ///
    /// # Errors
    ///
    /// [`TransportError::Decode`] for a malformed message, and [`TransportError::Status`] for one
    /// that reports an error. Drop the stream then, and pass the error to
    /// [`TsoBatcher::on_broken`](super::TsoBatcher::on_broken).
    pub fn decode(message: Bytes, address: &Arc<str>) -> Result<Self, TransportError> {
        // `tsopb.TsoResponse` has the same fields, and more that are not needed.
        let response =
            pdpb::TsoResponse::decode(message).map_err(|error| TransportError::Decode {
                address: address.clone(),
                message: error.to_string().into(),
            })?;
        if let Some(error) = response.header.and_then(|header| header.error)
            && error.r#type != pdpb::ErrorType::Ok as i32
        {
            return Err(TransportError::Status {
                address: address.clone(),
                code: UNKNOWN,
                message: error.message.into(),
            });
        }
        let timestamp = response.timestamp.unwrap_or_default();
        Ok(TsoGrant {
            physical: timestamp.physical,
            logical: timestamp.logical,
            count: response.count,
            suffix_bits: timestamp.suffix_bits,
        })
    }
}
