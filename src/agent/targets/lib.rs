//! The gate for every connection that the cloud causes: sessions, health checks, tests, redirects
//! and token requests. It applies the site's pause, the locks, the site's egress policy and the
//! group's destination rules, and writes the audit entry.
//!
//! Each resolved address is checked separately, and only allowed addresses are dialed, so DNS
//! rebinding cannot bypass the rules.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    hash::{Hash, Hasher},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpSocket, TcpStream},
    sync::{mpsc, watch},
    time::{Instant, timeout_at},
};
use warren_agent_config::ReloadableConfig;
use warren_agent_records::{
    audit_log::{AuditEntry, AuditLog, AuditSource, entry::DialPurpose},
    metrics,
};
use warren_core::{
    config::{AgentAttributes, HealthCheckMode, Resource},
    group::{state::Revision, view::GroupView},
    id::Name,
    net::destination::{EgressDenial, EgressRules, ResolvedNames, Target},
};
use warren_net::{
    conditions::ProcessConditions, descriptors, dial::connect_first_with, keepalive::keepalive,
};

use crate::timeouts::DialTimeouts;

mod accounts;
mod agent_port_guard;
pub mod application_check;
pub mod applications;
mod checked_lookup;
mod denials;
mod egress_policy;
pub mod failover;
mod failure;
pub(crate) mod folders;
mod half_open_healthcheck;
pub mod local_services;
pub mod locks;
pub mod logins;
mod open_connections;
pub mod probes;
mod proxy_protocol;
mod resolve;
mod resolved_targets;
mod source_address;
mod target_states;
mod timeouts;

pub use checked_lookup::{DestinationRules, NameAccess, socket_addresses};
pub use denials::{DenialReason, SiteDenials};
pub use egress_policy::EgressPolicy;
pub use failure::{DialFailure, RuleSet, allow_command};
pub use open_connections::{ConnectionGuard, RemoteReports};
pub use proxy_protocol::ProxySource;
pub use resolve::CanonicalResolver;

pub(crate) use failure::CheckFailure;
pub(crate) use open_connections::{BusyTargets, OpenConnections};
pub(crate) use resolved_targets::{ResolvedTargets, TargetAddresses};
pub(crate) use target_states::{FailingTargets, TargetFailure, TargetStates};

/// Maximum number of concurrent DNS lookups for targets. One domain can take half of them.
const MAX_CONCURRENT_LOOKUPS: usize = 128;

/// The outcome of a session's connection attempt, used as a passive health check.
#[derive(Debug)]
pub struct DialOutcome {
    pub(crate) resource: Name,
    pub(crate) target: Target,
    /// The error message, or `None` if the target was reached.
    pub(crate) failure: Option<String>,
}

/// What this process's own configuration says about it, which a resource's selector must match.
#[derive(Debug)]
pub struct OwnDeclaration {
    pub name: String,
    pub attributes: AgentAttributes,
}

/// The group's config and the agent's own at one moment. Pooled connections are keyed by it,
/// because a change of either can alter what may be dialed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DialRules {
    revision: Revision,
    site_config: Arc<ReloadableConfig>,
}

impl Hash for DialRules {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.revision.hash(state);
    }
}

/// Everything at the site that restricts or records what is dialed.
#[derive(Debug, Clone)]
pub struct SiteControls {
    pub egress: EgressPolicy,
    /// The addresses on which this agent listens. They are never dialed.
    pub listeners: Arc<[SocketAddr]>,
    /// Takes the place of the group's record of this agent, which may be stale or lost.
    pub own: Option<Arc<OwnDeclaration>>,
    /// While the site is paused, nothing is dialed or served.
    pub is_paused: watch::Receiver<bool>,
    pub locks: locks::ReportedLocks,
    /// `None` if the site itself connects.
    pub audit_log: Option<AuditLog>,
}

impl SiteControls {
    /// For connections that the site itself makes, as `doctor` does. Nothing pauses, locks or audits
    /// those.
    pub fn egress_only(egress: EgressPolicy) -> Self {
        Self {
            egress,
            listeners: Arc::default(),
            own: None,
            is_paused: watch::channel(false).1,
            locks: locks::ReportedLocks::default(),
            audit_log: None,
        }
    }
}

/// Dials targets under the current rules. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TargetDialer {
    view: watch::Receiver<Arc<GroupView>>,
    site: SiteControls,
    resolver: CanonicalResolver,
    pub states: TargetStates,
    pub connections: OpenConnections,
    pub(crate) resolved: ResolvedTargets,
    /// Receives dial outcomes for resources whose probes are disabled.
    outcomes: Option<mpsc::Sender<DialOutcome>>,
    purpose: DialPurpose,
    timeouts: DialTimeouts,
}

