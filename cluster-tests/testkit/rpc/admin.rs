//! The messages of `proto/admin.proto` that the tests need.

use prost::{Enumeration, Message};
use prost_types::{Duration, Timestamp};

use super::{RpcClient, RpcError};
use crate::GROUP;

/// Longer than the gateway's own timeout for requests to a group.
pub const CALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
const CALLER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// The calls that several tests make. Each fails as [`Self::call`] does.
impl RpcClient {
    /// Calls `Config/Get` for the site's group.
    pub fn get_config(&self) -> Result<ConfigDocument, RpcError> {
        let group = GROUP.to_owned();
        self.call("Config/Get", GetConfigRequest { group }, CALL_TIMEOUT)
    }

    /// Calls `Config/Set` for the site's group.
    pub fn set_config(
        &self,
        document: String,
        expected_revision: Option<u64>,
    ) -> Result<RevisionResponse, RpcError> {
        let request = SetConfigRequest {
            group: GROUP.to_owned(),
            document,
            expected_revision,
        };
        self.call("Config/Set", request, CALL_TIMEOUT)
    }

    /// Calls `Groups/GetStatus` for the site's group.
    pub fn group_status(&self) -> Result<GetStatusResponse, RpcError> {
        let group = GROUP.to_owned();
        self.call("Groups/GetStatus", GetStatusRequest { group }, CALL_TIMEOUT)
    }

    /// Calls `Tokens/Create`, and returns the registration token.
    pub fn create_token(&self, group: &str) -> Result<String, RpcError> {
        let request = CreateTokenRequest {
            group: group.to_owned(),
            org_only: true,
        };
        let response: CreateTokenResponse = self.call("Tokens/Create", request, CALL_TIMEOUT)?;
        Ok(response.token)
    }

    /// Calls `Callers/Create`.
    pub fn create_caller(
        &self,
        name: &str,
        allow: &str,
        ttl_s: Option<i64>,
        dedicated_port: bool,
    ) -> Result<CreateCallerResponse, RpcError> {
        let request = CreateCallerRequest {
            name: name.to_owned(),
            allow: vec![allow.to_owned()],
            ttl: ttl_s.map(|seconds| Duration { seconds, nanos: 0 }),
            dedicated_port,
        };
        self.call("Callers/Create", request, CALLER_TIMEOUT)
    }

    /// Calls `Leases/Create`, for a dedicated port and ten minutes.
    pub fn create_lease(
        &self,
        name: &str,
        resource: &str,
    ) -> Result<CreateCallerResponse, RpcError> {
        let request = CreateLeaseRequest {
            resource: resource.to_owned(),
            ttl: Some(Duration {
                seconds: 600,
                nanos: 0,
            }),
            name: name.to_owned(),
            dedicated_port: true,
        };
        self.call("Leases/Create", request, CALLER_TIMEOUT)
    }

    /// Calls `Leases/Release`.
    pub fn release_lease(&self, name: &str) -> Result<EmptyResponse, RpcError> {
        // This encodes the name as field 1.
        self.call("Leases/Release", name.to_owned(), CALLER_TIMEOUT)
    }

