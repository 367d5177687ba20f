//! Builds an [`Agent`] from its configuration: enrolls if necessary, then connects the components.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use thiserror::Error;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use warren_core::trace::Tracer;
use warren_group::{Group, OpenError, Options};
use warren_identity::{TlsError, Trust, tls};
use warren_net::dial::Connector;
use warren_secrets::{Secrets, Vault};
use warren_tunnel::{Budget, Bundles, Config as TunnelConfig, Role};

use super::{Agent, Parts, readiness};
use crate::{
    applications::Applications,
    cloud::{self, Cloud},
    config::{AgentConfig, Live, Token},
    control::Desk,
    departure::Departure,
    enrol::{self, EnrolError},
    identity::{Folder, Identity, StoredIdentityError},
    inspection::GatewayTls,
    journal::Journal,
    logins::Logins,
    membership::Membership,
    metrics,
    offers::Offers,
    peer_address::advertised,
    peers::{Dialer, Listener},
    probes::Probes,
    renewal::{Again, Renewal},
    sessions::{Limits, Sessions},
    sight::{Ready, Sight},
    targets::{Targets, Veto},
    uplink::{self, Uplink, Wiring},
    vitals::Vitals,
};

/// The agent failed to start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    #[error("failed to read or write the agent's identity in the data directory (--data-dir)")]
    Identity(#[from] StoredIdentityError),
    #[error("failed to read CA certificate file `{}`", path.display())]
    Ca { path: PathBuf, source: io::Error },
    #[error("failed to initialize TLS")]
    Tls(#[from] TlsError),
    #[error("failed to listen for peer connections on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("enrollment failed")]
    Enrol(#[from] EnrolError),
    #[error("failed to open the Raft log")]
    Group(#[from] OpenError),
}

impl StartError {
    /// Returns the process exit code: 2 for a configuration error, 3 if the token was rejected or the group
    /// was recovered without this agent, and 1 otherwise.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Ca { .. } | Self::Enrol(EnrolError::NoToken | EnrolError::TokenFile { .. }) => 2,
            Self::Enrol(EnrolError::Refused(_) | EnrolError::WrongTokenType)
            | Self::Group(OpenError::Superseded { .. }) => 3,
            Self::Identity(_) | Self::Tls(_) | Self::Listen { .. } | Self::Enrol(_) | Self::Group(_) => 1,
        }
    }
}

pub(super) async fn build(
    config: AgentConfig,
    tracer: Tracer,
    journal: Journal,
    awaited: watch::Sender<Option<String>>,
) -> Result<Agent, StartError> {
    let folder = Folder::open(&config.data_dir)?;
    if let Some(left) = folder.forget_left()? {
        tracing::info!(
            previous_agent = left,
            "enrolling with a new ID because this agent has left its group"
        );
    }
    // Discard a stale leave request, which was meant for an earlier shutdown.
    folder.take_leave_note(SystemTime::now())?;
    config.way.tell(&config.gateways);
    let (connector, extra) = (config.way.connector(), extra_roots(&config)?);
    // Bind before enrolling, so that a port conflict does not use up the token.
    let socket = bind(&config, &folder).await?;
    let identity = Arc::new(identify(&config, &folder, &connector, extra.clone(), &awaited).await?);
    let peer_bound =
        socket.local_addr().map_err(|source| StartError::Listen { address: config.peer_listen, source })?;
    let (peer, whereabouts) = advertised(&config, &folder, peer_bound).await?;
    let facts = Ready {
        id: identity.facts.agent,
        group: identity.facts.group,
        group_name: identity.facts.group_name.clone(),
        peer,
    };
    tell_metrics(&facts, &config.name);

    let (live, _) = watch::channel(Arc::new(config.live.clone()));
    let veto = Veto::new(live.subscribe());
    let group = open_group(&config, &facts, &identity, veto.clone()).await?;
    let listeners = config.metrics_bound.into_iter().chain([peer_bound]);
    let targets = Targets::new(group.watch(), veto).with_listeners(listeners);
    let limits = Limits { sessions: config.sessions_max, pending_dials: config.pending_dials_max };
    let vault = Vault { group: facts.group, view: group.watch() };
    let secrets = Secrets::new(Live::secrets_reader(live.subscribe()), vault);
    let vault_server = secrets.vault_server.clone();
    let logins = Logins::new(targets.clone(), secrets.clone());
    let applications = Applications::new(targets.clone(), secrets, Offers::new(live.subscribe()));
    let (probes, ears) =
        Probes::new(group.clone(), targets.clone(), logins.clone(), applications.clone(), live.subscribe());
    let targets = targets.heard_by(ears.heard);
    let sessions =
        Sessions::new(targets, logins, applications, group.watch(), live.subscribe(), limits, tracer);
    let tls = |shown, alpn| GatewayTls::new(identity.gateways.clone(), extra.clone(), shown, alpn);
    let shown = || Some(identity.shown.clone());
    let cloud = Cloud::new(config.gateways.clone(), connector.clone(), tls(shown(), cloud::ALPN)?);
    let (renewed_tx, renewed) = mpsc::channel(1);
    let again = match config.token.clone() {
        Some(token) => {
            // Re-enrollment presents no certificate, because an expired one would fail the handshake.
            let cloud = Cloud::new(config.gateways.clone(), connector.clone(), tls(None, cloud::ALPN)?);
            Some(Again { cloud, token, name: config.name.clone() })
        }
        None => None,
    };
    let (vitals, vitals_seen) = Vitals::new(config.data_dir.clone());
    let machine = TunnelConfig {
        resume_timeout: config.resume_timeout,
        rustls_only: config.rustls_only,
        ..TunnelConfig::default()
    };
    let wiring = Wiring {
        gateways: config.gateways.clone(),
        connector,
        tls: tls(shown(), uplink::ALPN)?,
        sessions: sessions.clone(),
        desk: Desk::new(group.clone(), identity.clone(), sessions.carried(), vitals_seen, ears.looked)
            .with_site_key(live.subscribe())
            .with_looker(probes.looker())
            .with_journal(journal, live.subscribe()),
        bundles: Bundles::new(Role::Agent, machine, Budget::default()),
        boot: folder.next_boot(SystemTime::now(), rand::random())?,
    };
    let (uplink, tunnels, uplink_status) = Uplink::new(wiring, config.tunnels);
    let membership = Membership {
        group: group.clone(),
        cloud: cloud.clone(),
        me: facts.id,
        name: config.name.clone(),
        address: facts.peer.clone(),
        whereabouts,
        app: config.app.clone(),
    };
    let departure = Departure { group: group.clone(), cloud: cloud.clone(), folder, me: facts.id };
    let sight = Sight {
        facts: facts.clone(),
        gateways: config.gateways.clone(),
        view: group.watch(),
        live: live.subscribe(),
        away: uplink.away(),
        findings: probes.findings(),
        sessions: sessions.clone(),
    };
    let parts = Parts {
        listener: Listener::new(socket, &identity)?,
        uplink,
        renewed,
        probes,
        vitals,
        membership,
        renewal: Renewal::new(identity, cloud, renewed_tx).with_token(again),
        vault_server,
    };
    let readiness = readiness::Board::new();
    Ok(Agent {
        config,
        facts,
        group,
        live,
        sessions,
        tunnels,
        departure,
        uplink_status,
        readiness,
        sight,
        parts,
    })
}

/// Publishes the metrics that identify this agent, so that monitoring sees it before it has a tunnel.
fn tell_metrics(facts: &Ready, name: &str) {
    let labels =
        [("group", facts.group_name.clone()), ("agent", name.to_owned()), ("id", facts.id.to_string())];
    ::metrics::gauge!(metrics::INFO, &labels).set(1.0);
    ::metrics::gauge!(metrics::TUNNELS).set(0.0);
}

async fn bind(config: &AgentConfig, folder: &Folder) -> Result<TcpListener, StartError> {
    let address = config.peer_listen;
    let failed = |source| StartError::Listen { address, source };
    let socket = Listener::bind(address, folder.remembered_port()).await.map_err(failed)?;
    if address.port() == 0 {
        folder.remember_port(socket.local_addr().map_err(failed)?.port())?;
    }
    Ok(socket)
}

/// Loads the identity from disk, or enrolls with the registration token to obtain one.
async fn identify(
    config: &AgentConfig,
    folder: &Folder,
    connector: &Arc<dyn Connector>,
    extra: Option<Arc<Trust>>,
    awaited: &watch::Sender<Option<String>>,
) -> Result<Identity, StartError> {
    let ca = config.ca.as_deref().map(read_roots).transpose()?;
    if let Some(identity) = folder.identity(ca.as_deref())? {
        warn_of_other_group(&identity, config.token.as_ref());
        return Ok(identity);
    }
    let roots = Trust::new(tls::gateway_roots(ca.as_deref(), None)?)?;
    let tls = GatewayTls::new(roots, extra, None, cloud::ALPN)?;
    let cloud = Cloud::new(config.gateways.clone(), connector.clone(), tls);
    enrol::enrol(&cloud, folder, config.token.as_ref(), &config.name, awaited).await?;
    let path = config.data_dir.join("agent.json");
    Ok(folder.identity(ca.as_deref())?.ok_or(StoredIdentityError::Missing { path })?)
}

/// Warns if the token is for another group. The stored identity takes precedence, so moving an agent to
/// another group requires an empty data directory.
fn warn_of_other_group(identity: &Identity, token: Option<&Token>) {
    let claimed = token.and_then(|token| token.read().ok()).and_then(|text| enrol::claimed_group(&text));
    let own = identity.facts.group;
    if let Some(other) = claimed.filter(|group| *group != own) {
        tracing::warn!(group = %own, token_group = %other, "ignoring the registration token because this agent is already enrolled in a different group");
    }
}

/// Loads the `extra_ca` certificates, which belong to TLS inspection proxies, into one trust store.
pub(crate) fn extra_roots(config: &AgentConfig) -> Result<Option<Arc<Trust>>, StartError> {
    let files = config.extra_ca.iter().map(|path| read_roots(path));
    let pem = files.collect::<Result<Vec<_>, _>>()?;
    Ok(if pem.is_empty() { None } else { Some(Trust::from_pem(&pem.join("\n"))?) })
}

pub(crate) fn read_roots(path: &Path) -> Result<String, StartError> {
    fs::read_to_string(path).map_err(|source| StartError::Ca { path: path.to_owned(), source })
}

async fn open_group(
    config: &AgentConfig,
    facts: &Ready,
    identity: &Identity,
    veto: Veto,
) -> Result<Group, StartError> {
    let options = Options {
        group: facts.group,
        me: facts.id,
        name: config.name.clone(),
        peer_address: facts.peer.clone(),
        version: crate::VERSION.to_owned(),
        data_dir: config.data_dir.clone(),
        profile: config.raft_profile,
    };
    let dialer = Dialer::new(identity, veto, &facts.peer)?;
    Ok(Group::open(options, Arc::new(dialer)).await?)
}
