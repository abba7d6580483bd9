//! The table of all requests, each with its gRPC method, its field in the BatchCommands stream and
//! its response. The rules that depend on the kind of request are in `properties`.
//!
//! A [`Command`] is the body of a request without its context (region, epoch and peer). The body is
//! built once and shared by all attempts; each attempt's context is encoded in front of it.
//! (client-go: `tikvrpc.CmdType` and `tikvrpc.Request`)

mod decoding;
mod encoding;
mod health;
mod keys;
mod metadata;
mod pd;
mod properties;
mod rows;

use bytes::{BufMut, Bytes};
use prost::Message;
use tikv_proto::{
    cdcpb, coprocessor, debugpb, errorpb, keyspacepb, kvrpcpb, meta_storagepb, mpp, pdpb,
    resource_manager, tsopb,
};

pub(crate) use self::decoding::Decoding;
pub(crate) use self::encoding::RequestEncoder;
pub use self::encoding::encode_request;
pub use self::health::{HealthCheckRequest, HealthCheckResponse, ServingStatus};
pub(crate) use self::pd::EtcdWatchCreate;
pub use self::pd::{
    EtcdRangeRequest, EtcdRangeResponse, EtcdWatchRequest, EtcdWatchResponse, PdRequest,
};
use self::pd::{RequestHeader, header_error};
pub(crate) use self::properties::{Hazard, RequestKind, WhenOverdue, has_shared_lock};
pub(crate) use self::rows::EncodedRows;

/// A request to a store, with its response type: a message, or any [`Command`].
pub trait TikvRequest: Clone + Into<Command> + Send + Sync + 'static {
    /// The response type.
    type Response: Send + 'static;
    /// The name in errors, logs and labels.
    const LABEL: &'static str;

    /// Returns the response, if `reply` is of this request's type.
    fn response(reply: Response) -> Option<Self::Response>;
}

/// A response that may carry a region error instead of a result.
pub trait RegionResponse {
    /// Takes the region error out.
    fn take_region_error(&mut self) -> Option<errorpb::Error>;

    /// The region error, if there is one.
    fn region_error(&self) -> Option<&errorpb::Error>;

    /// A mutable reference to the region error, if there is one.
    fn region_error_mut(&mut self) -> Option<&mut errorpb::Error>;
}

/// A response that can be built from a region error. For servers.
pub trait FromRegionError {
    /// An otherwise empty response with this region error.
    fn from_region_error(error: errorpb::Error) -> Self;
}

/// Ties each message to the command that carries it, and to its response.
///
/// The first argument is the trait to implement. A row is `Variant: request type, response type;`.
macro_rules! requests {
    ($Request:ident; $( $variant:ident: $request:ty, $response:ty; )*) => {$(
        impl From<$request> for Command {
            fn from(request: $request) -> Self {
                Command::$variant(request)
            }
        }

        impl $Request for $request {
            type Response = $response;
            const LABEL: &'static str = stringify!($variant);

            fn response(reply: Response) -> Option<$response> {
                match reply {
                    Response::$variant(response) => Some(response),
                    _ => None,
                }
            }
        }
    )*};
}

/// As [`requests`] for one request to PD, unless its row is marked `untyped`.
macro_rules! pd_request {
    ($variant:ident: $request:ty, $response:ty) => {
        requests! { PdRequest; $variant: $request, $response; }
    };
    ($variant:ident: $request:ty, $response:ty, untyped) => {};
}

