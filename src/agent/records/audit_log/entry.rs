//! The entries of the site's audit log.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{BuildHasher, Hash},
    net::IpAddr,
    sync::Arc,
    time::{Instant, SystemTime},
};

use serde::{Deserialize, Serialize};
use warren_core::{
    config::ResourceKind,
    group::state::Revision,
    id::{AgentId, Name},
    message_formatting::truncate,
    net::destination::{EgressRules, Target},
    release::{Version, rollout::UpdateState},
};
use warren_secrets::SecretEvent;
use warren_tunnel::OpenRequest;

use super::{AuditFile, AuditLog, serialize_time};
use crate::audit_log::session_summary::SessionSummary;

const MAX_PATH_BYTES: usize = 1_024;

#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum AuditEntry {
    SessionOpened(Arc<SessionTarget>),
    SessionClosed {
        #[serde(flatten)]
        session: Arc<SessionTarget>,
        #[serde(flatten)]
        summary: SessionSummary,
        duration_ms: u64,
    },
    SessionRefused {
        resource: String,
        #[serde(flatten)]
        summary: SessionSummary,
        gateway_claims: CallerClaims,
    },
    /// Written before the request is sent. One session can carry many.
    HttpRequest {
        #[serde(flatten)]
        session: Arc<SessionTarget>,
        method: String,
        path: String,
    },
    /// Written before any connection to a target or a token endpoint.
    ConnectionAttempted {
        target: Target,
        purpose: DialPurpose,
    },
    /// `reason` has the address and the rule, which gateways do not learn.
    ConnectionDenied {
        target: Target,
        reason: String,
    },
    SecretUsed {
        secret: Name,
        recipient: String,
        #[serde(rename = "use")]
        usage: String,
    },
    SecretRefused {
        secret: Name,
        recipient: String,
        rule: &'static str,
    },
    ConfigChanged {
        previous_revision: Revision,
        revision: Revision,
        changes: Vec<String>,
        gateway_claims: Option<AuthorClaims>,
    },
    /// The group's members have changed, or a recovery has started a new epoch.
    MembersChanged {
        epoch: u64,
        members: BTreeMap<AgentId, String>,
    },
    /// A gateway has asked for something other than a session.
    GatewayRequest {
        request: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        resource: Option<Name>,
    },
    AgentStarted {
        version: &'static str,
        revision: Revision,
        egress: EgressRules,
    },
    /// The last entry of a process that was not killed.
    AgentStopped,
    ConfigFileReloaded {
        changed: bool,
        egress: EgressRules,
    },
    ConfigFileRejected {
        message: String,
    },
    /// A managed update has started its trial, or has ended.
    Update {
        version: Version,
        state: UpdateState,
        #[serde(skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    LocksChanged(LockSet),
    PauseRequested,
    ResumeRequested,
    Paused {
        at_agent: String,
    },
    Resumed,
    Gap {
        lost_entries: u64,
        #[serde(serialize_with = "serialize_time")]
        first: SystemTime,
        #[serde(serialize_with = "serialize_time")]
        last: SystemTime,
        cause: String,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        sources: BTreeMap<String, u64>,
    },
}

