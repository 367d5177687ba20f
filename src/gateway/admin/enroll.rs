//! The `Enrollment` service: agents use it to exchange a registration token for a certificate, renew the
//! certificate and discover their group.
//!
//! Anyone on the network can call this service. Each request is therefore limited in time and size, and
//! reaches the store only with a token or certificate that a gateway signed. Each credential has its own rate
//! limit. Every rejection has a reason code in `warren-reason`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use rand::Rng;
use tonic::{Code, Request, Response, Status};
use tracing::{debug, info};
use warren_api::v1::{
    ConfirmRequest, ConfirmResponse, DiscoverRequest, DiscoverResponse, EnrollRequest, EnrollResponse,
    LeaveRequest, LeaveResponse, RenewRequest, RenewResponse,
    discover_response::Peer,
    enrollment_server::{Enrollment, EnrollmentServer},
};
use warren_core::{
    admission::source_of,
    id::{AgentId, Name},
    rate_limit::RateLimit,
    text::causes,
};
use warren_gateway_config::setup::Ca;
use warren_identity::{
    AgentRequest, AuthorityError, IdentityError, IssuedCertificate, PeerIdentity, TokenClaims, TokenError,
    TokenKey,
};
use warren_proxy::{
    holders,
    metrics::{self, refused_call},
    registry::Registry,
    requester::Requester,
    views,
};
use warren_store::{AgentRecord, EnrolRefusal, GroupRecord, NewAgent, Store, audit, clock::now_s};
use warren_tunnel::CloseReason;

use crate::{auth::Received, context::Context, error::Problem, tasks::rebootstrap};

mod audit_dedup;

use audit_dedup::Repeats;

/// Maximum request size in bytes, which is ample for a token and a CSR.
pub(crate) const REQUEST_BYTES_MAX: usize = 32 * 1024;

/// The reason code while an agent awaits an admin's approval.
const AWAITING: &str = "awaiting_approval";
const NAME_BYTES_MAX: usize = 253;
const VERSION_BYTES_MAX: usize = 64;
const ADDRESS_BYTES_MAX: usize = 270;

/// Implements the `Enrollment` gRPC service.
#[derive(Debug)]
pub(crate) struct EnrollmentService {
    store: Store,
    registry: Registry,
    authority: Ca,
    tokens: Arc<TokenKey>,
    certificate_lifetime: Duration,
    repeats: Mutex<Repeats>,
    /// Keyed by the ID of the token or agent, and by source address.
    calls: Mutex<RateLimit<(String, IpAddr)>>,
}