/// Defines [`Command`] and [`Response`], with one variant for each row. The name of the variant is
/// also the request's label. The rows of the three sections have these columns:
///
/// ```text
/// store { Variant: gRPC service, gRPC method, request type, response type, batch arm; }
/// pd    { Variant [header]: gRPC path, request type, response type, untyped; }
/// other { Variant [context]: gRPC path, request type, response type; }
/// ```
///
/// - `store`: the request has a `context` field and gets [`TikvRequest`]. The response must
///   implement [`RegionResponse`]. The batch arm is the request's field number in the BatchCommands
///   messages, or `None` if the request needs a unary call.
/// - `pd`: the request gets [`PdRequest`]. The optional `[header]` names the header field of both
///   messages. The optional `untyped` omits the trait and the conversion to `Command`, for a
///   request type that another row already uses, or for a method with streamed responses.
/// - `other`: the request is never batched, and gets a trait only from a separate [`requests`]. The
///   optional `[context]` names the request's context field.
macro_rules! catalogue {
    (
        store { $( $variant:ident: $service:literal, $method:literal, $request:ty, $response:ty, $arm:expr; )* }
        pd { $( $pd_variant:ident $([$header:ident])?: $pd_path:literal, $pd_request:ty, $pd_response:ty $(, $untyped:ident)?; )* }
        other { $( $other_variant:ident $([$context:ident])?: $other_path:literal, $other_request:ty, $other_response:ty; )* }
    ) => {
        /// The body of one request.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        #[allow(clippy::large_enum_variant, missing_docs)]
        pub enum Command {
            $( $variant($request), )*
            $( $pd_variant($pd_request), )*
            $( $other_variant($other_request), )*
        }

        /// The response to one request.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        #[allow(clippy::large_enum_variant, missing_docs)]
        pub enum Response {
            $( $variant($response), )*
            $( $pd_variant($pd_response), )*
            $( $other_variant($other_response), )*
            // Only the client's own scans get these (see `Decoding`). They are never sent: they
            // have no batch arm, and `encode` returns them as received, with keyspace prefixes.
            #[doc(hidden)]
            ScanPage(EncodedRows),
            #[doc(hidden)]
            RawScanPage(EncodedRows),
        }

        impl Command {
            /// The name in errors, logs and labels.
            pub const fn label(&self) -> &'static str {
                match self {
                    $( Command::$variant(_) => stringify!($variant), )*
                    $( Command::$pd_variant(_) => stringify!($pd_variant), )*
                    $( Command::$other_variant(_) => stringify!($other_variant), )*
                }
            }

            /// The gRPC path.
            pub const fn path(&self) -> &'static str {
                match self {
                    $( Command::$variant(_) => concat!("/", $service, "/", $method), )*
                    $( Command::$pd_variant(_) => $pd_path, )*
                    $( Command::$other_variant(_) => $other_path, )*
                }
            }

            /// The field of the BatchCommands messages that carries this request and its response;
            /// `None` if it needs a unary call.
            pub const fn batch_arm(&self) -> Option<u32> {
                match self {
                    $( Command::$variant(_) => $arm, )*
                    $( Command::$pd_variant(_) => None, )*
                    $( Command::$other_variant(_) => None, )*
                }
            }

            /// Puts a context into the body itself, for servers that take whole requests.
            /// Requests to PD, and health checks, have none.
            pub fn set_context(&mut self, context: Box<kvrpcpb::Context>) {
                match self {
                    $( Command::$variant(request) => request.context = Some(context), )*
                    $( Command::$pd_variant(_) => {} )*
                    $( Command::$other_variant(_request) => { $( _request.$context = Some(context); )? } )*
                }
            }

            /// Takes the context out of the body.
            pub(crate) fn take_context(&mut self) -> Option<Box<kvrpcpb::Context>> {
                match self {
                    $( Command::$variant(request) => request.context.take(), )*
                    $( Command::$pd_variant(_) => None, )*
                    $( Command::$other_variant(_request) => {
                        // The leading `None` gives the array a type if the row has no `[context]`.
                        [None, $( _request.$context.take() )?].into_iter().flatten().next()
                    } )*
                }
            }

            /// Whether the request has a context.
            pub(crate) const fn has_context(&self) -> bool {
                match self {
                    $( Command::$variant(_) => true, )*
                    $( Command::$pd_variant(_) => false, )*
                    $( Command::$other_variant(_) => {
                        // Empty unless the row has a `[context]`.
                        let fields: &[&str] = &[$( stringify!($context) )?];
                        !fields.is_empty()
                    } )*
                }
            }

            fn body_len(&self) -> usize {
                match self {
                    $( Command::$variant(request) => request.encoded_len(), )*
                    $( Command::$pd_variant(request) => request.encoded_len(), )*
                    $( Command::$other_variant(request) => request.encoded_len(), )*
                }
            }

            fn encode_body(&self, buf: &mut impl BufMut) {
                match self {
                    $( Command::$variant(request) => request.encode_raw(buf), )*
                    $( Command::$pd_variant(request) => request.encode_raw(buf), )*
                    $( Command::$other_variant(request) => request.encode_raw(buf), )*
                }
            }

            /// Decodes the response to this request.
            pub fn decode_response(&self, bytes: Bytes) -> Result<Response, prost::DecodeError> {
                Ok(match self {
                    $( Command::$variant(_) => Response::$variant(Message::decode(bytes)?), )*
                    $( Command::$pd_variant(_) => Response::$pd_variant(Message::decode(bytes)?), )*
                    $( Command::$other_variant(_) => Response::$other_variant(Message::decode(bytes)?), )*
                })
            }

            /// Reads the request of this gRPC path. For servers; `None` if the catalogue has no
            /// such path.
            #[inline] // So that only servers compile it.
            pub fn decode_request(path: &str, bytes: Bytes) -> Option<Result<Command, prost::DecodeError>> {
                Some(match path {
                    $( concat!("/", $service, "/", $method) => <$request>::decode(bytes).map(Command::$variant), )*
                    $( $pd_path => <$pd_request>::decode(bytes).map(Command::$pd_variant), )*
                    $( $other_path => <$other_request>::decode(bytes).map(Command::$other_variant), )*
                    _ => return None,
                })
            }

            /// Reads the request in field `arm` of a BatchCommands frame. For servers; `None` if
            /// the catalogue has no such field.
            #[inline] // So that only servers compile it.
            pub fn decode_batched(arm: u32, bytes: Bytes) -> Option<Result<Command, prost::DecodeError>> {
                $(
                    // Checks the type of the row's batch arm.
                    const _: Option<u32> = $arm;
                    if $arm == Some(arm) {
                        return Some(<$request>::decode(bytes).map(Command::$variant));
                    }
                )*
                None
            }
        }

        impl Response {
            /// The name of the request that this responds to.
            pub const fn label(&self) -> &'static str {
                match self {
                    $( Response::$variant(_) => stringify!($variant), )*
                    $( Response::$pd_variant(_) => stringify!($pd_variant), )*
                    $( Response::$other_variant(_) => stringify!($other_variant), )*
                    Response::ScanPage(_) => kvrpcpb::ScanRequest::LABEL,
                    Response::RawScanPage(_) => kvrpcpb::RawScanRequest::LABEL,
                }
            }

            /// Encodes the response. For servers.
            #[inline] // So that only servers compile it.
            pub fn encode(&self) -> Bytes {
                match self {
                    $( Response::$variant(response) => response.encode_to_vec().into(), )*
                    $( Response::$pd_variant(response) => response.encode_to_vec().into(), )*
                    $( Response::$other_variant(response) => response.encode_to_vec().into(), )*
                    Response::ScanPage(rows) | Response::RawScanPage(rows) => rows.message().clone(),
                }
            }

            /// The encoded length.
            pub(crate) fn encoded_len(&self) -> usize {
                match self {
                    $( Response::$variant(response) => response.encoded_len(), )*
                    $( Response::$pd_variant(response) => response.encoded_len(), )*
                    $( Response::$other_variant(response) => response.encoded_len(), )*
                    Response::ScanPage(rows) | Response::RawScanPage(rows) => rows.message().len(),
                }
            }

            /// The field of the BatchCommands messages that carries this response.
            pub const fn batch_arm(&self) -> Option<u32> {
                match self {
                    $( Response::$variant(_) => $arm, )*
                    _ => None,
                }
            }
        }

        impl RegionResponse for Response {
            fn take_region_error(&mut self) -> Option<errorpb::Error> {
                match self {
                    $( Response::$variant(response) => response.take_region_error(), )*
                    Response::CoprocessorStream(response) => response.take_region_error(),
                    _ => None,
                }
            }

            fn region_error(&self) -> Option<&errorpb::Error> {
                match self {
                    $( Response::$variant(response) => response.region_error(), )*
                    Response::CoprocessorStream(response) => response.region_error(),
                    _ => None,
                }
            }

            fn region_error_mut(&mut self) -> Option<&mut errorpb::Error> {
                match self {
                    $( Response::$variant(response) => response.region_error_mut(), )*
                    Response::CoprocessorStream(response) => response.region_error_mut(),
                    _ => None,
                }
            }
        }

        impl Command {
            /// Fills in the header, if the request is one to PD that has one.
            pub(crate) fn set_header(&mut self, header: &pdpb::RequestHeader) {
                match self {
                    $( Command::$pd_variant(_request) => {
                        $( _request.$header = Some(RequestHeader::of(header)); )?
                    } )*
                    // Requests to stores.
                    _ => {}
                }
            }
        }

        impl Response {
            /// The error in the header of one of PD's responses.
            pub(crate) fn header_error(&self) -> Option<pdpb::Error> {
                // This response has an error field instead of a header.
                if let Response::StoreGlobalConfig(response) = self {
                    return header_error(&response.error);
                }
                match self {
                    $( Response::$pd_variant(_response) => {
                        // The leading `None` gives the array a type if the row has no `[header]`.
                        [None, $( header_error(&_response.$header) )?].into_iter().flatten().next()
                    } )*
                    // The responses of stores have a region error instead.
                    _ => None,
                }
            }
        }

        /// The gRPC paths of all requests.
        #[cfg(test)]
        const PATHS: &[&str] = &[
            $( concat!("/", $service, "/", $method), )*
            $( $pd_path, )*
            $( $other_path, )*
        ];

        /// All requests to PD, as a pattern.
        macro_rules! pd_command {
            () => { $( Command::$pd_variant(_) )|* };
        }

        /// All responses of PD, as a pattern.
        macro_rules! pd_response {
            () => { $( Response::$pd_variant(_) )|* };
        }

        pub(crate) use {pd_command, pd_response};

        requests! { TikvRequest; $( $variant: $request, $response; )* }
        $( pd_request! { $pd_variant: $pd_request, $pd_response $(, $untyped)? } )*
    };
}

