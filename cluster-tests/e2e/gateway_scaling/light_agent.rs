//! An agent that costs a gateway as much as a real one, but is cheap enough to run by the thousand.
//!
//! It enrolls, keeps real tunnels, applies configs with the real state machine, and reports as often
//! as a real agent. It has no Raft log, disk or targets, and echoes every session.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use futures_util::{Stream, stream};
use rustls::ClientConfig;
use tokio::{io, sync::watch, time::timeout};
use tonic::{Request, Response, Status, transport::Server};
use warren_api::{
    convert,
    v1::{
        self,
        control_server::{Control, ControlServer},
        propose_response::Outcome,
    },
};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        instance::{AgentInstance, INSTANCE_HEADER},
        state::{GroupCommand, GroupState, Proposal, RequestId},
        view::{GroupView, MembershipRole},
    },
    id::AgentId,
};
use warren_identity::{PrivateKey, SwappableKey, TrustStore, tls};
use warren_net::dial::Direct;
use warren_testkit::{Site, rpc::RpcClient};
use warren_tunnel::{
    Budget, Config, Hello, SessionKind, TunnelHandle, TunnelRole, dial::dial_with_headers,
    echo::serve_echo,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const PEER_ADDRESS: &str = "127.0.0.1:7400";
const VERSION: &str = env!("CARGO_PKG_VERSION");

type RpcResult<T> = Result<Response<T>, Status>;

/// Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct LightAgent {
    pub(super) customer: String,
    /// The group's ID.
    pub(super) group: String,
    tls: Arc<ClientConfig>,
    instance: AgentInstance,
    started: Instant,
    view: watch::Sender<GroupView>,
}

impl LightAgent {
    /// Enrolls through `api`, and starts a group of one.
    pub(super) fn enroll(site: &Site, api: &RpcClient, customer: String, token: &str) -> Self {
        let key = PrivateKey::generate().expect("a key");
        let request = v1::EnrollRequest {
            token: token.to_owned(),
            csr: key.csr_der().expect("a request").into(),
            name: "agent".to_owned(),
            version: VERSION.to_owned(),
        };
        let enrolled: v1::EnrollResponse = api
            .call("Enrollment/Enroll", request, TIMEOUT)
            .expect("the agent enrolls");
        let roots = fs::read_to_string(site.ca_path()).expect("the CA is readable");
        let roots = TrustStore::from_pem(&roots).expect("the CA is PEM");
        let key = SwappableKey::new(&enrolled.certificate, key.to_rustls()).expect("a certificate");
        let [for_rpc, tls] = ["h2", "http/1.1"].map(|alpn| {
            tls::agent_client_config(roots.clone(), Some(key.clone()), &[alpn])
                .expect("a TLS config")
        });
        let request = v1::DiscoverRequest {
            peer_address: PEER_ADDRESS.to_owned(),
            name: "agent".to_owned(),
            ..Default::default()
        };
        let gateway = RpcClient::new(site.listen_addr(), "127.0.0.1", (*for_rpc).clone(), None);
        let found: v1::DiscoverResponse = gateway
            .call("Enrollment/Discover", request, TIMEOUT)
            .expect("the agent may start its group");
        let id = enrolled.agent_id.parse().expect("an agent ID");
        Self {
            customer,
            group: enrolled.group_id,
            tls,
            instance: AgentInstance::after(None, now_ms(), 0),
            started: Instant::now(),
            view: watch::Sender::new(first_view(id, found.epoch)),
        }
    }

    /// Opens a tunnel, and returns the future that serves it.
    pub(super) async fn connect(
        &self,
        gateway: SocketAddr,
        slot: u16,
        config: Config,
    ) -> impl Future<Output = ()> + use<> {
        let instance = self.instance.to_string().parse().expect("a header value");
        let headers = [(INSTANCE_HEADER.parse().expect("a header name"), instance)];
        let url = format!("https://{gateway}");
        let dialed = dial_with_headers(
            &url,
            self.tls.clone(),
            &Direct,
            headers.into_iter().collect(),
        );
        let dialed = dialed.await.expect("the gateway accepts the tunnel");
        let hello = Hello::new(self.instance.boot_id, now_ms(), slot);
        let (tunnel, driver) = warren_tunnel::run(
            dialed.stream,
            dialed.read_buf,
            TunnelRole::Agent,
            config,
            hello,
            &Budget::new(64 << 20),
        );
        let serving = self.clone().serve(tunnel);
        async move { drop(tokio::join!(driver, serving)) }
    }