impl TargetDialer {
    /// Creates a dialer for health checks and tests.
    pub fn new(view: watch::Receiver<Arc<GroupView>>, site: SiteControls) -> Self {
        Self {
            view,
            site,
            resolver: CanonicalResolver::new(MAX_CONCURRENT_LOOKUPS),
            states: TargetStates::default(),
            connections: OpenConnections::default(),
            resolved: ResolvedTargets::default(),
            outcomes: None,
            purpose: DialPurpose::HealthCheck,
            timeouts: DialTimeouts::DEFAULT,
        }
    }

    /// Returns a dialer that shares this one's state, and whose connections are audited as sessions.
    #[must_use]
    pub fn for_sessions(&self) -> Self {
        Self {
            purpose: DialPurpose::Session,
            ..self.clone()
        }
    }

    /// Reports the results of dialing resources whose probes are disabled to `outcomes`.
    #[must_use]
    pub fn with_passive_checks(self, outcomes: mpsc::Sender<DialOutcome>) -> Self {
        Self {
            outcomes: Some(outcomes),
            ..self
        }
    }

    pub fn is_paused(&self) -> bool {
        *self.site.is_paused.borrow()
    }

    pub fn watch_pause(&self) -> watch::Receiver<bool> {
        self.site.is_paused.clone()
    }

    pub const fn locks(&self) -> &locks::ReportedLocks {
        &self.site.locks
    }

    /// Returns the reason, if the site's policy denied `target` when it was last tried.
    pub fn site_denial(&self, target: &Target) -> Option<DenialReason> {
        self.site.egress.denials.reason(target)
    }

    /// Returns whether an operator has locked the resource or its group.
    pub fn is_locked(&self, resource: &Name) -> bool {
        self.site.locks.current.borrow().covers(resource)
    }

    pub fn report_dns_failures_to(&mut self, conditions: ProcessConditions) {
        self.resolver.0.report_to(conditions);
    }

    /// Fails while the whole site is paused or locked.
    fn check_open(&self) -> Result<(), DialFailure> {
        if *self.site.is_paused.borrow() {
            Err(DialFailure::Paused)
        } else if self.site.locks.current.borrow().group {
            Err(DialFailure::Locked)
        } else {
            Ok(())
        }
    }

    /// Fails if the site requires an audit entry, and the log has no room for one from `source`.
    pub fn check_auditable(&self, source: AuditSource<'_>) -> Result<(), DialFailure> {
        match &self.site.audit_log {
            Some(log) if log.refuses(source) => Err(DialFailure::Unaudited),
            _ => Ok(()),
        }
    }

    fn audit(&self, entry: AuditEntry) {
        if let Some(log) = &self.site.audit_log {
            log.record(entry);
        }
    }

    /// Returns the resource called `name`, if it selects this agent. An agent that has dropped a
    /// label or its quick-start resource stops serving at once, even if the group has no quorum to
    /// record that.
    pub fn selected_resource(&self, name: &Name) -> Result<Resource, DialFailure> {
        self.with_selected_resource(name, Resource::clone)
    }

    /// Like [`Self::selected_resource`], without a copy.
    pub fn with_selected_resource<T>(
        &self,
        name: &Name,
        read: impl FnOnce(&Resource) -> T,
    ) -> Result<T, DialFailure> {
        self.check_open()?;
        if self.site.locks.current.borrow().covers(name) {
            return Err(DialFailure::Locked);
        }

        let view = self.view.borrow();
        let Some(resource) = view.state.config.resources.get(name) else {
            return Err(DialFailure::UnknownResource(name.to_string()));
        };

        let is_selected = match self.site.own.as_deref() {
            Some(own) => resource
                .agents
                .rank(name, view.me, &own.name, &own.attributes)
                .is_some(),
            None => view.state.selects(view.me, name),
        };

        if is_selected {
            Ok(read(resource))
        } else {
            Err(DialFailure::NotSelected(name.to_string()))
        }
    }

    /// Subscribes to the view whose config this dialer follows.
    pub fn watch_view(&self) -> watch::Receiver<Arc<GroupView>> {
        self.view.clone()
    }

    /// Subscribes to the addresses of the hostnames that the egress policy denies.
    pub fn watch_denied_names(&self) -> watch::Receiver<Arc<ResolvedNames>> {
        self.site.egress.watch_denied_names()
    }

    pub(crate) fn dial_rules(&self) -> DialRules {
        DialRules {
            revision: self.view.borrow().state.revision,
            site_config: self.site.egress.config(),
        }
    }