catalogue! {
    store {
        Get: "tikvpb.Tikv", "KvGet", kvrpcpb::GetRequest, kvrpcpb::GetResponse, Some(1);
        Scan: "tikvpb.Tikv", "KvScan", kvrpcpb::ScanRequest, kvrpcpb::ScanResponse, Some(2);
        Prewrite: "tikvpb.Tikv", "KvPrewrite", kvrpcpb::PrewriteRequest, kvrpcpb::PrewriteResponse, Some(3);
        Commit: "tikvpb.Tikv", "KvCommit", kvrpcpb::CommitRequest, kvrpcpb::CommitResponse, Some(4);
        Cleanup: "tikvpb.Tikv", "KvCleanup", kvrpcpb::CleanupRequest, kvrpcpb::CleanupResponse, Some(6);
        BatchGet: "tikvpb.Tikv", "KvBatchGet", kvrpcpb::BatchGetRequest, kvrpcpb::BatchGetResponse, Some(7);
        BatchRollback: "tikvpb.Tikv", "KvBatchRollback", kvrpcpb::BatchRollbackRequest, kvrpcpb::BatchRollbackResponse, Some(8);
        ScanLock: "tikvpb.Tikv", "KvScanLock", kvrpcpb::ScanLockRequest, kvrpcpb::ScanLockResponse, Some(9);
        ResolveLock: "tikvpb.Tikv", "KvResolveLock", kvrpcpb::ResolveLockRequest, kvrpcpb::ResolveLockResponse, Some(10);
        DeleteRange: "tikvpb.Tikv", "KvDeleteRange", kvrpcpb::DeleteRangeRequest, kvrpcpb::DeleteRangeResponse, Some(12);
        RawGet: "tikvpb.Tikv", "RawGet", kvrpcpb::RawGetRequest, kvrpcpb::RawGetResponse, Some(13);
        RawBatchGet: "tikvpb.Tikv", "RawBatchGet", kvrpcpb::RawBatchGetRequest, kvrpcpb::RawBatchGetResponse, Some(14);
        RawPut: "tikvpb.Tikv", "RawPut", kvrpcpb::RawPutRequest, kvrpcpb::RawPutResponse, Some(15);
        RawBatchPut: "tikvpb.Tikv", "RawBatchPut", kvrpcpb::RawBatchPutRequest, kvrpcpb::RawBatchPutResponse, Some(16);
        RawDelete: "tikvpb.Tikv", "RawDelete", kvrpcpb::RawDeleteRequest, kvrpcpb::RawDeleteResponse, Some(17);
        RawBatchDelete: "tikvpb.Tikv", "RawBatchDelete", kvrpcpb::RawBatchDeleteRequest, kvrpcpb::RawBatchDeleteResponse, Some(18);
        RawScan: "tikvpb.Tikv", "RawScan", kvrpcpb::RawScanRequest, kvrpcpb::RawScanResponse, Some(19);
        RawDeleteRange: "tikvpb.Tikv", "RawDeleteRange", kvrpcpb::RawDeleteRangeRequest, kvrpcpb::RawDeleteRangeResponse, Some(20);
        RawBatchScan: "tikvpb.Tikv", "RawBatchScan", kvrpcpb::RawBatchScanRequest, kvrpcpb::RawBatchScanResponse, Some(21);
        Coprocessor: "tikvpb.Tikv", "Coprocessor", coprocessor::Request, coprocessor::Response, Some(22);
        PessimisticLock: "tikvpb.Tikv", "KvPessimisticLock", kvrpcpb::PessimisticLockRequest, kvrpcpb::PessimisticLockResponse, Some(23);
        PessimisticRollback: "tikvpb.Tikv", "KVPessimisticRollback", kvrpcpb::PessimisticRollbackRequest, kvrpcpb::PessimisticRollbackResponse, Some(24);
        CheckTxnStatus: "tikvpb.Tikv", "KvCheckTxnStatus", kvrpcpb::CheckTxnStatusRequest, kvrpcpb::CheckTxnStatusResponse, Some(25);
        TxnHeartBeat: "tikvpb.Tikv", "KvTxnHeartBeat", kvrpcpb::TxnHeartBeatRequest, kvrpcpb::TxnHeartBeatResponse, Some(26);
        CheckSecondaryLocks: "tikvpb.Tikv", "KvCheckSecondaryLocks", kvrpcpb::CheckSecondaryLocksRequest, kvrpcpb::CheckSecondaryLocksResponse, Some(33);
        RawCoprocessor: "tikvpb.Tikv", "RawCoprocessor", kvrpcpb::RawCoprocessorRequest, kvrpcpb::RawCoprocessorResponse, Some(34);
        FlashbackToVersion: "tikvpb.Tikv", "KvFlashbackToVersion", kvrpcpb::FlashbackToVersionRequest, kvrpcpb::FlashbackToVersionResponse, Some(35);
        PrepareFlashbackToVersion: "tikvpb.Tikv", "KvPrepareFlashbackToVersion", kvrpcpb::PrepareFlashbackToVersionRequest, kvrpcpb::PrepareFlashbackToVersionResponse, Some(36);
        Flush: "tikvpb.Tikv", "KvFlush", kvrpcpb::FlushRequest, kvrpcpb::FlushResponse, Some(37);
        BufferBatchGet: "tikvpb.Tikv", "KvBufferBatchGet", kvrpcpb::BufferBatchGetRequest, kvrpcpb::BufferBatchGetResponse, Some(38);
        GetHealthFeedback: "tikvpb.Tikv", "GetHealthFeedback", kvrpcpb::GetHealthFeedbackRequest, kvrpcpb::GetHealthFeedbackResponse, Some(39);
        BroadcastTxnStatus: "tikvpb.Tikv", "BroadcastTxnStatus", kvrpcpb::BroadcastTxnStatusRequest, kvrpcpb::BroadcastTxnStatusResponse, Some(40);
        RawGetKeyTtl: "tikvpb.Tikv", "RawGetKeyTTL", kvrpcpb::RawGetKeyTtlRequest, kvrpcpb::RawGetKeyTtlResponse, None;
        RawCompareAndSwap: "tikvpb.Tikv", "RawCompareAndSwap", kvrpcpb::RawCasRequest, kvrpcpb::RawCasResponse, None;
        RawChecksum: "tikvpb.Tikv", "RawChecksum", kvrpcpb::RawChecksumRequest, kvrpcpb::RawChecksumResponse, None;
        UnsafeDestroyRange: "tikvpb.Tikv", "UnsafeDestroyRange", kvrpcpb::UnsafeDestroyRangeRequest, kvrpcpb::UnsafeDestroyRangeResponse, None;
        SplitRegion: "tikvpb.Tikv", "SplitRegion", kvrpcpb::SplitRegionRequest, kvrpcpb::SplitRegionResponse, None;
        MvccGetByKey: "tikvpb.Tikv", "MvccGetByKey", kvrpcpb::MvccGetByKeyRequest, kvrpcpb::MvccGetByKeyResponse, None;
        MvccGetByStartTs: "tikvpb.Tikv", "MvccGetByStartTs", kvrpcpb::MvccGetByStartTsRequest, kvrpcpb::MvccGetByStartTsResponse, None;
        GetLockWaitInfo: "tikvpb.Tikv", "GetLockWaitInfo", kvrpcpb::GetLockWaitInfoRequest, kvrpcpb::GetLockWaitInfoResponse, None;
    }
    pd {
        GetMembers [header]: "/pdpb.PD/GetMembers", pdpb::GetMembersRequest, pdpb::GetMembersResponse;
        GetClusterInfo [header]: "/pdpb.PD/GetClusterInfo", pdpb::GetClusterInfoRequest, pdpb::GetClusterInfoResponse;
        QueryRegion [header]: "/pdpb.PD/QueryRegion", pdpb::QueryRegionRequest, pdpb::QueryRegionResponse;
        BatchScanRegions [header]: "/pdpb.PD/BatchScanRegions", pdpb::BatchScanRegionsRequest, pdpb::BatchScanRegionsResponse;
        GetStore [header]: "/pdpb.PD/GetStore", pdpb::GetStoreRequest, pdpb::GetStoreResponse;
        GetAllStores [header]: "/pdpb.PD/GetAllStores", pdpb::GetAllStoresRequest, pdpb::GetAllStoresResponse;
        ScatterRegion [header]: "/pdpb.PD/ScatterRegion", pdpb::ScatterRegionRequest, pdpb::ScatterRegionResponse;
        SplitRegions [header]: "/pdpb.PD/SplitRegions", pdpb::SplitRegionsRequest, pdpb::SplitRegionsResponse;
        GetOperator [header]: "/pdpb.PD/GetOperator", pdpb::GetOperatorRequest, pdpb::GetOperatorResponse;
        GetMinTs [header]: "/pdpb.PD/GetMinTS", pdpb::GetMinTsRequest, pdpb::GetMinTsResponse;
        GetExternalTimestamp [header]: "/pdpb.PD/GetExternalTimestamp", pdpb::GetExternalTimestampRequest, pdpb::GetExternalTimestampResponse;
        SetExternalTimestamp [header]: "/pdpb.PD/SetExternalTimestamp", pdpb::SetExternalTimestampRequest, pdpb::SetExternalTimestampResponse;
        GetGcState [header]: "/pdpb.PD/GetGCState", pdpb::GetGcStateRequest, pdpb::GetGcStateResponse;
        AdvanceTxnSafePoint [header]: "/pdpb.PD/AdvanceTxnSafePoint", pdpb::AdvanceTxnSafePointRequest, pdpb::AdvanceTxnSafePointResponse;
        AdvanceGcSafePoint [header]: "/pdpb.PD/AdvanceGCSafePoint", pdpb::AdvanceGcSafePointRequest, pdpb::AdvanceGcSafePointResponse;
        SetGcBarrier [header]: "/pdpb.PD/SetGCBarrier", pdpb::SetGcBarrierRequest, pdpb::SetGcBarrierResponse;
        DeleteGcBarrier [header]: "/pdpb.PD/DeleteGCBarrier", pdpb::DeleteGcBarrierRequest, pdpb::DeleteGcBarrierResponse;
        GetRegionById [header]: "/pdpb.PD/GetRegionByID", pdpb::GetRegionByIdRequest, pdpb::GetRegionResponse;
        SplitAndScatterRegions [header]: "/pdpb.PD/SplitAndScatterRegions", pdpb::SplitAndScatterRegionsRequest, pdpb::SplitAndScatterRegionsResponse;
        AllocId [header]: "/pdpb.PD/AllocID", pdpb::AllocIdRequest, pdpb::AllocIdResponse;
        GetAllKeyspacesGcStates [header]: "/pdpb.PD/GetAllKeyspacesGCStates", pdpb::GetAllKeyspacesGcStatesRequest, pdpb::GetAllKeyspacesGcStatesResponse;
        SetGlobalGcBarrier [header]: "/pdpb.PD/SetGlobalGCBarrier", pdpb::SetGlobalGcBarrierRequest, pdpb::SetGlobalGcBarrierResponse;
        DeleteGlobalGcBarrier [header]: "/pdpb.PD/DeleteGlobalGCBarrier", pdpb::DeleteGlobalGcBarrierRequest, pdpb::DeleteGlobalGcBarrierResponse;
        GetRegion [header]: "/pdpb.PD/GetRegion", pdpb::GetRegionRequest, pdpb::GetRegionResponse;
        GetPrevRegion [header]: "/pdpb.PD/GetPrevRegion", pdpb::GetRegionRequest, pdpb::GetRegionResponse, untyped;
        // The next three are for a PD without `GetGCState`.
        GetGcSafePoint [header]: "/pdpb.PD/GetGCSafePoint", pdpb::GetGcSafePointRequest, pdpb::GetGcSafePointResponse;
        UpdateGcSafePoint [header]: "/pdpb.PD/UpdateGCSafePoint", pdpb::UpdateGcSafePointRequest, pdpb::UpdateGcSafePointResponse;
        UpdateServiceGcSafePoint [header]: "/pdpb.PD/UpdateServiceGCSafePoint", pdpb::UpdateServiceGcSafePointRequest, pdpb::UpdateServiceGcSafePointResponse;
        LoadGlobalConfig: "/pdpb.PD/LoadGlobalConfig", pdpb::LoadGlobalConfigRequest, pdpb::LoadGlobalConfigResponse;
        StoreGlobalConfig: "/pdpb.PD/StoreGlobalConfig", pdpb::StoreGlobalConfigRequest, pdpb::StoreGlobalConfigResponse;
        LoadKeyspace [header]: "/keyspacepb.Keyspace/LoadKeyspace", keyspacepb::LoadKeyspaceRequest, keyspacepb::LoadKeyspaceResponse;
        GetAllKeyspaces [header]: "/keyspacepb.Keyspace/GetAllKeyspaces", keyspacepb::GetAllKeyspacesRequest, keyspacepb::GetAllKeyspacesResponse;
        UpdateKeyspaceState [header]: "/keyspacepb.Keyspace/UpdateKeyspaceState", keyspacepb::UpdateKeyspaceStateRequest, keyspacepb::UpdateKeyspaceStateResponse;
        GetMetadata [header]: "/meta_storagepb.MetaStorage/Get", meta_storagepb::GetRequest, meta_storagepb::GetResponse;
        PutMetadata [header]: "/meta_storagepb.MetaStorage/Put", meta_storagepb::PutRequest, meta_storagepb::PutResponse;
        DeleteMetadata [header]: "/meta_storagepb.MetaStorage/Delete", meta_storagepb::DeleteRequest, meta_storagepb::DeleteResponse;
        ListResourceGroups: "/resource_manager.ResourceManager/ListResourceGroups", resource_manager::ListResourceGroupsRequest, resource_manager::ListResourceGroupsResponse;
        DeleteResourceGroup: "/resource_manager.ResourceManager/DeleteResourceGroup", resource_manager::DeleteResourceGroupRequest, resource_manager::DeleteResourceGroupResponse;
        // `AcquireTokenBuckets` is a bidirectional stream, used for one request and one response.
        AcquireTokenBuckets: "/resource_manager.ResourceManager/AcquireTokenBuckets", resource_manager::TokenBucketsRequest, resource_manager::TokenBucketsResponse;
        GetResourceGroup: "/resource_manager.ResourceManager/GetResourceGroup", resource_manager::GetResourceGroupRequest, resource_manager::GetResourceGroupResponse;
        // Streamed responses.
        WatchMetadata [header]: "/meta_storagepb.MetaStorage/Watch", meta_storagepb::WatchRequest, meta_storagepb::WatchResponse, untyped;
        WatchKeyspaces [header]: "/keyspacepb.Keyspace/WatchKeyspaces", keyspacepb::WatchKeyspacesRequest, keyspacepb::WatchKeyspacesResponse, untyped;
        WatchGcSafePointV2 [header]: "/pdpb.PD/WatchGCSafePointV2", pdpb::WatchGcSafePointV2Request, pdpb::WatchGcSafePointV2Response, untyped;
    }
    other {
        FindGroupByKeyspaceId: "/tsopb.TSO/FindGroupByKeyspaceID", tsopb::FindGroupByKeyspaceIdRequest, tsopb::FindGroupByKeyspaceIdResponse;
        // Both go to PD, and have the same message.
        AddResourceGroup: "/resource_manager.ResourceManager/AddResourceGroup", resource_manager::PutResourceGroupRequest, resource_manager::PutResourceGroupResponse;
        ModifyResourceGroup: "/resource_manager.ResourceManager/ModifyResourceGroup", resource_manager::PutResourceGroupRequest, resource_manager::PutResourceGroupResponse;
        // Unary calls to stores.
        DispatchMppTask: "/tikvpb.Tikv/DispatchMPPTask", mpp::DispatchTaskRequest, mpp::DispatchTaskResponse;
        CancelMppTask: "/tikvpb.Tikv/CancelMPPTask", mpp::CancelTaskRequest, mpp::CancelTaskResponse;
        MppIsAlive: "/tikvpb.Tikv/IsAlive", mpp::IsAliveRequest, mpp::IsAliveResponse;
        Compact: "/tikvpb.Tikv/Compact", kvrpcpb::CompactRequest, kvrpcpb::CompactResponse;
        GetTiFlashSystemTable: "/tikvpb.Tikv/GetTiFlashSystemTable", kvrpcpb::TiFlashSystemTableRequest, kvrpcpb::TiFlashSystemTableResponse;
        GetRegionProperties: "/debugpb.Debug/GetRegionProperties", debugpb::GetRegionPropertiesRequest, debugpb::GetRegionPropertiesResponse;
        // Streamed responses.
        CoprocessorStream [context]: "/tikvpb.Tikv/CoprocessorStream", coprocessor::Request, coprocessor::Response;
        BatchCoprocessor [context]: "/tikvpb.Tikv/BatchCoprocessor", coprocessor::BatchRequest, coprocessor::BatchResponse;
        EstablishMppConnection: "/tikvpb.Tikv/EstablishMPPConnection", mpp::EstablishMppConnectionRequest, mpp::MppDataPacket;
        // Both directions are streams.
        ChangeData: "/cdcpb.ChangeData/EventFeedV2", cdcpb::ChangeDataRequest, cdcpb::ChangeDataEvent;
        // Unary calls.
        GetStoreSafeTs: "/tikvpb.Tikv/GetStoreSafeTS", kvrpcpb::StoreSafeTsRequest, kvrpcpb::StoreSafeTsResponse;
        HealthCheck: "/grpc.health.v1.Health/Check", HealthCheckRequest, HealthCheckResponse;
        EtcdRange: "/etcdserverpb.KV/Range", EtcdRangeRequest, EtcdRangeResponse;
        // A bidirectional stream, used for one request and streamed responses.
        EtcdWatch: "/etcdserverpb.Watch/Watch", EtcdWatchRequest, EtcdWatchResponse;
    }
}