    async fn serve(self, tunnel: TunnelHandle) {
        while let Some(incoming) = tunnel.accept().await {
            let kind = incoming.request().kind;
            let session = incoming.accept();
            match kind {
                SessionKind::Control => {
                    let server = Server::builder().add_service(ControlServer::new(self.clone()));
                    tokio::spawn(
                        server.serve_with_incoming(tokio_stream::once(io::Result::Ok(session))),
                    );
                }
                _ => drop(tokio::spawn(serve_echo(session))),
            }
        }
    }

    fn snapshot(&self, view: &GroupView) -> v1::GroupSnapshot {
        let report = v1::SelfReport {
            uptime_s: self.started.elapsed().as_secs(),
            probed_revision: Some(view.state.signed_config.revision()),
            time_ms: now_ms(),
            ..Default::default()
        };
        convert::snapshot_to_proto(view, report)
    }
}

fn first_view(id: AgentId, epoch: u64) -> GroupView {
    let mut state = GroupState::default();
    state.level = FeatureLevel::NEWEST;
    let command = GroupCommand::Join {
        member: id,
        name: "agent".into(),
        peer_address: PEER_ADDRESS.into(),
        version: VERSION.into(),
    };
    state
        .apply(&Proposal {
            request: RequestId(0),
            at_ms: now_ms(),
            command,
        })
        .expect("the agent joins");
    GroupView {
        leader: Some(id),
        term: 1,
        quorum: true,
        roles: BTreeMap::from([(id, MembershipRole::Voter)]),
        last_log: 1,
        committed: 1,
        applied: 1,
        epoch,
        ..GroupView::new(id, Arc::new(state))
    }
}

fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(elapsed.unwrap_or_default().as_millis()).unwrap_or_default()
}

fn unsupported<T>() -> RpcResult<T> {
    Err(Status::unimplemented("a light agent cannot do this"))
}

impl Control for LightAgent {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::GroupSnapshot, Status>> + Send>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let mut views = self.view.subscribe();
        views.mark_changed();
        let snapshots = stream::unfold((self.clone(), views), async |(agent, mut views)| {
            drop(timeout(REPORT_INTERVAL, views.changed()).await);
            let snapshot = agent.snapshot(&views.borrow_and_update());
            Some((Ok(snapshot), (agent, views)))
        });
        Ok(Response::new(Box::pin(snapshots)))
    }

    async fn install_config(
        &self,
        request: Request<v1::InstallConfigRequest>,
    ) -> RpcResult<v1::ProposeResponse> {
        let update = serde_json::from_slice(&request.get_ref().update).expect("a config");
        let mut view = self.view.borrow().clone();
        let proposal = Proposal {
            request: RequestId(view.applied.into()),
            at_ms: now_ms(),
            command: GroupCommand::Install { update },
        };
        let applied = Arc::make_mut(&mut view.state).apply(&proposal);
        let applied = applied.map_err(|refusal| Status::aborted(refusal.to_string()))?;
        view.applied += 1;
        view.committed = view.applied;
        view.last_log = view.applied;
        view.replicated_config = view.state.signed_config.clone();
        self.view.send_replace(view);
        let outcome = Some(Outcome::Applied(v1::Applied {
            config: Some(convert::config_version_to_proto(applied.config)),
            previous_revision: applied.previous_revision,
        }));
        Ok(Response::new(v1::ProposeResponse { outcome }))
    }

    async fn update_trust(
        &self,
        request: Request<v1::UpdateTrustRequest>,
    ) -> RpcResult<v1::UpdateTrustResponse> {
        let voters = request.get_ref().signed_voters.parse().ok();
        self.view.send_if_modified(|view| {
            std::mem::replace(&mut view.known_voters, voters) != view.known_voters
        });
        Ok(Response::new(Default::default()))
    }

    async fn update_busy_targets(
        &self,
        _: Request<v1::UpdateBusyTargetsRequest>,
    ) -> RpcResult<v1::UpdateBusyTargetsResponse> {
        Ok(Response::new(Default::default()))
    }

    async fn remove_member(
        &self,
        _: Request<v1::RemoveMemberRequest>,
    ) -> RpcResult<v1::ProposeResponse> {
        unsupported()
    }

    async fn export_config(
        &self,
        _: Request<v1::ExportConfigRequest>,
    ) -> RpcResult<v1::ExportConfigResponse> {
        unsupported()
    }

    async fn install_release(
        &self,
        _: Request<v1::InstallReleaseRequest>,
    ) -> RpcResult<v1::InstallReleaseResponse> {
        unsupported()
    }

    async fn log(&self, _: Request<v1::LogRequest>) -> RpcResult<v1::LogResponse> {
        unsupported()
    }

    async fn probe(&self, _: Request<v1::ProbeRequest>) -> RpcResult<v1::ProbeResponse> {
        unsupported()
    }
}