    /// Calls `Callers/Delete`.
    pub fn delete_caller(&self, name: &str) -> Result<EmptyResponse, RpcError> {
        let caller = name.to_owned();
        self.call(
            "Callers/Delete",
            DeleteCallerRequest { caller },
            CALLER_TIMEOUT,
        )
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct EmptyResponse {}

/// `Config/Get`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetConfigRequest {
    #[prost(string, tag = "1")]
    pub group: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfigDocument {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    #[prost(string, tag = "2")]
    pub document: String,
    #[prost(bool, tag = "3")]
    pub stale: bool,
}

/// `Config/Set`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetConfigRequest {
    #[prost(string, tag = "1")]
    pub group: String,
    #[prost(string, tag = "2")]
    pub document: String,
    #[prost(uint64, optional, tag = "3")]
    pub expected_revision: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct RevisionResponse {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// `Config/GetHistory`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetHistoryRequest {
    #[prost(string, tag = "1")]
    pub group: String,
    #[prost(uint32, tag = "2")]
    pub limit: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetHistoryResponse {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<ConfigRevision>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfigRevision {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    #[prost(string, tag = "5")]
    pub document: String,
}

/// `Groups/GetStatus`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetStatusRequest {
    #[prost(string, tag = "1")]
    pub group: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct GetStatusResponse {
    #[prost(string, tag = "2")]
    pub group_id: String,
    /// A `ServiceState`; 2 is healthy.
    #[prost(int32, tag = "3")]
    pub state: i32,
    #[prost(string, tag = "7")]
    pub leader: String,
    #[prost(uint64, tag = "8")]
    pub revision: u64,
    #[prost(bool, tag = "9")]
    pub quorum: bool,
    #[prost(message, repeated, tag = "11")]
    pub members: Vec<MemberStatus>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum AgentStatus {
    Unspecified = 0,
    AwaitingApproval = 1,
    AwaitingSetup = 2,
    Active = 3,
    Degraded = 4,
    NoResponse = 5,
    Draining = 6,
    Disabled = 7,
    Revoked = 8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum MemberRole {
    Unspecified = 0,
    None = 1,
    Leader = 2,
    Voter = 3,
    Learner = 4,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct MemberStatus {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(enumeration = "AgentStatus", tag = "3")]
    pub status: i32,
    #[prost(enumeration = "MemberRole", tag = "4")]
    pub role: i32,
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    #[prost(uint32, tag = "6")]
    pub tunnels: u32,
    #[prost(uint32, tag = "7")]
    pub sessions: u32,
}

/// `Agents/SetAdminState`. The response is [`RevisionResponse`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetAdminStateRequest {
    #[prost(string, tag = "1")]
    pub agent: String,
    /// 1 enabled, 2 draining, 3 disabled.
    #[prost(int32, tag = "2")]
    pub admin_state: i32,
}

/// `Resources/Update`. Tests ignore the response.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UpdateResourceRequest {
    #[prost(string, tag = "1")]
    pub group: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, optional, tag = "5")]
    pub description: Option<String>,
}

/// `Agents/ClearClone`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClearAgentCloneRequest {
    #[prost(string, tag = "1")]
    pub agent: String,
}

/// `Agents/Revoke`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RevokeAgentRequest {
    #[prost(string, tag = "1")]
    pub agent: String,
    #[prost(bool, tag = "2")]
    pub force: bool,
}

/// `Groups/Create`. Tests ignore the response.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateGroupRequest {
    #[prost(string, tag = "1")]
    pub name: String,
}

/// `Tokens/Create`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateTokenRequest {
    #[prost(string, tag = "1")]
    pub group: String,
    #[prost(bool, tag = "3")]
    pub org_only: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateTokenResponse {
    #[prost(string, tag = "2")]
    pub token: String,
}

/// `Tokens/Rotate`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RotateTokensRequest {
    #[prost(string, tag = "1")]
    pub group: String,
}

/// `Sessions/List`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ListSessionsRequest {
    #[prost(string, tag = "1")]
    pub group: String,
    /// Whether ended sessions are included.
    #[prost(bool, tag = "4")]
    pub all: bool,
    #[prost(uint32, tag = "5")]
    pub limit: u32,
    #[prost(string, tag = "6")]
    pub page_token: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ListSessionsResponse {
    #[prost(message, repeated, tag = "1")]
    pub sessions: Vec<Session>,
    #[prost(string, tag = "2")]
    pub next_page_token: String,
    #[prost(uint64, tag = "3")]
    pub total_open: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Session {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "3")]
    pub resource: String,
    #[prost(string, tag = "4")]
    pub caller: String,
    /// Agent id of the member that was tried last.
    #[prost(string, tag = "6")]
    pub member: String,
    #[prost(message, optional, tag = "8")]
    pub start_time: Option<Timestamp>,
    #[prost(string, tag = "12")]
    pub outcome: String,
    #[prost(string, tag = "13")]
    pub detail: String,
    #[prost(message, repeated, tag = "14")]
    pub attempts: Vec<Attempt>,
}

/// A finished attempt to open a session.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Attempt {
    #[prost(string, tag = "1")]
    pub chosen: String,
    #[prost(string, tag = "3")]
    pub rule: String,
    #[prost(string, tag = "4")]
    pub result: String,
    #[prost(message, optional, tag = "6")]
    pub duration: Option<Duration>,
    /// Time from the caller's connection to the start of this attempt.
    #[prost(message, optional, tag = "5")]
    pub start_offset: Option<Duration>,
}

/// `Callers/Create`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateCallerRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub allow: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub ttl: Option<Duration>,
    #[prost(bool, tag = "5")]
    pub dedicated_port: bool,
}

/// `Leases/Create`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateLeaseRequest {
    #[prost(string, tag = "1")]
    pub resource: String,
    #[prost(message, optional, tag = "2")]
    pub ttl: Option<Duration>,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(bool, tag = "5")]
    pub dedicated_port: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CreateCallerResponse {
    #[prost(string, tag = "2")]
    pub token: String,
    #[prost(message, repeated, tag = "3")]
    pub endpoints: Vec<CallerEndpoint>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CallerEndpoint {
    #[prost(string, tag = "2")]
    pub host: String,
    #[prost(uint32, tag = "3")]
    pub port: u32,
}

/// `Callers/Delete`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteCallerRequest {
    #[prost(string, tag = "1")]
    pub caller: String,
}
