//! The `Enrollment` service: agents use it to exchange a registration token for a certificate,
//! renew the certificate and discover their group.
//!
//! Anyone on the network can call this service. Each request is therefore limited in time and size,
//! and changes the store only with a token, certificate or key that a gateway knows. Each
//! credential has its own rate limit. Every rejection has a reason code in `warren-reason`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use tonic::{Code, Request, Response};
use tracing::{debug, info, warn};
use warren_api::v1::{
    ConfirmRequest, ConfirmResponse, DiscoverRequest, DiscoverResponse, EnrollRequest,
    EnrollResponse, GetCaRequest, GetCaResponse, LeaveRequest, LeaveResponse, RenewRequest,
    RenewResponse,
    enrollment_server::{Enrollment, EnrollmentServer},
};
use warren_control::runtime::Control;
use warren_core::{
    group::instance::{AgentInstance, INSTANCE_HEADER},
    id::{AgentId, GroupId, Name},
    limits::{keyed_rate_limit::RateLimit, preauth_admission::client_source_address, quota::Quota},
    message_formatting::error_chain,
};
use warren_fleet::{
    client::info::{BodyReceived, ClientInfo},
    metrics::{self, count_rejected_request},
    registry::Registry,
    tunnels::{
        identity_event::IdentityEvent,
        identity_tracker::{IdentityAccess, IdentityTracker},
    },
};
use warren_gateway_config::setup::Ca;
use warren_identity::{
    AgentCsr, CertificateAuthority, IssuedCertificate, KeyRing, PeerIdentity, TokenClaims,
    TokenError, service_account_token::ServiceAccountToken,
};
use warren_problem::{Problem, RpcResult, missing_address_error};
use warren_records::{
    SessionLog,
    traffic::{FailureSource, RecentFailure},
};
use warren_store::{
    AgentRecord, AuditRecord, EnrollmentResult, NewAgent, Store,
    audit_writer::{self, Actor, group_entry},
    clock::{now_ms, now_s},
};
use warren_tunnel::CloseReason;

mod certificate_attributes;
mod context;
mod discovery;
pub mod downloads;
mod errors;
pub mod install_commands;
mod late_renewal;
pub mod service_account_rule;
mod service_accounts;

pub use context::EnrollmentContext;

use certificate_attributes::CertificateAttributes;
use errors::{
    AWAITING_APPROVAL, awaiting_approval_error, certificate_error, cloned_error, identity_error,
    rejection_error, revoked_error, swept_error, token_error, unknown_agent_error,
};
use service_accounts::ServiceAccountVerifier;

/// After a rejection is audited, identical rejections get no audit entry for this long.
const AUDIT_DEDUP_INTERVAL: Duration = Duration::from_secs(3_600);

/// Maximum request size in bytes, which is ample for a token and a CSR.
pub(crate) const MAX_REQUEST_BYTES: usize = 32 * 1024;

const MAX_NAME_BYTES: usize = 253;
const MAX_VERSION_BYTES: usize = 64;

/// The actor, method and reason of a rejection.
type RejectionKey = (Actor, &'static str, String);

/// Implements the `Enrollment` gRPC service. Clones share their limits.
#[derive(Debug, Clone)]
pub struct EnrollmentService {
    store: Store,
    registry: Registry,
    control: Control,
    sessions: SessionLog,
    ca: Ca,
    key_ring: Arc<KeyRing>,
    certificate_lifetime: Duration,
    certificate_grace_period: Duration,
    /// When this gateway started, in Unix seconds.
    started_s: u64,
    tracker: IdentityTracker,
    service_accounts: Arc<ServiceAccountVerifier>,
    audit_dedup: Arc<Mutex<RateLimit<RejectionKey>>>,
    /// Limits requests per source address and credential (the ID of a token or an agent).
    rate_limit: Arc<Mutex<RateLimit<(String, IpAddr)>>>,
}

/// A registration token with a valid signature.
///
/// Expiry alone is not fatal: an agent that enrolled in time may be approved after its token
/// expires, and only the store has a record of that.
struct VerifiedToken {
    claims: TokenClaims,
    /// The error to report if the token has expired, and the store rejects it.
    expired: Option<Problem>,
}

/// An agent that has presented a valid certificate.
struct AuthenticatedAgent<'c> {
    agent: AgentRecord,
    identity: &'c PeerIdentity,
    access: IdentityAccess,
}

