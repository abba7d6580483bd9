//! PD's rate limit, which a test switches on for a number of requests.

use bytes::Bytes;
use prost::Message;
use tikv_proto::pdpb::{ErrorType, GetMembersResponse, StoreGlobalConfigResponse};

use super::Pd;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::version::Feature;

const EXCEEDED: &str = "[PD:common:ErrRateLimitExceeded]rate limit exceeded";
const EXCEEDED_IN_RELEASES: &str = "[PD:server:ErrRateLimitExceeded]rate limit exceeded";

impl Pd {
    /// Rejects the next requests because of the rate limit; 0 ends it. Streams and GetMembers are
    /// not affected.
    pub fn rate_limit_next(&mut self, count: u32) {
        self.too_many = count;
    }

    /// Applies the rate limit to a call of a gRPC method. Returns an encoded response if the member
    /// reports the limit in a response and not as a status.
    pub(crate) fn check_rate(
        &mut self,
        member: usize,
        path: &str,
    ) -> Result<Option<Bytes>, GrpcError> {
        if self.too_many == 0 {
            return Ok(None);
        }
        let refusal = self.rate_limit_refusal(member, path);
        self.too_many -= u32::from(refusal != Ok(None));
        refusal
    }

    /// The refusal of a member whose rate limit is exceeded, as [`check_rate`](Self::check_rate)
    /// returns it.
    pub(crate) fn rate_limit_refusal(
        &self,
        member: usize,
        path: &str,
    ) -> Result<Option<Bytes>, GrpcError> {
        if self.check_method(member, path).is_err() {
            return Ok(None);
        }
        if self.member_has(member, Feature::RateLimitStatus) {
            return Err(GrpcError::new(GrpcCode::ResourceExhausted, EXCEEDED));
        }
        // Releases only limit their main service.
        let Some(method) = path.strip_prefix("/pdpb.PD/") else {
            return Ok(None);
        };
        let header = self.error_header(ErrorType::Unknown, EXCEEDED_IN_RELEASES);
        let response = match method {
            "Tso" | "QueryRegion" | "LoadGlobalConfig" => {
                return Err(GrpcError::new(GrpcCode::Unknown, EXCEEDED_IN_RELEASES));
            }
            "StoreGlobalConfig" => {
                let error = header.and_then(|header| header.error);
                StoreGlobalConfigResponse { error }.encode_to_vec()
            }
            // The header is the first field of all other responses.
            _ => GetMembersResponse {
                header,
                ..GetMembersResponse::default()
            }
            .encode_to_vec(),
        };
        Ok(Some(response.into()))
    }
}