    /// Connects to the target of the resource called `name`, for the caller at address `caller`.
    ///
    /// `resource` is passed in rather than looked up, so that the dial and a later login use the
    /// same version of it. Otherwise the gateway could change the target in between.
    pub async fn connect_resource(
        &self,
        name: &Name,
        resource: Option<&Resource>,
        caller: &str,
        time_limit: Duration,
    ) -> Result<TcpStream, DialFailure> {
        let (Some(resource), Some(target)) = (resource, resource.and_then(Resource::target)) else {
            return Err(DialFailure::UnknownResource(name.to_string()));
        };

        let source = resource
            .proxy_protocol
            .then(|| ProxySource::Caller(caller.to_owned()));
        let result = self
            .dial_for_caller(target, source.as_ref(), time_limit)
            .await;

        // These refusals say nothing about the target, and the mark would outlast them.
        if let Err(DialFailure::Paused | DialFailure::Locked | DialFailure::Unaudited) = result {
            return result;
        }

        if let (HealthCheckMode::Off, Some(outcomes)) = (resource.probe, &self.outcomes) {
            let failure = result.as_ref().err().map(ToString::to_string);
            // Dropping an outcome is harmless when the queue is already full of them.
            let _ = outcomes.try_send(DialOutcome {
                resource: name.clone(),
                target: target.clone(),
                failure,
            });
        }

        result
    }

    /// Like [`Self::dial`], and sends a PROXY protocol header if `proxy_source` is set.
    pub(crate) async fn dial_for_caller(
        &self,
        target: &Target,
        proxy_source: Option<&ProxySource>,
        time_limit: Duration,
    ) -> Result<TcpStream, DialFailure> {
        let mut socket = self.dial(target, time_limit).await?;
        if let Some(proxy_source) = proxy_source {
            let sent = send_proxy_protocol_header(&mut socket, proxy_source).await;
            sent.map_err(|source| DialFailure::Internal {
                target: target.clone(),
                source,
            })?;
        }
        Ok(socket)
    }

    /// Connects to `target` if all rules allow it. DNS resolution may exceed `time_limit` by a
    /// short grace period.
    pub async fn dial(
        &self,
        target: &Target,
        time_limit: Duration,
    ) -> Result<TcpStream, DialFailure> {
        let socket = self
            .resolve_and_connect(target, time_limit, TcpSocket::connect)
            .await?;
        let dead_peer_timeout = self.site.egress.config().dead_peer_timeout;
        set_nodelay_and_keepalive(&socket, dead_peer_timeout).map_err(|source| {
            DialFailure::Internal {
                target: target.clone(),
                source,
            }
        })?;
        Ok(socket)
    }

    /// Checks whether [`Self::dial`] would succeed, without completing the TCP handshake (see
    /// [`half_open_healthcheck`]).
    pub async fn probe(&self, target: &Target, time_limit: Duration) -> Result<(), DialFailure> {
        self.resolve_and_connect(target, time_limit, half_open_healthcheck::connect_half_open)
            .await
            .map(drop)
    }

    /// Checks that `target` resolves and that all rules allow it, without sending it a packet.
    pub(crate) async fn check_allowed(
        &self,
        target: &Target,
        time_limit: Duration,
    ) -> Result<(), DialFailure> {
        let deadline = Instant::now() + time_limit + self.timeouts.dns_grace_period;
        let resolved = timeout_at(deadline, self.resolve_allowed(target, deadline)).await;
        resolved
            .map_err(|_| DialFailure::Timeout {
                target: target.clone(),
                after: time_limit,
            })?
            .map(drop)
    }

    /// Returns whether [`Self::dial`] could connect to `address` now: `target` still resolves to
    /// it, and all rules allow it.
    pub(crate) async fn resolves_to(&self, target: &Target, address: IpAddr) -> bool {
        let deadline = Instant::now() + self.timeouts.dns_grace_period;
        let resolved = timeout_at(deadline, self.resolve_allowed(target, deadline)).await;
        matches!(resolved, Ok(Ok(allowed)) if allowed.iter().any(|found| found.ip() == address))
    }

