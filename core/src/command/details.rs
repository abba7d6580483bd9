//! Skips the execution details of the most frequent responses. TiKV always sends them, and decoding them takes longer
//! than decoding a value.

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message};

use super::{Command, Response};

/// Whether the caller reads `exec_details_v2` of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Details {
    Keep,
    Skip,
}

impl Details {
    /// Decodes the response to `command`.
    pub(crate) fn decode(self, command: &Command, bytes: Bytes) -> Result<Response, DecodeError> {
        match (self, command) {
            (Details::Skip, Command::Get(_)) => without_field(6, bytes).map(Response::Get),
            (Details::Skip, Command::Prewrite(_)) => {
                without_field(5, bytes).map(Response::Prewrite)
            }
            (Details::Skip, Command::Commit(_)) => without_field(4, bytes).map(Response::Commit),
            (Details::Skip, Command::BatchGet(_)) => {
                without_field(4, bytes).map(Response::BatchGet)
            }
            (Details::Skip, Command::PessimisticLock(_)) => {
                without_field(7, bytes).map(Response::PessimisticLock)
            }
            _ => command.decode_response(bytes),
        }
    }
}

fn without_field<M: Message + Default>(skipped: u32, mut bytes: Bytes) -> Result<M, DecodeError> {
    let mut message = M::default();
    while !bytes.is_empty() {
        let ((field, wire_type), context) = (decode_key(&mut bytes)?, DecodeContext::default());
        match field == skipped {
            true => skip_field(wire_type, field, &mut bytes, context)?,
            false => message.merge_field(field, wire_type, &mut bytes, context)?,
        }
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use tikv_proto::kvrpcpb::{CommitResponse, GetResponse, PrewriteResponse};

    use super::*;

    #[test]
    fn only_the_details_are_skipped() {
        let responses = |has_details: bool| {
            let details = || has_details.then(Box::default);
            [
                Response::Get(GetResponse {
                    value: "v".into(),
                    commit_ts: 7,
                    exec_details_v2: details(),
                    ..Default::default()
                }),
                Response::Prewrite(PrewriteResponse {
                    one_pc_commit_ts: 7,
                    exec_details_v2: details(),
                    ..Default::default()
                }),
                Response::Commit(CommitResponse {
                    commit_version: 7,
                    exec_details_v2: details(),
                    ..Default::default()
                }),
            ]
        };
        for (whole, without) in responses(true).into_iter().zip(responses(false)) {
            let command = Command::decode_batched(whole.batch_arm().unwrap(), Bytes::new());
            let (command, bytes) = (command.unwrap().unwrap(), whole.encode());
            assert_eq!(Details::Keep.decode(&command, bytes.clone()), Ok(whole));
            assert_eq!(Details::Skip.decode(&command, bytes.clone()), Ok(without));
            assert!(
                Details::Skip
                    .decode(&command, bytes.slice(..bytes.len() - 1))
                    .is_err()
            );
        }
    }
}
