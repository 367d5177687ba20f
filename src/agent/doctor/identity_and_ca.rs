//! Checks the agent's stored identity, and the CA certificates with which it verifies gateways.

use std::{io, path::PathBuf, sync::Arc, time::SystemTime};

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::task::spawn_blocking;
use warren_agent::{
    agent::{StartError, load_extra_ca, read_ca_file},
    gateway_tls::GatewayTls,
    identity::{
        AgentIdentity, DataDir,
        enroll::{self, EnrollError},
        enrollment_client::error_chain,
    },
    uplink,
};
use warren_agent_config::{
    AgentConfig,
    token_claims::{claimed_group, decode_claims},
};
use warren_core::id::AgentId;
use warren_identity::{TlsError, TrustStore, service_account_token::ServiceAccountToken, tls};

use super::{
    CheckResult, CheckRunner,
    check_result::CheckKind,
    evaluate::{self, EnrollmentState, TokenClaims},
};

/// The CA certificates for verifying gateways could not be loaded.
#[derive(Debug, thiserror::Error)]
enum CaCheckError {
    #[error(transparent)]
    Read(#[from] StartError),
    #[error("invalid CA certificate in `{}`", path.display())]
    Invalid { path: PathBuf, source: TlsError },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The agent's certificate and trusted CAs, for use by the gateway checks.
#[derive(Debug, Default)]
pub(super) struct AgentCredentials {
    identity: Option<AgentIdentity>,
    /// The TLS settings for gateway connections, or `None` if no CA certificates could be loaded.
    pub(super) tls: Option<GatewayTls>,
    ca_sources: Vec<CaSource>,
}

/// A set of CA certificates, with a description of where it came from.
#[derive(Debug)]
struct CaSource {
    description: String,
    store: Arc<TrustStore>,
}

/// What the data directory and the configured CA files contain.
#[derive(Debug)]
struct LoadedCredentials {
    state: EnrollmentState,
    ca_check: CheckResult,
    credentials: AgentCredentials,
}

/// The CAs that a starting agent would trust, and the TLS settings that use them.
#[derive(Debug)]
struct TrustedCas {
    tls: GatewayTls,
    sources: Vec<CaSource>,
}

/// Why an agent has no identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NoIdentity {
    NeverEnrolled,
    LeftGroup,
}

impl AgentCredentials {
    pub(super) fn agent_id(&self) -> Option<AgentId> {
        self.identity.as_ref().map(|identity| identity.ids.agent)
    }

    pub(super) fn trust_stores(&self) -> impl Iterator<Item = &Arc<TrustStore>> {
        self.ca_sources.iter().map(|ca| &ca.store)
    }

