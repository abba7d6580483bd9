//! The TSO microservice, `tsopb.TSO`. PD can switch to it and back while clients are connected.
//!
//! Its servers have the same addresses as the members of PD, but their own primary. Timestamps also
//! rise across a switch. Keyspaces are in the default group, unless [`Pd::set_keyspace_group`] has
//! moved them. In this mode, every member of PD forwards timestamp requests to the microservice.

use tikv_proto::pdpb::Timestamp;
use tikv_proto::tsopb::{
    Error, ErrorType, FindGroupByKeyspaceIdRequest, FindGroupByKeyspaceIdResponse, GetMinTsRequest,
    GetMinTsResponse, KeyspaceGroup, KeyspaceGroupMember, RequestHeader, ResponseHeader,
    TsoRequest, TsoResponse, find_group_by_keyspace_id_request,
};

use super::groups::DEFAULT_GROUP;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::pd::Pd;
use crate::cluster::version::Feature;

/// Upper bound of the group ids, exclusive.
const GROUPS_MAX: u32 = 4096;

/// The TSO microservice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TsoService {
    /// The primary server, counted from 0; `None` during an election.
    pub primary: Option<usize>,
}

impl Pd {
    /// Switches the TSO microservice on, with its primary server, or off.
    pub fn set_tso_service(&mut self, now_ms: u64, service: Option<TsoService>) {
        let members = self.members.len();
        let service = service.map(|service| TsoService {
            primary: service.primary.filter(|&server| server < members),
        });
        if service == self.tso_service {
            return;
        }
        // The next allocator starts above all timestamps of the previous one.
        self.resume_tso(now_ms);
        if service.is_none() {
            self.jump_tso(self.keyspace_groups.upper_bound_ms());
        }
        self.tso_service = service;
        self.tso_changes += 1;
        self.watched += 1;
    }

    /// The TSO microservice, if it is on.
    pub fn tso_service(&self) -> Option<TsoService> {
        self.tso_service
    }

    /// The URLs of the microservice; empty if it is off.
    pub(in crate::cluster::pd) fn tso_urls(&self) -> Vec<String> {
        let servers = self.tso_service.map(|_| self.members.iter());
        let urls = servers.into_iter().flatten().map(tso_url);
        urls.collect()
    }

    /// Answers one request of the microservice's stream. An error ends the stream.
    pub fn tso_service_tso(
        &mut self,
        now_ms: u64,
        server: usize,
        request: TsoRequest,
    ) -> Result<TsoResponse, GrpcError> {
        let service = self.served_tso()?;
        let header = request.header.unwrap_or_default();
        self.check_cluster_id(header.cluster_id)?;
        self.check_callee(server, &header)
            .map_err(|message| GrpcError::new(GrpcCode::FailedPrecondition, message))?;
        let unknown = |message: String| GrpcError::new(GrpcCode::Unknown, message);
        if header.keyspace_group_id >= GROUPS_MAX {
            return Err(unknown(format!(
                "[PD:tso:ErrKeyspaceGroupIDInvalid]the keyspace group id is invalid, {} shouldn't \
                 >= {GROUPS_MAX}",
                header.keyspace_group_id
            )));
        }
        // The group of the keyspace responds, also if the request names another one.
        let group = self.keyspace_groups.of(keyspace(&header));
        if group == DEFAULT_GROUP && header.keyspace_group_id != DEFAULT_GROUP {
            return Err(unknown(format!(
                "[PD:tso:ErrKeyspaceNotAssigned]the keyspace {} isn't assigned to any keyspace group",
                keyspace(&header)
            )));
        }
        if service.primary != Some(server) {
            return Err(not_leading());
        }
        Ok(TsoResponse {
            header: Some(self.group_header(group)),
            count: request.count,
            timestamp: Some(self.allocate_tso(now_ms, group, request.count)?),
        })
    }

    /// Returns the keyspace group of a keyspace and its servers.
    pub fn find_group_by_keyspace_id(
        &self,
        server: usize,
        request: FindGroupByKeyspaceIdRequest,
    ) -> Result<FindGroupByKeyspaceIdResponse, GrpcError> {
        let service = self.served_tso()?;
        let header = request.header.unwrap_or_default();
        let refused = |error| {
            Ok(FindGroupByKeyspaceIdResponse {
                header: Some(ResponseHeader {
                    error: Some(error),
                    ..self.group_header(header.keyspace_group_id)
                }),
                ..FindGroupByKeyspaceIdResponse::default()
            })
        };
        if let Err(error) = self.check_tso_header(server, &header) {
            return refused(error);
        }
        let has_revision = self.member_has(server, Feature::KeyspaceGroupRevision);
        if has_revision && request.mod_revision > self.tso_changes {
            let message = "[PD:keyspace:ErrKeyspaceGroupModRevisionStale]keyspace group mod revision \
                           is stale";
            return refused(error(ErrorType::InvalidValue, message));
        }
        let members = self.members.iter().enumerate();
        let members = members.map(|(index, member)| KeyspaceGroupMember {
            address: tso_url(member),
            is_primary: service.primary == Some(index),
        });
        let group = self.keyspace_groups.of(match request.keyspace {
            Some(find_group_by_keyspace_id_request::Keyspace::KeyspaceId(id)) => id,
            Some(find_group_by_keyspace_id_request::Keyspace::KeyspaceIdentity(_)) | None => 0,
        });
        Ok(FindGroupByKeyspaceIdResponse {
            header: Some(self.group_header(group)),
            keyspace_group: Some(KeyspaceGroup {
                id: group,
                user_kind: "basic".to_owned(),
                split_state: None,
                members: members.collect(),
            }),
            mod_revision: if has_revision { self.tso_changes } else { 0 },
        })
    }

