//! Encodes a request: the context of one attempt, and then the body that all attempts share.

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::Command;
use crate::wire::context::RequestContext;

/// The field number of the context in every request to a store.
const CONTEXT_FIELD: u32 = 1;

/// A request with its context, whose length has been calculated.
pub(crate) struct RequestEncoder<'a> {
    context: Option<&'a RequestContext>,
    context_len: usize,
    command: &'a Command,
    /// The number of bytes that [`encode`](Self::encode) writes.
    pub(crate) len: usize,
}

impl<'a> RequestEncoder<'a> {
    pub(crate) fn new(context: Option<&'a RequestContext>, command: &'a Command) -> Self {
        let mut len = command.body_len();
        let mut context_len = 0;
        if let Some(context) = context {
            context_len = context.encoded_len();
            len += key_len(CONTEXT_FIELD) + encoded_len_varint(context_len as u64) + context_len;
        }
        RequestEncoder {
            context,
            context_len,
            command,
            len,
        }
    }

    /// Writes the context, then the body. prost writes into a vector three times as fast as
    /// into `BytesMut`.
    pub(crate) fn encode(&self, buf: &mut Vec<u8>) {
        if let Some(context) = self.context {
            encode_key(CONTEXT_FIELD, WireType::LengthDelimited, buf);
            encode_varint(self.context_len as u64, buf);
            context.encode(buf);
        }
        self.command.encode_body(buf);
    }
}

/// The encoding of a request, as it goes into a unary call.
pub fn encode_request(context: Option<&RequestContext>, command: &Command) -> Bytes {
    let request = RequestEncoder::new(context, command);
    let mut buf = Vec::with_capacity(request.len);
    request.encode(&mut buf);
    buf.into()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use tikv_proto::kvrpcpb;

    use super::*;

    #[test]
    fn a_separate_context_encodes_like_one_inside_the_request() {
        let context = kvrpcpb::Context {
            region_id: 7,
            cluster_id: 9,
            ..Default::default()
        };
        let body = kvrpcpb::GetRequest {
            key: "k".into(),
            version: 5,
            ..Default::default()
        };
        let whole = kvrpcpb::GetRequest {
            context: Some(Box::new(context.clone())),
            ..body.clone()
        };
        let encoded = encode_request(Some(&context.clone().into()), &body.clone().into());
        assert_eq!(encoded, whole.encode_to_vec());
        let mut command = Command::from(body);
        command.set_context(Box::new(context));
        assert_eq!(command, Command::Get(whole));
    }

    /// A request gets the context of each attempt.
    /// (client-go: `TestAttachContextSetsRequestContext`)
    #[test]
    fn attach_context_sets_request_context() {
        type WithContext = fn(Option<Box<kvrpcpb::Context>>) -> Command;
        let commands: [WithContext; 2] = [
            |context| {
                kvrpcpb::GetRequest {
                    context,
                    ..Default::default()
                }
                .into()
            },
            |context| kvrpcpb::GetLockWaitInfoRequest { context }.into(),
        ];
        for with in commands {
            let body = with(None);
            let mut attached = with(None);
            for (region_id, keyspace, name) in [(123, 456, "first"), (789, 101_112, "next")] {
                let context = kvrpcpb::Context {
                    region_id,
                    api_version: kvrpcpb::ApiVersion::V2.into(),
                    keyspace: Some(kvrpcpb::context::Keyspace::KeyspaceId(keyspace)),
                    keyspace_name: name.into(),
                    ..Default::default()
                };
                let expected = with(Some(Box::new(context.clone())));
                let encoded = encode_request(Some(&context.clone().into()), &body);
                assert_eq!(encoded, encode_request(None, &expected));
                attached.set_context(Box::new(context));
                assert_eq!(attached, expected);
            }
        }
    }
}