impl EnrollmentService {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            store: context.store.clone(),
            registry: context.registry.clone(),
            authority: context.authority.clone(),
            tokens: context.tokens.clone(),
            certificate_lifetime: context.config.certificate_lifetime,
            repeats: Mutex::default(),
            calls: Mutex::new(RateLimit::per_second(context.config.limits.enrollments_per_second)),
        }
    }

    pub(crate) fn into_server(self) -> EnrollmentServer<Self> {
        EnrollmentServer::new(self).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    async fn enrol(&self, asked: EnrollRequest, from: SocketAddr) -> Result<EnrollResponse, Problem> {
        let now = SystemTime::now();
        let (claims, expired) = self.read_token(&asked.token, now)?;
        self.count_call(claims.id.to_string(), from)?;
        let request = AgentRequest::parse(&asked.csr).map_err(request_problem)?;
        let newcomer = NewAgent {
            id: AgentId::from_random(rand::rng().random()),
            group: claims.group,
            name: agent_name(&asked.name)?,
            version: short(asked.version, VERSION_BYTES_MAX),
            key_hash: request.key_hash(),
        };
        // Only holders of a correctly signed token get audit entries. Anyone else could flood the log.
        let who = format!("token {}", claims.id);
        let enrolled = match (self.store.agents().enroll(&newcomer, claims.id, now_s()).await?, expired) {
            (Ok(enrolled), _) => enrolled,
            (Err(_), Some(expired)) => return Err(expired),
            (Err(refusal), None) => {
                let problem = refusal_problem(refusal);
                self.write_refusal(&who, "enroll", newcomer.name.as_str(), &problem).await;
                return Err(problem);
            }
        };
        if enrolled.awaits_approval {
            let subject = format!("{} {} from {}", enrolled.agent, newcomer.name, from.ip());
            if !enrolled.again {
                info!(agent = %enrolled.agent, group = enrolled.group.label(), name = %newcomer.name, remote_addr = %from, "agent is awaiting approval");
                audit::write(&self.store, &who, "agents.enroll", &subject, "awaiting approval").await;
            }
            return Err(awaiting(enrolled.agent, &enrolled.group));
        }
        let request = request.after(&claims.id.to_string());
        let (issued, bundle) = self.issue(&request, enrolled.group.id, enrolled.agent).await?;
        let (agent, group) = (enrolled.agent, enrolled.group);
        info!(%agent, group = group.label(), name = %newcomer.name, remote_addr = %from, repeated = enrolled.again, "agent enrolled");
        audit::write(&self.store, &who, "agents.enroll", &format!("{agent} {}", newcomer.name), "ok").await;
        Ok(EnrollResponse {
            agent_id: agent.to_string(),
            group_id: group.id.to_string(),
            group_name: group.label(),
            not_after_s: seconds(issued.validity.not_after),
            certificate: issued.pem,
            bundle,
        })
    }

    /// Counts a request against the limit of its verified credential, which no other client can use up.
    fn count_call(&self, credential: String, from: SocketAddr) -> Result<(), Problem> {
        if self.calls.lock().admit((credential, source_of(from.ip())), Instant::now()) {
            return Ok(());
        }
        let message = "too many enrollment requests with this token or certificate; retry in a few seconds";
        Err(Problem::new(Code::ResourceExhausted, "rate_limited", message))
    }

    /// Verifies a token's signature and returns its claims, with the error to report if it has expired.
    ///
    /// Expiry alone is not fatal: an agent that enrolled in time may be approved later, and only the store
    /// knows that.
    fn read_token(&self, text: &str, now: SystemTime) -> Result<(TokenClaims, Option<Problem>), Problem> {
        match self.tokens.verify(text, now) {
            Ok(claims) => Ok((claims, None)),
            Err(TokenError::Expired { at }) => {
                let claims = self.tokens.verify(text, at - Duration::from_secs(1)).map_err(token_problem)?;
                Ok((claims, Some(token_problem(TokenError::Expired { at }))))
            }
            Err(error) => Err(token_problem(error)),
        }
    }

    async fn renew(&self, asked: RenewRequest, caller: &Requester) -> Result<RenewResponse, Problem> {
        let (agent, identity) = self.known(caller).await?;
        let request = AgentRequest::parse(&asked.csr).map_err(request_problem)?;
        if agent.copied_s.is_some() {
            return Err(Problem::new(Code::PermissionDenied, "identity_cloned", holders::advice(agent.id)));
        }
        let (issued, bundle) = self.issue(&request.after(&identity.serial), agent.group, agent.id).await?;
        debug!(agent = %agent.id, serial = issued.serial, "certificate renewed");
        Ok(RenewResponse { not_after_s: seconds(issued.validity.not_after), certificate: issued.pem, bundle })
    }

    async fn introduce(
        &self,
        asked: DiscoverRequest,
        caller: &Requester,
    ) -> Result<DiscoverResponse, Problem> {
        check_address(&asked.peer_address)?;
        let (agent, _) = self.known(caller).await?;
        self.store.agents().set_peer_address(agent.id, &asked.peer_address).await?;
        if !asked.name.is_empty() {
            let name = agent_name(&asked.name)?;
            if name != agent.name {
                info!(agent = %agent.id, old_name = %agent.name, %name, "agent renamed");
                self.store.agents().rename(agent.id, &name).await?;
            }
        }
        let found = if asked.has_log {
            // This also covers a group that was bootstrapped on site without a gateway. No other agent may
            // bootstrap it again.
            self.store.bootstrap().mark_bootstrapped(agent.group, agent.id).await?;
            false
        } else {
            self.store.bootstrap().claim(agent.group, agent.id).await?
                || rebootstrap::succeed(&self.store, &agent).await?
        };
        if self.registry.electorate(agent.group).voters.is_empty() {
            // Refresh now, so that the first agent's reports are accepted before the next poll of the store.
            views::read(&self.registry, &self.store).await?;
        }
        if found {
            info!(agent = %agent.id, group = %agent.group, "selected this agent as the first member of its group");
            let subject = format!("{} {}", agent.group, agent.id);
            audit::write(&self.store, &format!("agent {}", agent.id), "groups.bootstrap", &subject, "ok")
                .await;
        }
        let others = self.store.agents().list_in_group(agent.group).await?.into_iter().filter(|other| {
            other.id != agent.id && other.revoked_s.is_none() && !other.peer_address.is_empty()
        });
        let peers = others.map(|other| Peer { id: other.id.to_string(), address: other.peer_address });
        Ok(DiscoverResponse { bootstrap: found, peers: peers.collect() })
    }

    /// Revokes the calling agent at its own request. A background task then removes it from its group.
    async fn leave(&self, caller: &Requester) -> Result<LeaveResponse, Problem> {
        let (agent, _) = self.known(caller).await?;
        self.store.agents().revoke(agent.id, now_s()).await?;
        self.registry.cut_agent(agent.group, agent.id, CloseReason::Revoked);
        info!(agent = %agent.id, group = %agent.group, name = %agent.name, "agent left its group and was revoked");
        let subject = format!("{} {}", agent.id, agent.name);
        audit::write(&self.store, &format!("agent {}", agent.id), "agents.leave", &subject, "ok").await;
        Ok(LeaveResponse {})
    }

    /// Authenticates an agent by its client certificate, checks in the store that it is not revoked, and
    /// records which certificate it presented.
    async fn known<'c>(&self, caller: &'c Requester) -> Result<(AgentRecord, &'c PeerIdentity), Problem> {
        let identity = caller.identity.as_ref().map_err(|error| unidentified(error.clone()))?;
        identity.check(SystemTime::now()).map_err(unidentified)?;
        self.count_call(identity.agent.to_string(), caller.address)?;
        let agent =
            self.store.agents().get(identity.agent).await?.filter(|agent| agent.group == identity.group);
        let Some(agent) = agent else {
            let message = format!(
                "agent {} is not registered with this gateway and must be re-enrolled",
                identity.agent
            );
            return Err(Problem::new(Code::PermissionDenied, "unknown_agent", message));
        };
        if agent.revoked_s.is_some() {
            return Err(revoked(agent.id));
        }
        Ok((holders::note(&self.store, agent, &identity.serial, now_s()).await?, identity))
    }

    /// Records a request's result in the metrics and converts it to a response. Denying an agent that has a
    /// certificate also writes an audit entry.
    async fn told<T>(
        &self,
        call: &'static str,
        caller: &Requester,
        done: Result<T, Problem>,
    ) -> Result<Response<T>, Status> {
        metrics::enrolment_call(call, done.as_ref().err().map_or("ok", |problem| &*problem.reason));
        if let Err(problem) = &done {
            if problem.reason != AWAITING {
                refused_call(&problem.reason);
            }
            let agent = caller.identity.as_ref().ok().map(|identity| identity.agent);
            debug!(remote_addr = %caller.address, agent = agent.map(tracing::field::display), method = call, reason = &*problem.reason, error = problem.message, "agent request rejected");
            if let Some(agent) = agent.filter(|_| problem.code == Code::PermissionDenied) {
                self.write_refusal(&format!("agent {agent}"), call, &agent.to_string(), problem).await;
            }
        }
        Ok(Response::new(done?))
    }

    async fn write_refusal(&self, who: &str, call: &'static str, subject: &str, problem: &Problem) {
        if self.repeats.lock().is_news(&format!("{who} {subject}"), call, &problem.reason, Instant::now()) {
            let action = format!("agents.{call}");
            audit::write(&self.store, who, &action, subject, &problem.message).await;
        }
    }

    /// Issues a certificate and returns it with the PEM bundle of CA certificates.
    async fn issue(
        &self,
        request: &AgentRequest,
        group: warren_core::id::GroupId,
        agent: AgentId,
    ) -> Result<(IssuedCertificate, String), Problem> {
        let authority = self.authority.current();
        let issued = authority
            .issue_agent(request, group, agent, SystemTime::now(), self.certificate_lifetime)
            .map_err(request_problem)?;
        let (ends, generation) = (seconds(issued.validity.not_after), authority.generation());
        let recorded =
            self.store.agents().record_certificate(agent, &issued.serial, ends, generation).await?;
        // Withhold the certificate if the agent was revoked meanwhile.
        if recorded { Ok((issued, authority.bundle_pem())) } else { Err(revoked(agent)) }
    }
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        let caller = caller(&request)?;
        let done = Self::enrol(self, request.into_inner(), caller.address).await;
        self.told("enroll", &caller, done).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        let caller = caller(&request)?;
        let done = Self::renew(self, request.into_inner(), &caller).await;
        self.told("renew", &caller, done).await
    }

    async fn confirm(&self, request: Request<ConfirmRequest>) -> Result<Response<ConfirmResponse>, Status> {
        let caller = caller(&request)?;
        // Authenticating the agent also records which certificate it presented.
        let done = self.known(&caller).await.map(|_| ConfirmResponse {});
        self.told("confirm", &caller, done).await
    }

    async fn discover(
        &self,
        request: Request<DiscoverRequest>,
    ) -> Result<Response<DiscoverResponse>, Status> {
        let caller = caller(&request)?;
        let done = Self::introduce(self, request.into_inner(), &caller).await;
        self.told("discover", &caller, done).await
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        let caller = caller(&request)?;
        let done = Self::leave(self, &caller).await;
        self.told("leave", &caller, done).await
    }
}

