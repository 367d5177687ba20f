//! Fixtures for this crate's tests: a CA, Raft members on loopback, and a fake gateway.

use std::{
    path::PathBuf,
    sync::{Arc, LazyLock},
    time::{Duration, Instant, SystemTime},
};

use serde_json::json;
use tokio::{
    net::TcpListener,
    sync::{Semaphore, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use warren_agent_config::{AgentConfig, ConfigOverrides, HealthCheckConfig, ReloadableConfig};
use warren_agent_records::audit_log::AuditLog;
use warren_agent_targets::{
    EgressPolicy, SiteControls, TargetDialer, applications::ApplicationClient,
    local_services::LocalServices, logins::LoginClient, probes::HealthChecker,
};
use warren_core::{
    config::Resource,
    group::{
        signed_config::{RevisionInput, SignedConfig, testing},
        state::{GroupCommand, RequestId},
    },
    id::{AgentId, GroupId},
};
use warren_group::{Group, Options, ProposeError, RaftProfile};
use warren_identity::{AgentCsr, CertificateAuthority, KeyRing};
use warren_net::listener::ListenerTable;
use warren_secrets::{SealedSecrets, SecretStore};
use warren_tunnel::{Bundles, TunnelRole};

use crate::{
    control_service::ControlContext,
    gateway_list::GatewayList,
    identity::{AgentIdentity, AgentIds, DataDir, IssuedCertificate},
    membership::advertise_address::PeerAddress,
    peers::{PeerListener, TlsPeerDialer},
    timeouts::ControlServiceTimeouts,
    update::UpdateProgress,
};

pub(crate) mod gateway;

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A CA and a temporary directory that a test's agents and gateways share.
#[derive(Debug)]
pub(crate) struct TestSite {
    pub(crate) authority: CertificateAuthority,
    pub(crate) temp_dir: tempfile::TempDir,
}

impl TestSite {
    pub(crate) fn new() -> Self {
        let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
        Self {
            authority,
            temp_dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Creates the identity of an enrolled agent.
    pub(crate) fn create_identity(&self, agent: u64, group: u64) -> Arc<AgentIdentity> {
        let data_dir = DataDir::open(&self.path(&format!("agent-{agent}-{group}"))).unwrap();
        let agent = AgentId::from_random(agent);
        let group = GroupId::from_random(group);
        let csr = data_dir.load_or_create_key().unwrap().csr_der().unwrap();
        let ids = AgentIds {
            agent,
            group,
            group_name: "site".into(),
        };
        data_dir
            .store_identity(&ids, &self.issue_certificate(&csr, group, agent))
            .unwrap();
        Arc::new(
            data_dir
                .load_identity(Some(&self.authority.bundle_pem()))
                .unwrap()
                .unwrap(),
        )
    }

    pub(crate) fn issue_certificate(
        &self,
        csr: &[u8],
        group: GroupId,
        agent: AgentId,
    ) -> IssuedCertificate {
        self.issue_certificate_at(csr, group, agent, SystemTime::now())
    }

    /// Issues a certificate that is valid for one hour from `now`.
    pub(crate) fn issue_certificate_at(
        &self,
        csr: &[u8],
        group: GroupId,
        agent: AgentId,
        now: SystemTime,
    ) -> IssuedCertificate {
        let request = AgentCsr::parse(csr).unwrap();
        let lifetime = Duration::from_secs(3_600);
        let issued = self
            .authority
            .issue_agent(&request, group, agent, now, lifetime)
            .unwrap();
        IssuedCertificate {
            certificate: issued.pem,
            bundle: self.authority.bundle_pem(),
        }
    }

    /// Starts a Raft member with a peer listener.
    pub(crate) async fn start_member(&self, agent: u64, group: u64) -> TestMember {
        let identity = self.create_identity(agent, group);
        let socket =
            PeerListener::bind(&ListenerTable::default(), ([127, 0, 0, 1], 0).into(), None)
                .unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let options = Options {
            group: identity.ids.group,
            me: identity.ids.agent,
            name: format!("a{agent}"),
            peer_address: address.clone(),
            version: warren_core::release::version().into(),
            data_dir: self.path(&format!("agent-{agent}-{group}")),
            profile: RaftProfile::Lan,
            may_roll_back: Default::default(),
        };
        let dialer = TlsPeerDialer::new(
            &identity,
            fixed_egress_policy(permissive_config()),
            &PeerAddress::decode(&address),
        )
        .unwrap();
        let group = Group::open(options, Arc::new(dialer)).await.unwrap();
        group.set_gateway_keys(&[*GATEWAY_KEY.public_key()]);
        let stop = CancellationToken::new();
        let mut listener = PeerListener::new(Some(socket), None, &identity).unwrap();
        let served = group.clone();
        let stop_serving = stop.clone();
        tokio::spawn(async move { listener.run(served, stop_serving).await });
        TestMember {
            id: identity.ids.agent,
            group,
            identity,
            address,
            stop,
        }
    }
}

static GATEWAY_KEY: LazyLock<KeyRing> = LazyLock::new(|| KeyRing::generate().unwrap());

/// Returns the revision after `base` with one more resource, signed as by a gateway of `group`.
pub(crate) fn with_signed_resource(
    base: &SignedConfig,
    group: GroupId,
    name: &str,
    resource: Resource,
) -> SignedConfig {
    let input = RevisionInput {
        group,
        key: &*GATEWAY_KEY,
        ..testing::input_at(base.revision() + 1)
    };
    base.edit(
        vec![testing::resource(name.parse().unwrap(), resource)],
        input,
    )
    .unwrap_or_else(|| base.clone())
}

/// A Raft member without the rest of an agent.
#[derive(Debug)]
pub(crate) struct TestMember {
    pub(crate) id: AgentId,
    pub(crate) group: Group,
    pub(crate) identity: Arc<AgentIdentity>,
    pub(crate) address: String,
    pub(crate) stop: CancellationToken,
}

impl TestMember {
    /// Returns a handle to the group's sealed secrets.
    pub(crate) fn sealed_secrets(&self) -> SealedSecrets {
        SealedSecrets {
            counters: Default::default(),
            group: self.identity.ids.group,
            view: self.group.watch_view(),
        }
    }

    /// Returns the context of an agent that reports `sessions`, and runs no other task.
    pub(crate) fn control_context(&self, sessions: watch::Receiver<usize>) -> ControlContext {
        // The directory is gone once the audit log is open.
        let data_dir = tempfile::tempdir().unwrap();
        let flags = json!({"gateways": ["https://gateway.invalid"], "data_dir": data_dir.path(), "name": "a"});
        let agent_config = AgentConfig::load(None, ConfigOverrides::default().with(flags)).unwrap();
        let (_, config) = watch::channel(Arc::new(permissive_config()));
        let targets = TargetDialer::new(
            self.group.watch_view(),
            SiteControls::egress_only(EgressPolicy::new(config.clone())),
        );
        let secrets = SecretStore::new(
            ReloadableConfig::secrets_reader(config.clone()),
            self.sealed_secrets(),
        );
        let logins = LoginClient::new(targets.clone(), secrets.clone());
        let services = LocalServices::new(config.clone(), data_dir.path(), self.group.clone());
        let applications = ApplicationClient::new(targets.clone(), secrets, services);
        let (checker, channels) = HealthChecker::new(
            self.group.clone(),
            targets,
            logins,
            applications,
            config.clone(),
        );
        ControlContext {
            group: self.group.clone(),
            identity: self.identity.clone(),
            sessions,
            usage: watch::channel(Default::default()).1,
            health: channels.report,
            expected_agents: watch::Sender::default(),
            started_at: Instant::now(),
            prober: checker.prober(),
            tunnels: Bundles::new(TunnelRole::Agent, Default::default(), Default::default()),
            probe_permits: Arc::new(Semaphore::new(1)),
            log_buffer: Default::default(),
            audit_log: AuditLog::open(data_dir.path(), &Default::default()).unwrap(),
            conditions: watch::channel(Default::default()).1,
            peer_paths: Default::default(),
            gateways: GatewayList::load(&agent_config),
            updates: UpdateProgress::load(data_dir.path(), None, false).1,
            config,
            timeouts: ControlServiceTimeouts::DEFAULT,
        }
    }

    pub(crate) async fn put_tcp_resource(&self, name: &str, target: &str) -> u64 {
        self.put_resource(name, Resource::new(target.parse().unwrap()))
            .await
    }

    pub(crate) async fn put_resource(&self, name: &str, resource: Resource) -> u64 {
        let config = self.group.watch_view().borrow().state.signed_config.clone();
        let edited = with_signed_resource(&config, self.identity.ids.group, name, resource);
        let update = edited.update_since(0).unwrap();
        let command = GroupCommand::Install { update };
        let request = RequestId(rand::random());
        let deadline = Instant::now() + TEST_TIMEOUT;
        let result = loop {
            match self
                .group
                .propose(request, command.clone(), TEST_TIMEOUT)
                .await
            {
                // One slow fsync looks like a lost quorum. The group applies each request ID once.
                Err(ProposeError::NoQuorum { .. }) if Instant::now() < deadline => {}
                result => break result,
            }
        };
        let revision = result.unwrap().unwrap().config.revision;
        let mut view = self.group.watch_view();
        let applied = view.wait_for(|view| view.state.revision >= revision);
        timeout(TEST_TIMEOUT, applied).await.unwrap().unwrap();
        revision
    }

    pub(crate) async fn shutdown(self) {
        self.stop.cancel();
        self.group.shutdown().await;
    }
}

/// Runs `work` while tokio's clock stands still, so that no timeout expires. Panics if `work` needs
/// a timer.
pub(crate) async fn with_stopped_clock<T>(work: impl Future<Output = T>) -> T {
    tokio::time::pause();
    // A paused clock does not auto-advance while a blocking task runs.
    let (_working, finished) = std::sync::mpsc::channel::<()>();
    let watchdog = tokio::task::spawn_blocking(move || finished.recv_timeout(TEST_TIMEOUT));
    let output = tokio::select! {
        output = work => output,
        _ = watchdog => panic!("no progress while the clock is stopped"),
    };
    tokio::time::resume();
    output
}

/// Returns settings that allow all destinations and have long timeouts.
pub(crate) fn permissive_config() -> ReloadableConfig {
    ReloadableConfig {
        drain_timeout: TEST_TIMEOUT,
        dial_timeout: TEST_TIMEOUT,
        health_check: HealthCheckConfig {
            interval: TEST_TIMEOUT,
            timeout: TEST_TIMEOUT,
        },
        ..ReloadableConfig::default()
    }
}

/// Creates an egress policy from fixed settings.
pub(crate) fn fixed_egress_policy(config: ReloadableConfig) -> EgressPolicy {
    EgressPolicy::new(watch::channel(Arc::new(config)).1)
}

/// Starts a TCP echo server and returns its address.
pub(crate) async fn start_echo_server() -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = socket.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    address
}