/// Whose share of the log an entry uses. It is never a caller, because each lease has a new name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditSource<'a> {
    Resource(&'a str),
    /// The host of a target or a token endpoint.
    Host(&'a str),
    Secret(&'a str),
    Author(&'a str),
    Gateway,
}

/// Where a session leads, and for whom.
#[derive(Debug, Serialize)]
pub struct SessionTarget {
    /// Counts this process's sessions. Unlike the gateway's ID, it links the entries of one session
    /// reliably.
    pub session: u64,
    resource: Name,
    #[serde(rename = "type")]
    kind: &'static str,
    target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_address: Option<IpAddr>,
    /// The account that the agent logs in with, unless its secret names another.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    secrets: Vec<Name>,
    gateway_claims: CallerClaims,
}

/// What the gateway says about a session. The agent cannot verify it.
#[derive(Debug, Serialize)]
pub struct CallerClaims {
    session_id: String,
    /// Empty for a caller without a token.
    caller: String,
    caller_address: String,
}

/// What the gateway says about a config change.
#[derive(Debug, Serialize)]
pub struct AuthorClaims {
    pub(super) author: String,
    #[serde(serialize_with = "crate::time::serialize_rfc3339")]
    pub(super) time: u64,
}

/// Records the entries of one open session.
#[derive(Debug, Clone)]
pub struct AuditedSession {
    log: AuditLog,
    session: Arc<SessionTarget>,
    opened: Instant,
}

impl AuditEntry {
    /// Returns whose share of the log this entry uses, or `None` if only the site can cause it.
    pub(super) fn source(&self) -> Option<AuditSource<'_>> {
        match self {
            Self::SessionOpened(session)
            | Self::SessionClosed { session, .. }
            | Self::HttpRequest { session, .. } => {
                Some(AuditSource::Resource(session.resource.as_str()))
            }
            Self::SessionRefused { resource, .. } => Some(AuditSource::Resource(resource)),
            Self::SecretUsed { secret, .. } | Self::SecretRefused { secret, .. } => {
                Some(AuditSource::Secret(secret.as_str()))
            }
            Self::ConfigChanged {
                gateway_claims: Some(claims),
                ..
            } => Some(AuditSource::Author(&claims.author)),
            Self::ConnectionAttempted { target, .. } => Some(AuditSource::Host(target.host())),
            Self::AgentStarted { .. }
            | Self::AgentStopped
            | Self::ConfigFileReloaded { .. }
            | Self::ConfigFileRejected { .. }
            | Self::PauseRequested
            | Self::ResumeRequested
            | Self::Gap { .. } => None,
            _ => Some(AuditSource::Gateway),
        }
    }

    /// Returns whether this entry records access that has been granted.
    pub(super) const fn is_access(&self) -> bool {
        matches!(
            self,
            Self::SessionOpened(_)
                | Self::SessionClosed { .. }
                | Self::HttpRequest { .. }
                | Self::ConnectionAttempted { .. }
        )
    }

    /// Returns a hash of an entry that health checks or requests repeat word for word.
    pub(super) fn repeat_key(&self, hasher: &impl BuildHasher) -> Option<u64> {
        match self {
            Self::SecretUsed {
                secret,
                recipient,
                usage,
            } => Some(hasher.hash_one((secret, recipient, usage))),
            Self::SecretRefused {
                secret,
                recipient,
                rule,
            } => Some(hasher.hash_one((secret, recipient, rule))),
            Self::ConnectionAttempted { target, purpose } => {
                Some(hasher.hash_one((target, purpose)))
            }
            Self::ConnectionDenied { target, reason } => Some(hasher.hash_one((target, reason))),
            _ => None,
        }
    }

    pub(super) const fn file(&self) -> AuditFile {
        match self {
            Self::SessionOpened(_)
            | Self::SessionClosed { .. }
            | Self::SessionRefused { .. }
            | Self::GatewayRequest { .. }
            | Self::ConnectionAttempted { .. }
            | Self::ConnectionDenied { .. }
            | Self::HttpRequest { .. } => AuditFile::Sessions,
            // A gateway can cause any number of these, which must not displace the other changes.
            Self::Update {
                state: UpdateState::Refused | UpdateState::Interrupted,
                ..
            } => AuditFile::Sessions,
            Self::SecretUsed { .. } | Self::SecretRefused { .. } => AuditFile::Secrets,
            _ => AuditFile::Changes,
        }
    }
}

impl fmt::Display for AuditSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resource(name) => write!(f, "resource {name}"),
            Self::Host(name) => write!(f, "host {name}"),
            Self::Secret(name) => write!(f, "secret {name}"),
            Self::Author(name) => write!(f, "author {name}"),
            Self::Gateway => f.write_str("the gateway"),
        }
    }
}

impl From<SecretEvent<'_>> for AuditEntry {
    fn from(event: SecretEvent<'_>) -> Self {
        let secret = event.secret.clone();
        let recipient = event.recipient;
        match event.result {
            Ok(usage) => Self::SecretUsed {
                secret,
                recipient,
                usage: usage.to_string(),
            },
            Err(rule) => Self::SecretRefused {
                secret,
                recipient,
                rule,
            },
        }
    }
}

impl SessionTarget {
    pub fn new(
        request: &OpenRequest,
        resource: Name,
        kind: &ResourceKind,
        address: Option<IpAddr>,
    ) -> Self {
        let user = match kind {
            ResourceKind::Login(server) => Some(server.login.user.as_str().to_owned()),
            _ => None,
        };
        Self {
            session: 0,
            resource,
            kind: kind.resource_type().as_str(),
            target: kind.to_string(),
            target_address: address,
            user,
            secrets: kind.credential_secrets().into_iter().cloned().collect(),
            gateway_claims: request.into(),
        }
    }
}

impl From<&OpenRequest> for CallerClaims {
    fn from(request: &OpenRequest) -> Self {
        Self {
            session_id: request.public_id.clone(),
            caller: request.caller_name.clone(),
            caller_address: request.caller.clone(),
        }
    }
}

impl AuditedSession {
    /// Records that the session has opened.
    pub fn open(log: &AuditLog, session: SessionTarget) -> Self {
        let session = Arc::new(session);
        log.record(AuditEntry::SessionOpened(session.clone()));
        Self {
            log: log.clone(),
            session,
            opened: Instant::now(),
        }
    }

    /// `path` must not include the query, which may hold a secret.
    pub fn record_request(&self, method: &str, path: &str) {
        let method = truncate(method, MAX_PATH_BYTES).into_owned();
        let path = truncate(path, MAX_PATH_BYTES).into_owned();
        self.log.record(AuditEntry::HttpRequest {
            session: self.session.clone(),
            method,
            path,
        });
    }

    pub fn close(&self, summary: SessionSummary) {
        let duration_ms = u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.log.record(AuditEntry::SessionClosed {
            session: self.session.clone(),
            summary,
            duration_ms,
        });
    }
}

/// Why a dialer connects. Only health checks may use the reserved file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DialPurpose {
    Session,
    HealthCheck,
}

/// What is locked in this agent's group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSet {
    pub group: bool,
    pub resources: BTreeSet<Name>,
}

impl LockSet {
    pub fn covers(&self, resource: &Name) -> bool {
        self.group || self.resources.contains(resource)
    }
}