impl EnrollmentService {
    pub fn new(context: &EnrollmentContext) -> Self {
        Self {
            store: context.store.clone(),
            registry: context.registry.clone(),
            control: context.control.clone(),
            sessions: context.sessions.clone(),
            ca: context.ca.clone(),
            key_ring: context.key_ring.clone(),
            certificate_lifetime: context.config.certificate_lifetime,
            certificate_grace_period: context.config.certificate_grace_period,
            started_s: now_s(),
            tracker: IdentityTracker::new(context.registry.clone(), context.store.clone()),
            service_accounts: Arc::new(ServiceAccountVerifier::new(context)),
            audit_dedup: Arc::new(Mutex::new(RateLimit::new(AUDIT_DEDUP_INTERVAL, 1))),
            rate_limit: Arc::new(Mutex::new(RateLimit::per_second(
                context.config.limits.enrollments_per_second,
            ))),
        }
    }

    pub fn into_server(self) -> EnrollmentServer<Self> {
        EnrollmentServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    /// Identifies a request's client. Also returns the service with which to serve it, whose audit
    /// entries have the client's address.
    fn begin_request<T>(&self, request: &Request<T>) -> Result<(Self, ClientInfo), Problem> {
        let client = mark_received_and_identify(request)?;
        let service = Self {
            store: self.store.for_client(client.address),
            tracker: self.tracker.for_client(client.address),
            ..self.clone()
        };
        Ok((service, client))
    }

    /// Returns the handle with which to enroll `agent`. Its transaction fails if the group's tenant
    /// has no room for another agent. An agent that repeats its enrollment needs none.
    fn enrollment_store(&self, agent: &NewAgent, actor: &Actor) -> Store {
        let tenant = self.registry.directory().tenant(agent.group);
        let store = self.store.charged_to(tenant);
        for quota in [Quota::Agents, Quota::EnrollmentsPerDay] {
            let limit = self.registry.quotas().limit(tenant, quota);
            store.usage().enforce(quota, limit);
        }

        // The transaction finds out which agent has the key.
        store.audited(group_entry(agent.group, actor, "agents.enroll", "", "ok"))
    }

    async fn enroll_agent(
        &self,
        params: EnrollRequest,
        from: SocketAddr,
    ) -> Result<EnrollResponse, Problem> {
        if let Some(token) = ServiceAccountToken::parse(&params.token) {
            return Box::pin(self.enroll_pod(&token, &params, from)).await;
        }

        let now = warren_store::clock::now();
        let VerifiedToken { claims, expired } = self.verify_token(&params.token, now)?;
        self.check_rate_limit(claims.id.to_string(), from)?;
        let request = AgentCsr::parse(&params.csr).map_err(certificate_error)?;
        let new_agent = describe_new_agent(&params, &request, claims.group)?;

        // Only holders of a correctly signed token get audit entries. Anyone else could flood the
        // log.
        let actor = Actor::Token(claims.id);
        let store = self.enrollment_store(&new_agent, &actor);
        let enrolled = Box::pin(store.agents().enroll(&new_agent, claims.id, now_s())).await?;
        let enrolled = match (enrolled, expired) {
            (Ok(enrolled), _) => enrolled,
            (Err(_), Some(expired)) => return Err(self.record_rejected_token(&claims, expired)),
            (Err(rejection), None) => {
                let problem = rejection_error(rejection);
                let name = new_agent.name.as_str();
                self.audit_rejection(claims.group, &actor, "enroll", name, &problem)
                    .await;
                return Err(self.record_rejected_token(&claims, problem));
            }
        };

        if enrolled.awaits_approval {
            if !enrolled.already_enrolled {
                info!(agent = %enrolled.agent, group = enrolled.group.label(), name = %new_agent.name, remote_addr = %from, "agent is awaiting approval");
            }
            return Err(awaiting_approval_error(enrolled.agent, &enrolled.group));
        }

        self.complete_enrollment(request, enrolled, &new_agent.name, from)
            .await
    }

    /// Adds the rejection of a correctly signed token to its group's recent failures, and returns
    /// `problem`.
    fn record_rejected_token(&self, claims: &TokenClaims, problem: Problem) -> Problem {
        let failure = RecentFailure {
            source: FailureSource::Enrollment,
            resource: None,
            reason: problem.reason.to_string(),
            message: problem.message.clone(),
            count: 1,
            last_ms: now_ms(),
            session: None,
            actor: Some(claims.id.to_string().into()),
        };
        self.sessions.record_failure(claims.group, failure);
        problem
    }

    /// Enrolls an agent that presents the token of a Kubernetes ServiceAccount.
    async fn enroll_pod(
        &self,
        token: &ServiceAccountToken<'_>,
        params: &EnrollRequest,
        from: SocketAddr,
    ) -> Result<EnrollResponse, Problem> {
        let (group, rule) = self
            .service_accounts
            .authorize(token, &params.token, from)
            .await?;
        self.check_rate_limit(format!("{group} {}", rule.account), from)?;

        let request = AgentCsr::parse(&params.csr).map_err(certificate_error)?;
        let new_agent = describe_new_agent(params, &request, group)?;

        let actor = service_accounts::audit_actor(token);
        let store = self.enrollment_store(&new_agent, &actor);
        let agents = store.agents();
        let enroll =
            agents.enroll_service_account(&new_agent, &rule.account, rule.allow_relay, now_s());
        match Box::pin(enroll).await? {
            Ok(enrolled) => {
                self.complete_enrollment(request, enrolled, &new_agent.name, from)
                    .await
            }
            Err(rejection) => {
                let problem = rejection_error(rejection);
                let subject = format!("{group} {}", new_agent.name);
                self.audit_rejection(group, &actor, "enroll", &subject, &problem)
                    .await;
                Err(problem)
            }
        }
    }

    async fn complete_enrollment(
        &self,
        request: AgentCsr,
        enrolled: EnrollmentResult,
        name: &Name,
        from: SocketAddr,
    ) -> Result<EnrollResponse, Problem> {
        let record = self
            .store
            .agents()
            .get(enrolled.agent)
            .await?
            .ok_or_else(|| revoked_error(enrolled.agent))?;
        let (issued, bundle) = self
            .issue_certificate(self.store.clone(), request, &record)
            .await?;

        let agent = enrolled.agent;
        let group = enrolled.group;
        info!(%agent, group = group.label(), %name, remote_addr = %from, repeated = enrolled.already_enrolled, "agent enrolled");
        Ok(EnrollResponse {
            agent_id: agent.to_string(),
            group_id: group.id.to_string(),
            group_name: group.label(),
            not_after_s: unix_seconds(issued.validity.not_after),
            certificate: issued.pem,
            bundle,
        })
    }

    /// Counts a request against the rate limit for its verified credential and source address.
    /// Fails if the limit is exceeded.
    pub fn check_rate_limit(&self, credential: String, from: SocketAddr) -> Result<(), Problem> {
        if self.rate_limit.lock().admit(
            (credential, client_source_address(from.ip())),
            Instant::now(),
        ) {
            return Ok(());
        }
        let message =
            "too many enrollment requests with this token or certificate; retry in a few seconds";
        Err(Problem::new(
            Code::ResourceExhausted,
            "rate_limited",
            message,
        ))
    }

    /// Verifies a token's signature, even if the token has expired.
    fn verify_token(&self, text: &str, now: SystemTime) -> Result<VerifiedToken, Problem> {
        match self.key_ring.registration_tokens().verify(text, now) {
            Ok(claims) => Ok(VerifiedToken {
                claims,
                expired: None,
            }),
            Err(TokenError::Expired { at }) => {
                let claims = self
                    .key_ring
                    .registration_tokens()
                    .verify(text, at - Duration::from_secs(1))
                    .map_err(token_error)?;
                let expired = Some(token_error(TokenError::Expired { at }));
                Ok(VerifiedToken { claims, expired })
            }
            Err(error) => Err(token_error(error)),
        }
    }

    async fn renew(
        &self,
        params: RenewRequest,
        client: &ClientInfo,
        instance: Option<AgentInstance>,
    ) -> Result<RenewResponse, Problem> {
        let is_late = !params.certificate.is_empty();
        let (agent, (issued, bundle)) = if is_late {
            let (agent, request) =
                Box::pin(self.authorize_late_renewal(&params, client.address, instance)).await?;

            let detail = "renewed an expired or unknown certificate, because the agent has its key";
            let renewed = self
                .tracker
                .record(
                    IdentityEvent::RenewedLate,
                    agent.subject(),
                    detail,
                    |store| Box::pin(self.issue_certificate(store, request, &agent)),
                )
                .await?;
            (agent.id, renewed)
        } else {
            let AuthenticatedAgent {
                agent, identity, ..
            } = self.authenticate_agent(client, instance).await?;
            let request = AgentCsr::parse(&params.csr).map_err(certificate_error)?;

            let request = request.with_predecessor(&identity.serial);
            let renewed =
                Box::pin(self.issue_certificate(self.store.clone(), request, &agent)).await?;
            (agent.id, renewed)
        };

        debug!(%agent, serial = issued.serial, "certificate renewed");
        Ok(RenewResponse {
            not_after_s: unix_seconds(issued.validity.not_after),
            certificate: issued.pem,
            bundle,
        })
    }

    /// Revokes the calling agent at its own request. A background task then removes it from its
    /// group.
    async fn leave(
        &self,
        client: &ClientInfo,
        instance: Option<AgentInstance>,
    ) -> Result<LeaveResponse, Problem> {
        let AuthenticatedAgent { agent, access, .. } =
            self.authenticate_agent(client, instance).await?;
        // Uninstalling a copy must not revoke the original.
        if access != IdentityAccess::Holder {
            return Err(cloned_error(agent.id));
        }

        let entry = agent_entry(&agent, "agents.leave", "ok");
        self.store
            .audited(entry)
            .agents()
            .revoke(agent.id, now_s())
            .await?;

        self.registry
            .disconnect_agent(agent.group, agent.id, CloseReason::Revoked);
        info!(agent = %agent.id, group = %agent.group, name = %agent.name, "agent left its group and was revoked");
        Ok(LeaveResponse {})
    }

    /// Authenticates an agent by its client certificate, checks in the store that it is not
    /// revoked, and records its process and certificate. Fails if another process is connected with
    /// the same identity.
    async fn authenticate_agent<'c>(
        &self,
        client: &'c ClientInfo,
        instance: Option<AgentInstance>,
    ) -> Result<AuthenticatedAgent<'c>, Problem> {
        let identity = client
            .identity
            .as_ref()
            .map_err(|error| identity_error(error.clone()))?;
        identity
            .check_validity(SystemTime::now())
            .map_err(identity_error)?;
        self.check_rate_limit(identity.agent.to_string(), client.address)?;