    async fn resolve_and_connect<F: Future<Output = io::Result<TcpStream>>>(
        &self,
        target: &Target,
        time_limit: Duration,
        connect: impl Fn(TcpSocket, SocketAddr) -> F,
    ) -> Result<TcpStream, DialFailure> {
        let deadline = Instant::now() + time_limit + self.timeouts.dns_grace_period;
        let allowed = timeout_at(deadline, self.resolve_allowed(target, deadline))
            .await
            .map_err(|_| DialFailure::Dns {
                host: target.host().to_owned(),
                source: io::Error::new(io::ErrorKind::TimedOut, "DNS lookup timed out"),
            })?
            .inspect_err(|failure| self.record_denial(target, failure))?;

        self.check_auditable(AuditSource::Host(target.host()))?;
        self.audit(AuditEntry::ConnectionAttempted {
            target: target.clone(),
            purpose: self.purpose,
        });

        let config = self.site.egress.config();
        let connecting = connect_first_with(allowed, |address| {
            let socket = source_address::socket_for(address, &config.source_addresses);
            let connecting = socket.and_then(|socket| {
                if self.purpose == DialPurpose::Session {
                    descriptors::check_socket(&socket).map_err(io::Error::other)?;
                }
                Ok(connect(socket, address))
            });
            async move { connecting?.await }
        });

        timeout_at(deadline.min(Instant::now() + time_limit), connecting)
            .await
            .map_err(|_| DialFailure::Timeout {
                target: target.clone(),
                after: time_limit,
            })?
            .map_err(|error| DialFailure::from_connect_error(target, error))
    }

    /// Counts `failure` if a policy has caused it. A denial by rules is also audited.
    fn record_denial(&self, target: &Target, failure: &DialFailure) {
        let policy = match failure {
            DialFailure::Denied {
                rule_set, reason, ..
            } => {
                self.audit(AuditEntry::ConnectionDenied {
                    target: target.clone(),
                    reason: reason.to_string(),
                });
                rule_set.into_str()
            }
            DialFailure::AgentListener { .. } => "listener",
            _ => return,
        };

        ::metrics::counter!(metrics::EGRESS_DENIED_TOTAL, "policy" => policy).increment(1);
    }

    /// Resolves `target` to the addresses that all rules allow.
    async fn resolve_allowed(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, DialFailure> {
        self.check_open()?;

        let egress = &self.site.egress;
        let addresses = egress
            .resolve_allowed(&self.resolver, self, target, deadline)
            .await?;
        self.reject_agent_listeners(target, &addresses, deadline)
            .await?;

        self.resolved.record(target, &addresses);
        Ok(socket_addresses(target, addresses))
    }
}

impl DestinationRules for TargetDialer {
    fn check_name(&self, site: &ReloadableConfig, target: &Target) -> NameAccess {
        match NameAccess::under(&site.egress, target) {
            // A name that has had an allowed address is no secret.
            NameAccess::Hidden if !self.resolved.is_unresolved(target) => NameAccess::Visible,
            access => access,
        }
    }

    fn check_address(
        &self,
        site: &ReloadableConfig,
        names: &ResolvedNames,
        target: &Target,
        address: IpAddr,
    ) -> Result<(), (RuleSet, EgressDenial)> {
        let group = &self.view.borrow().state.config.destinations;
        check_site_and_group(target, address, group, &site.egress, names)
    }
}

/// Returns the addresses that both the `group` and the `site` rules allow.
///
/// # Errors
///
/// If all addresses are denied, returns the error for the first one.
pub fn filter_allowed_addresses(
    target: &Target,
    addresses: &[IpAddr],
    group: &EgressRules,
    site: &EgressRules,
    names: &ResolvedNames,
) -> Result<Vec<IpAddr>, DialFailure> {
    checked_lookup::filter_addresses(target, addresses, |address| {
        check_site_and_group(target, address, group, site, names)
    })
}

fn check_site_and_group(
    target: &Target,
    address: IpAddr,
    group: &EgressRules,
    site: &EgressRules,
    names: &ResolvedNames,
) -> Result<(), (RuleSet, EgressDenial)> {
    // The site's policy comes first, or the group's rules could probe a denied address.
    site.check_site_policy(target, address, names)
        .map_err(|denial| (RuleSet::Site, denial))?;
    group
        .check_group_policy(target, address)
        .map_err(|denial| (RuleSet::Group, denial))
}

async fn send_proxy_protocol_header(
    socket: &mut TcpStream,
    source: &ProxySource,
) -> io::Result<()> {
    let header = match source {
        ProxySource::Caller(caller) => proxy_protocol::encode_header(
            caller.parse().map_err(io::Error::other)?,
            socket.peer_addr()?,
        ),
        ProxySource::HealthCheck => proxy_protocol::encode_local_header(),
    };
    // These are the connection's first bytes, so the send buffer has space and this does not block.
    socket.write_all(&header).await
}

fn set_nodelay_and_keepalive(socket: &TcpStream, dead_peer_timeout: Duration) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_keepalive(&keepalive(dead_peer_timeout))
}

#[cfg(test)]
mod tests;