    /// Returns a timestamp that is not above any future one of this server's groups, or none if it
    /// serves no group.
    pub fn tso_service_min_ts(
        &mut self,
        now_ms: u64,
        server: usize,
        request: GetMinTsRequest,
    ) -> Result<GetMinTsResponse, GrpcError> {
        let service = self.served_tso()?;
        let header = request.header.unwrap_or_default();
        let own = self.group_header(header.keyspace_group_id);
        if let Err(error) = self.check_tso_header(server, &header) {
            return Ok(GetMinTsResponse {
                header: Some(ResponseHeader {
                    error: Some(error),
                    ..own
                }),
                ..GetMinTsResponse::default()
            });
        }
        let told = |header, timestamp, keyspace_groups_serving| GetMinTsResponse {
            header: Some(header),
            timestamp: Some(timestamp),
            keyspace_groups_serving,
            keyspace_groups_total: 1,
        };
        Ok(match service.primary {
            Some(primary) if primary == server => {
                told(own, self.allocate_tso(now_ms, DEFAULT_GROUP, 1)?, 1)
            }
            Some(_) => told(own, Timestamp::default(), 0),
            None => {
                let error = Some(error(ErrorType::Unknown, NO_PRIMARY));
                told(ResponseHeader { error, ..own }, Timestamp::default(), 0)
            }
        })
    }

    /// Whether a member of PD can serve a timestamp request, depending on the mode.
    ///
    /// # Errors
    ///
    /// There is no primary server.
    pub(in crate::cluster::pd) fn check_gives_timestamps(
        &self,
        member: usize,
    ) -> Result<(), GrpcError> {
        match self.tso_service {
            Some(TsoService { primary: Some(_) }) => Ok(()),
            None if self.leader == Some(member) => Ok(()),
            Some(TsoService { primary: None }) | None => Err(not_leading()),
        }
    }

    /// The microservice does not run.
    fn served_tso(&self) -> Result<TsoService, GrpcError> {
        let absent = || GrpcError::new(GrpcCode::Unimplemented, "unknown service tsopb.TSO");
        self.tso_service.ok_or_else(absent)
    }

    fn check_tso_header(&self, server: usize, header: &RequestHeader) -> Result<(), Error> {
        self.check_cluster_id(header.cluster_id)
            .map_err(|wrong| error(ErrorType::ClusterMismatched, wrong.message))?;
        self.check_callee(server, header)
            .map_err(|message| error(ErrorType::InvalidValue, message))
    }

    /// Checks the receiver in the request's header.
    fn check_callee(&self, server: usize, header: &RequestHeader) -> Result<(), String> {
        let url = self.members.get(server).map(tso_url).unwrap_or_default();
        let host = url.rsplit("//").next().unwrap_or_default();
        let callee = &header.callee_id;
        if callee.is_empty() || callee == host {
            return Ok(());
        }
        Err(format!("mismatch callee id, need {url} but got {callee}"))
    }

    fn group_header(&self, keyspace_group_id: u32) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            keyspace_group_id,
            ..ResponseHeader::default()
        }
    }
}

/// The reason why there is no minimum timestamp.
pub(in crate::cluster::pd) const NO_PRIMARY: &str =
    "[PD:tso:ErrGetMinTS]get min ts failed, keyspace group 0's primary is not elected";

fn not_leading() -> GrpcError {
    GrpcError::new(
        GrpcCode::Unknown,
        "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, requested pd is not leader of cluster",
    )
}

fn error(kind: ErrorType, message: impl Into<String>) -> Error {
    Error {
        r#type: kind.into(),
        message: message.into(),
    }
}

fn tso_url(member: &tikv_proto::pdpb::Member) -> String {
    member.client_urls.first().cloned().unwrap_or_default()
}

fn keyspace(header: &RequestHeader) -> u32 {
    use tikv_proto::tsopb::request_header::Keyspace;
    match &header.keyspace {
        Some(Keyspace::KeyspaceId(id)) => *id,
        Some(Keyspace::KeyspaceIdentity(_)) | None => 0,
    }
}