fn caller<T>(request: &Request<T>) -> Result<Requester, Problem> {
    if let Some(Received(received)) = request.extensions().get::<Received>() {
        received.cancel();
    }
    let missing = || {
        Problem::new(
            Code::Internal,
            "missing_remote_address",
            "internal error: the request has no remote address",
        )
    };
    request.extensions().get().cloned().ok_or_else(missing)
}

fn unidentified(error: IdentityError) -> Problem {
    Problem::new(Code::Unauthenticated, error.reason(), error.to_string())
}

fn token_problem(error: TokenError) -> Problem {
    let code = match error {
        TokenError::Malformed | TokenError::TwoOwners | TokenError::WrongAudience => Code::InvalidArgument,
        _ => Code::PermissionDenied,
    };
    Problem::new(code, error.reason(), error.to_string())
}

fn request_problem(error: AuthorityError) -> Problem {
    match error {
        AuthorityError::RequestTooLarge | AuthorityError::Request { .. } | AuthorityError::RequestKey => {
            Problem::new(Code::InvalidArgument, "csr_invalid", error.to_string())
        }
        other => {
            tracing::error!(error = causes(&other), "failed to issue agent certificate");
            Problem::new(
                Code::Unavailable,
                "signing_failed",
                "the gateway failed to issue a certificate; see the gateway log for details",
            )
        }
    }
}