        let agent = self
            .store
            .read_agent(identity.group, identity.agent)
            .await?
            .filter(|agent| agent.group == identity.group);
        let agent = agent.ok_or_else(|| unknown_agent_error(identity.agent))?;
        self.require_unrevoked(&agent)?;
        if agent.awaits_approval() {
            return Err(unknown_agent_error(agent.id));
        }

        let access = Box::pin(self.tracker.observe(&agent, instance, Some(identity))).await;
        if access == IdentityAccess::Refused {
            return Err(cloned_error(agent.id));
        }
        Ok(AuthenticatedAgent {
            agent,
            identity,
            access,
        })
    }

    fn require_unrevoked(&self, agent: &AgentRecord) -> Result<(), Problem> {
        if agent.is_swept() {
            return Err(swept_error(agent.id));
        }
        // The registry remembers revocations that a restored store has lost.
        if agent.is_revoked() || self.registry.is_revoked(agent.id) {
            return Err(revoked_error(agent.id));
        }
        Ok(())
    }

    /// Records a request's result in the metrics and converts it to a response. Denying an agent
    /// that has a certificate also writes an audit entry.
    async fn record_and_respond<T>(
        &self,
        method: &'static str,
        client: &ClientInfo,
        result: Result<T, Problem>,
    ) -> RpcResult<T> {
        let reason = match &result {
            Ok(_) => "ok",
            Err(problem) => &*problem.reason,
        };
        metrics::count_enrollment_request(method, reason);

        if let Err(problem) = &result {
            if problem.reason != AWAITING_APPROVAL {
                count_rejected_request(&problem.reason);
            }
            let agent = client.identity.as_ref().ok().map(|identity| identity.agent);
            debug!(remote_addr = %client.address, agent = agent.map(tracing::field::display), method = method, reason = &*problem.reason, error = problem.message, "agent request rejected");

            if let Ok(PeerIdentity { group, agent, .. }) = &client.identity
                && problem.code == Code::PermissionDenied
            {
                self.audit_rejection(
                    *group,
                    &Actor::Agent(*agent),
                    method,
                    &agent.to_string(),
                    problem,
                )
                .await;
            }
        }

        Ok(Response::new(result?))
    }

    async fn audit_rejection(
        &self,
        group: GroupId,
        actor: &Actor,
        method: &'static str,
        subject: &str,
        problem: &Problem,
    ) {
        if self.audit_dedup.lock().admit(
            (actor.clone(), method, problem.reason.to_string()),
            Instant::now(),
        ) {
            let action = format!("agents.{method}");
            let entry = group_entry(group, actor, &action, subject, &problem.message);
            audit_writer::append(&self.store, entry).await;
        }
    }

    /// Issues a certificate, records it with `store`, and returns it with the PEM bundle of CA
    /// certificates.
    async fn issue_certificate(
        &self,
        store: Store,
        request: AgentCsr,
        agent: &AgentRecord,
    ) -> Result<(IssuedCertificate, String), Problem> {
        let group = self
            .store
            .read_group(agent.group)
            .await?
            .ok_or_else(|| revoked_error(agent.id))?;
        let attributes = CertificateAttributes::new(&group, agent).to_string();
        let request = request
            .with_predecessor(&agent.serial)
            .with_attributes(attributes);

        let authority = self.ca.current();
        let mut issued = self.sign_request(authority.agent_root(), &request, agent)?;

        let expires_s = unix_seconds(issued.validity.not_after);
        let generation = authority.generation();
        match store
            .agents()
            .record_issued_certificate(agent.id, &issued.serial, expires_s, generation)
            .await
        {
            Ok(true) => {}
            // Withhold the certificate if the agent was revoked meanwhile.
            Ok(false) => return Err(revoked_error(agent.id)),
            // A read-only store must not let agents expire. It adopts the certificate when it is
            // next presented.
            Err(error) => {
                warn!(agent = %agent.id, error = error_chain(&error), "issued a certificate that the store could not record");
                let request = request.with_predecessor(&issued.serial).unrecorded();
                issued = self.sign_request(authority.agent_root(), &request, agent)?;
            }
        }

        Ok((issued, authority.agent_bundle()))
    }

    fn sign_request(
        &self,
        issuer: &CertificateAuthority,
        request: &AgentCsr,
        agent: &AgentRecord,
    ) -> Result<IssuedCertificate, Problem> {
        issuer
            .issue_agent(
                request,
                agent.group,
                agent.id,
                SystemTime::now(),
                self.certificate_lifetime,
            )
            .map_err(certificate_error)
    }
}