requests! {
    TikvRequest;
    BatchCoprocessor: coprocessor::BatchRequest, coprocessor::BatchResponse;
    DispatchMppTask: mpp::DispatchTaskRequest, mpp::DispatchTaskResponse;
    CancelMppTask: mpp::CancelTaskRequest, mpp::CancelTaskResponse;
    MppIsAlive: mpp::IsAliveRequest, mpp::IsAliveResponse;
    Compact: kvrpcpb::CompactRequest, kvrpcpb::CompactResponse;
    GetTiFlashSystemTable: kvrpcpb::TiFlashSystemTableRequest, kvrpcpb::TiFlashSystemTableResponse;
    GetRegionProperties: debugpb::GetRegionPropertiesRequest, debugpb::GetRegionPropertiesResponse;
    GetStoreSafeTs: kvrpcpb::StoreSafeTsRequest, kvrpcpb::StoreSafeTsResponse;
    EstablishMppConnection: mpp::EstablishMppConnectionRequest, mpp::MppDataPacket;
}

impl TikvRequest for Command {
    type Response = Response;
    const LABEL: &'static str = "request";

    fn response(reply: Response) -> Option<Response> {
        Some(reply)
    }
}

/// Implements the traits of region errors for responses that have a `region_error` field.
macro_rules! region_responses {
    ($($response:ty),* $(,)?) => {$(
        impl RegionResponse for $response {
            fn take_region_error(&mut self) -> Option<errorpb::Error> {
                self.region_error.take().map(|error| *error)
            }

            fn region_error(&self) -> Option<&errorpb::Error> {
                self.region_error.as_deref()
            }

            fn region_error_mut(&mut self) -> Option<&mut errorpb::Error> {
                self.region_error.as_deref_mut()
            }
        }

        impl FromRegionError for $response {
            fn from_region_error(error: errorpb::Error) -> Self {
                Self { region_error: Some(error.into()), ..Default::default() }
            }
        }
    )*};
}