    /// Returns the description of the first CA set that verifies `chain`.
    pub(super) fn find_verifying_ca(
        &self,
        chain: &[CertificateDer<'_>],
        host: &str,
    ) -> Option<&str> {
        let (leaf, intermediates) = chain.split_first()?;
        let name = ServerName::try_from(host).ok()?;

        let source = self.ca_sources.iter().find(|ca| {
            let verifier = ca.store.server_verifier();
            verifier
                .verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now())
                .is_ok()
        })?;
        Some(&source.description)
    }
}

pub(super) async fn check_identity(
    config: &AgentConfig,
    runner: &mut CheckRunner<'_>,
) -> AgentCredentials {
    let reading = {
        let config = config.clone();
        spawn_blocking(move || load_credentials(&config))
    };
    let loaded = match runner.run_step(runner.timeouts.step, reading).await {
        Ok(timed) => timed.result,
        Err(timed_out) => {
            runner.record(evaluate::timed_out_result(CheckKind::Identity, timed_out));
            return AgentCredentials::default();
        }
    };

    let LoadedCredentials {
        state,
        mut ca_check,
        mut credentials,
    } = match loaded {
        Ok(loaded) => loaded,
        Err(panicked) => {
            let state = EnrollmentState::Unreadable {
                cause: io::Error::from(panicked).to_string(),
                is_permission_denied: false,
            };
            runner.record(evaluate::identity_check(&state, SystemTime::now()));
            return AgentCredentials::default();
        }
    };
    runner.record(evaluate::identity_check(&state, SystemTime::now()));

    if config.ca.is_none() && credentials.identity.is_none() {
        let discovery = Box::pin(trust_discovered_ca(config, &mut credentials));
        if let Ok(timed) = runner.run_step(runner.timeouts.step, discovery).await
            && let Some(discovered) = timed.result
        {
            ca_check = discovered;
        }
    }
    runner.record(ca_check);

    credentials
}

/// Trusts the CA that a fingerprint or a ConfigMap identifies, as enrollment would. Returns `None`
/// if there is none, or if no gateway is reachable, which the gateway checks explain.
async fn trust_discovered_ca(
    config: &AgentConfig,
    credentials: &mut AgentCredentials,
) -> Option<CheckResult> {
    let token = config
        .token
        .as_ref()
        .and_then(|token| token.read().ok())
        .unwrap_or_default();
    let ca = match enroll::discover_ca(config, &token, load_extra_ca(config).ok()?.as_ref()).await {
        Ok(discovered) => discovered?,
        Err(EnrollError::CaUnavailable(cause)) => {
            return Some(CheckKind::Ca.failed(
                cause,
                "check the gateway URL, or pass its CA certificate with --ca",
            ));
        }
        Err(_) => return None,
    };

    credentials.tls =
        Some(GatewayTls::new(ca.roots.clone(), ca.load_balancer_cas, None, uplink::ALPN).ok()?);
    let check = CheckKind::Ca.passed(format!("trusting {}", ca.description));
    credentials.ca_sources.insert(
        0,
        CaSource {
            description: ca.description,
            store: ca.roots,
        },
    );
    Some(check)
}

fn load_credentials(config: &AgentConfig) -> LoadedCredentials {
    let ca = read_configured_ca(config);
    let (state, identity) = load_identity(config, ca.as_ref().ok().and_then(Option::as_deref));

    let hint = match &ca {
        Err(_) => {
            "--ca must be a readable PEM file; run `warren ca` on the gateway host to print its CA certificate"
        }
        Ok(_) if !config.extra_ca.is_empty() => {
            "check that every file in `extra_ca` is a readable PEM file"
        }
        Ok(_) => {
            "install the system CA certificates, or pass the gateway's CA certificate with --ca"
        }
    };

    let trusted = ca.and_then(|ca| load_trusted_cas(config, ca.as_deref(), identity.as_ref()));
    let (ca_check, tls, ca_sources) = match trusted {
        Ok(TrustedCas { tls, sources }) => {
            let descriptions: Vec<_> = sources.iter().map(|ca| &*ca.description).collect();
            let message = format!("trusting {}", descriptions.join(" and "));
            (CheckKind::Ca.passed(message), Some(tls), sources)
        }
        Err(error) => (
            CheckKind::Ca.failed(error_chain(&error), hint),
            None,
            Vec::new(),
        ),
    };

    LoadedCredentials {
        state,
        ca_check,
        credentials: AgentCredentials {
            identity,
            tls,
            ca_sources,
        },
    }
}

/// Reads the `ca` file, if configured, and checks that it contains a certificate.
fn read_configured_ca(config: &AgentConfig) -> Result<Option<String>, CaCheckError> {
    let Some(path) = &config.ca else {
        return Ok(None);
    };
    let text = read_ca_file(path)?;
    tls::roots_from_pem(&text).map_err(|source| CaCheckError::Invalid {
        path: path.clone(),
        source,
    })?;
    Ok(Some(text))
}

fn load_identity(
    config: &AgentConfig,
    ca: Option<&str>,
) -> (EnrollmentState, Option<AgentIdentity>) {
    let data_dir = DataDir::open_read_only(&config.data_dir);
    if data_dir.has_left_group() {
        return (not_enrolled(config, NoIdentity::LeftGroup), None);
    }

    let identity = match data_dir.load_identity(ca) {
        Ok(Some(identity)) => identity,
        Ok(None) => match data_dir.pending_approval() {
            Some(message) => return (EnrollmentState::AwaitingApproval(message), None),
            None => return (not_enrolled(config, NoIdentity::NeverEnrolled), None),
        },
        Err(error) => return (unreadable(&error), None),
    };
    let validity = match identity.validity() {
        Ok(validity) => validity,
        Err(error) => return (unreadable(&error), None),
    };

    let ids = &identity.ids;
    let state = EnrollmentState::Enrolled {
        agent: ids.agent,
        group: ids.group,
        group_name: ids.group_name.clone(),
        validity,
        token: config
            .token
            .as_ref()
            .is_some_and(|token| token.read().is_ok()),
    };
    (state, Some(identity))
}

fn unreadable(error: &(dyn std::error::Error + 'static)) -> EnrollmentState {
    let mut chain = std::iter::successors(Some(error), |error| error.source());
    let is_permission_denied = chain.any(|cause| {
        let io = cause.downcast_ref::<io::Error>();
        io.is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    });

    EnrollmentState::Unreadable {
        cause: error_chain(error),
        is_permission_denied,
    }
}

/// Describes the token of an agent that has no identity.
fn not_enrolled(config: &AgentConfig, reason: NoIdentity) -> EnrollmentState {
    let text = config
        .token
        .as_ref()
        .ok_or(EnrollError::NoToken)
        .and_then(enroll::read_registration_token);
    if let Some(token) = text.as_deref().ok().and_then(ServiceAccountToken::parse) {
        let account = token.account().to_owned();
        let lifetime = token.check_lifetime(SystemTime::now());
        return EnrollmentState::HasServiceAccount { account, lifetime };
    }
    EnrollmentState::NotEnrolled {
        left: reason == NoIdentity::LeftGroup,
        token: text.map(|text| read_token_claims(&text)),
    }
}

fn read_token_claims(text: &str) -> TokenClaims {
    TokenClaims {
        group: claimed_group(text),
        expiry: decode_claims(text).and_then(|claims| claims["exp"].as_u64()),
    }
}

/// Loads the CAs that a starting agent would trust: `ca` or the system store, the bundle received
/// at enrollment, and `extra_ca`.
fn load_trusted_cas(
    config: &AgentConfig,
    ca: Option<&str>,
    identity: Option<&AgentIdentity>,
) -> Result<TrustedCas, CaCheckError> {
    let mut ca_sources = Vec::new();
    match (ca, &config.ca) {
        (Some(pem), Some(path)) => ca_sources.push(CaSource {
            description: format!("`{}`", path.display()),
            store: TrustStore::from_pem(pem)?,
        }),
        _ => match tls::native_roots() {
            Ok(roots) => ca_sources.push(CaSource {
                description: "the system CA store".to_owned(),
                store: TrustStore::new(roots)?,
            }),
            // The bundle received at enrollment is sufficient.
            Err(_) if identity.is_some() => {}
            Err(error) => return Err(error.into()),
        },
    }

    if let Some(identity) = identity {
        ca_sources.push(CaSource {
            description: "the CA received at enrollment".to_owned(),
            store: identity.peer_cas.clone(),
        });
    }
    for path in &config.extra_ca {
        ca_sources.push(CaSource {
            description: format!("`{}` (extra_ca)", path.display()),
            store: TrustStore::from_pem(&read_ca_file(path)?)?,
        });
    }

    let gateway_cas = match identity {
        Some(identity) => identity.gateway_cas.clone(),
        None => TrustStore::new(tls::gateway_roots(ca, None)?)?,
    };
    let client_cert = identity.map(|identity| identity.certificate.clone());
    let extra_ca = load_extra_ca(config)?;

    Ok(TrustedCas {
        tls: GatewayTls::new(gateway_cas, extra_ca, client_cert, uplink::ALPN)?,
        sources: ca_sources,
    })
}