/// Returns the audit entry for an agent's own action.
fn agent_entry(agent: &AgentRecord, action: &str, outcome: &str) -> AuditRecord {
    let actor = Actor::Agent(agent.id);
    let subject = format!("{} {}", agent.id, agent.name);
    group_entry(agent.group, &actor, action, &subject, outcome)
}

impl Enrollment for EnrollmentService {
    async fn get_ca(&self, request: Request<GetCaRequest>) -> RpcResult<GetCaResponse> {
        mark_received_and_identify(&request)?;
        Ok(Response::new(GetCaResponse {
            certificates: self.ca.current().current_and_former_roots_pem(),
        }))
    }

    async fn enroll(&self, request: Request<EnrollRequest>) -> RpcResult<EnrollResponse> {
        let (service, client) = self.begin_request(&request)?;
        let result = service
            .enroll_agent(request.into_inner(), client.address)
            .await;
        service.record_and_respond("enroll", &client, result).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> RpcResult<RenewResponse> {
        let (service, client) = self.begin_request(&request)?;
        let instance = agent_instance(&request);
        // A certificate grants nothing by itself, because every connection checks for revocation.
        let result = Box::pin(Self::renew(
            &service,
            request.into_inner(),
            &client,
            instance,
        ))
        .await;
        service.record_and_respond("renew", &client, result).await
    }

    async fn confirm(&self, request: Request<ConfirmRequest>) -> RpcResult<ConfirmResponse> {
        let (service, client) = self.begin_request(&request)?;
        // Authenticating the agent also records which certificate it presented.
        let instance = agent_instance(&request);
        let result = match service.authenticate_agent(&client, instance).await {
            Ok(AuthenticatedAgent {
                access: IdentityAccess::Holder,
                ..
            }) => Ok(ConfirmResponse {}),
            // A copy learns from this that it must not leave the group.
            Ok(AuthenticatedAgent { agent, .. }) => Err(cloned_error(agent.id)),
            Err(problem) => Err(problem),
        };
        service.record_and_respond("confirm", &client, result).await
    }

    async fn discover(&self, request: Request<DiscoverRequest>) -> RpcResult<DiscoverResponse> {
        let (service, client) = self.begin_request(&request)?;
        let instance = agent_instance(&request);
        let result = service
            .discover_peers(request.into_inner(), &client, instance)
            .await;
        service
            .record_and_respond("discover", &client, result)
            .await
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> RpcResult<LeaveResponse> {
        let (service, client) = self.begin_request(&request)?;
        let instance = agent_instance(&request);
        let result = Self::leave(&service, &client, instance).await;
        service.record_and_respond("leave", &client, result).await
    }
}

fn mark_received_and_identify<T>(request: &Request<T>) -> Result<ClientInfo, Problem> {
    if let Some(BodyReceived(received)) = request.extensions().get::<BodyReceived>() {
        received.cancel();
    }
    request
        .extensions()
        .get()
        .cloned()
        .ok_or_else(missing_address_error)
}

fn describe_new_agent(
    params: &EnrollRequest,
    request: &AgentCsr,
    group: GroupId,
) -> Result<NewAgent, Problem> {
    Ok(NewAgent {
        id: AgentId::from_random(rand::random()),
        group,
        name: parse_agent_name(&params.name)?,
        version: truncate_utf8(&params.version, MAX_VERSION_BYTES).to_owned(),
        key_hash: request.key_hash(),
    })
}

fn agent_instance<T>(request: &Request<T>) -> Option<AgentInstance> {
    request
        .metadata()
        .get(INSTANCE_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

fn parse_agent_name(name: &str) -> Result<Name, Problem> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Problem::invalid("the agent name is too long"));
    }
    Ok(Name::slugify(name)?)
}

fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}