region_responses! {
    kvrpcpb::GetResponse, kvrpcpb::ScanResponse, kvrpcpb::PrewriteResponse, kvrpcpb::CommitResponse,
    kvrpcpb::CleanupResponse, kvrpcpb::BatchGetResponse, kvrpcpb::BatchRollbackResponse,
    kvrpcpb::ScanLockResponse, kvrpcpb::ResolveLockResponse, kvrpcpb::DeleteRangeResponse,
    kvrpcpb::RawGetResponse, kvrpcpb::RawBatchGetResponse, kvrpcpb::RawPutResponse,
    kvrpcpb::RawBatchPutResponse, kvrpcpb::RawDeleteResponse, kvrpcpb::RawBatchDeleteResponse,
    kvrpcpb::RawScanResponse, kvrpcpb::RawDeleteRangeResponse, kvrpcpb::RawBatchScanResponse,
    coprocessor::Response, kvrpcpb::PessimisticLockResponse, kvrpcpb::PessimisticRollbackResponse,
    kvrpcpb::CheckTxnStatusResponse, kvrpcpb::TxnHeartBeatResponse,
    kvrpcpb::CheckSecondaryLocksResponse, kvrpcpb::RawCoprocessorResponse,
    kvrpcpb::FlashbackToVersionResponse, kvrpcpb::PrepareFlashbackToVersionResponse,
    kvrpcpb::FlushResponse, kvrpcpb::BufferBatchGetResponse, kvrpcpb::GetHealthFeedbackResponse,
    kvrpcpb::RawGetKeyTtlResponse, kvrpcpb::RawCasResponse, kvrpcpb::RawChecksumResponse,
    kvrpcpb::UnsafeDestroyRangeResponse, kvrpcpb::SplitRegionResponse,
    kvrpcpb::MvccGetByKeyResponse, kvrpcpb::MvccGetByStartTsResponse,
    kvrpcpb::GetLockWaitInfoResponse,
}