fn refusal_problem(refusal: EnrolRefusal) -> Problem {
    let reason = match refusal {
        EnrolRefusal::UnknownToken => "token_unknown",
        EnrolRefusal::GroupGone => "group_deleted",
        EnrolRefusal::Revoked => "token_revoked",
        EnrolRefusal::Rotated => "token_rotated",
        EnrolRefusal::Expired => "token_expired",
        EnrolRefusal::UsedUp => "token_exhausted",
        EnrolRefusal::AgentRevoked => "revoked",
        EnrolRefusal::AgentCopied(_) => "identity_cloned",
        EnrolRefusal::TooManyWait(_) => "too_many_pending",
    };
    Problem::new(Code::PermissionDenied, reason, refusal.to_string())
}

/// The code is `Unavailable`, which makes agents retry.
fn awaiting(agent: AgentId, group: &GroupRecord) -> Problem {
    let message = format!("an admin must approve agent {agent} before it can join group `{}`", group.label());
    Problem::new(Code::Unavailable, AWAITING, message)
}

fn revoked(agent: AgentId) -> Problem {
    Problem::new(Code::PermissionDenied, "revoked", format!("agent {agent} has been revoked"))
}

fn agent_name(asked: &str) -> Result<Name, Problem> {
    if asked.len() > NAME_BYTES_MAX {
        return Err(Problem::invalid("the agent name is too long"));
    }
    Ok(Name::slug(asked)?)
}

/// Checks that a peer address has the form `HOST:PORT`, since other agents will dial it.
fn check_address(address: &str) -> Result<(), Problem> {
    let wrong = || {
        Problem::invalid(format!(
            "invalid peer address `{}`: expected HOST:PORT",
            short(address.to_owned(), 80)
        ))
    };
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(wrong());
    }
    address.parse::<warren_core::destination::Target>().map(|_| ()).map_err(|_| wrong())
}

fn short(mut text: String, bytes_max: usize) -> String {
    let end =
        (0..=bytes_max.min(text.len())).rev().find(|&end| text.is_char_boundary(end)).unwrap_or_default();
    text.truncate(end);
    text
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests;