impl RegionResponse for kvrpcpb::BroadcastTxnStatusResponse {
    fn take_region_error(&mut self) -> Option<errorpb::Error> {
        None
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        None
    }

    fn region_error_mut(&mut self) -> Option<&mut errorpb::Error> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_responses_are_unchanged_by_encoding_and_decoding() {
        let request = Command::from(kvrpcpb::GetRequest {
            key: "k".into(),
            ..Default::default()
        });
        let bytes = encode_request(None, &request);
        assert_eq!(
            Command::decode_request(request.path(), bytes.clone()).unwrap(),
            Ok(request.clone())
        );
        assert_eq!(
            Command::decode_batched(1, bytes.clone()).unwrap(),
            Ok(request.clone())
        );
        assert!(Command::decode_batched(5, bytes.clone()).is_none());
        assert!(Command::decode_request("/tikvpb.Tikv/KvNothing", bytes).is_none());

        let response = Response::Get(kvrpcpb::GetResponse {
            not_found: true,
            ..Default::default()
        });
        assert_eq!(
            request.decode_response(response.encode()),
            Ok(response.clone())
        );
        assert!(
            request
                .decode_response(Bytes::from_static(&[0xFF]))
                .is_err()
        );
        assert_eq!(response.batch_arm(), request.batch_arm());
        assert!(kvrpcpb::GetRequest::response(response).is_some());
        assert!(kvrpcpb::GetRequest::response(Response::Scan(Default::default())).is_none());
    }
}
