//! A fake site with one agent. It has a real tunnel and the real group state machine, but no Raft
//! log.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::{
    io::duplex,
    sync::watch,
    time::{sleep, timeout},
};
use tokio_stream::{Stream, StreamExt, wrappers::WatchStream};
use tonic::{Request, Response, Status, transport::Server};
use warren_api::{
    convert,
    v1::{
        self, EnrollResponse, Failed, GroupSnapshot, LogRequest, LogResponse, ProbeRequest,
        ProbeResponse, ProposeResponse, Refused, SelfReport, UpdateTrustRequest,
        UpdateTrustResponse, WatchRequest,
        control_server::{Control, ControlServer},
        propose_response::Outcome,
    },
};
use warren_core::{
    group::{
        membership::MemberRemoval,
        signed::Signed,
        signed_config::ConfigUpdate,
        state::{GroupCommand, GroupState, Proposal, RequestId},
        view::{GroupView, MembershipRole},
    },
    id::{AgentId, GroupId},
};
use warren_identity::PeerIdentity;
use warren_tunnel::{Budget, CloseReason, Hello, OpenResult, SessionKind, TunnelHandle, echo};

use super::gateway::TestGateway;

pub(crate) struct FakeSite {
    pub(crate) group: GroupId,
    pub(crate) agent: AgentId,
    pub(crate) identity: PeerIdentity,
    member: FakeAgent,
    handle: TunnelHandle,
}

#[derive(Clone)]
struct FakeAgent {
    view: watch::Sender<GroupView>,
    authors: Arc<Mutex<Vec<String>>>,
    trust_updates: watch::Sender<UpdateTrustRequest>,
}

impl FakeSite {
    pub(super) async fn start(fixture: &TestGateway, enrolled: &EnrollResponse) -> Self {
        Self::bootstrap(fixture, enrolled).await;
        Self::connect(fixture, enrolled).await
    }

    /// Makes the agent the seed of its group's first epoch.
    pub(super) async fn bootstrap(fixture: &TestGateway, enrolled: &EnrollResponse) {
        let record = fixture
            .context
            .store
            .agents()
            .get(enrolled.agent_id.parse().unwrap())
            .await
            .unwrap()
            .unwrap();
        fixture
            .context
            .control
            .group(record.group)
            .plan_first_join(&fixture.context.store, &record)
            .await
            .unwrap();
    }

    /// Starts the agent's tunnel, and waits until the gateway has seen its group.
    pub(super) async fn connect(fixture: &TestGateway, enrolled: &EnrollResponse) -> Self {
        let leaf = CertificateDer::from_pem_slice(enrolled.certificate.as_bytes()).unwrap();
        let identity = PeerIdentity::from_leaf(&leaf, SystemTime::now()).unwrap();
        let group = identity.group;
        let agent = identity.agent;
        let member = FakeAgent::new(agent);
        let (ours, theirs) = duplex(256 << 10);
        let config = warren_tunnel::Config::default();
        let budget = Budget::new(64 << 20);
        let (handle, driver) = warren_tunnel::run(
            ours,
            Default::default(),
            warren_tunnel::TunnelRole::Agent,
            config.clone(),
            Hello::new(1, 1, 0),
            &budget,
        );
        tokio::spawn(driver);
        let (gateway, driver) = warren_tunnel::run(
            theirs,
            Default::default(),
            warren_tunnel::TunnelRole::Gateway,
            config,
            Hello::new(2, 1, 0),
            &budget,
        );
        tokio::spawn(driver);
        tokio::spawn(serve_sessions(handle.clone(), member.clone()));
        let tunnels = fixture.tunnels.clone();
        let known = identity.clone();
        tokio::spawn(async move { tunnels.run_test_tunnel(gateway, known).await });
        let seen = async {
            while fixture
                .context
                .registry
                .group(group)
                .and_then(|group| group.view.clone())
                .is_none()
            {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(5), seen)
            .await
            .expect("the gateway sees the group");
        Self {
            group,
            agent,
            identity,
            member,
            handle,
        }
    }

    pub(crate) fn lose_quorum(&self) {
        self.member.view.send_modify(|view| {
            view.quorum = false;
            view.raft.failed = true;
        });
    }

    pub(crate) fn regain_quorum(&self) {
        self.member.view.send_modify(|view| {
            view.quorum = true;
            view.raft.failed = false;
        });
    }

    /// Adds another agent to the group.
    pub(crate) fn join(&self, member: AgentId) {
        let peer_address = "10.0.0.2:7400".into();
        let command = GroupCommand::Join {
            member,
            name: "second".into(),
            peer_address,
            version: "1.0".into(),
        };
        let proposal = Proposal {
            request: RequestId(1),
            at_ms: 1,
            command,
        };
        self.member.view.send_modify(|view| {
            Arc::make_mut(&mut view.state).apply(&proposal).unwrap();
            view.applied += 1;
        });
    }

    /// Waits until the agent has been notified that `agent` is revoked.
    pub(crate) async fn wait_for_revocation(&self, agent: &str) {
        let mut trust_updates = self.member.trust_updates.subscribe();
        let notified =
            trust_updates.wait_for(|notice| notice.revoked.iter().any(|revoked| revoked == agent));
        let notified = timeout(Duration::from_secs(5), notified).await;
        assert!(
            notified.is_ok(),
            "the agent was not notified of the revocation of {agent}"
        );
    }

    /// The authors of the applied changes, in order.
    pub(crate) fn authors(&self) -> Vec<String> {
        self.member.authors.lock().clone()
    }

    /// Ends the agent's tunnel.
    pub(crate) async fn stop(&self) {
        self.handle.close(CloseReason::Shutdown, "agent stops");
        self.wait_until_closed().await;
    }

    /// Waits until the gateway has closed the tunnel.
    pub(crate) async fn wait_until_closed(&self) {
        timeout(Duration::from_secs(5), self.handle.closed())
            .await
            .expect("the tunnel is closed");
    }
}

impl FakeAgent {
    fn new(agent: AgentId) -> Self {
        let mut state = GroupState::default();
        state.level = warren_core::config::feature_level::FeatureLevel::NEWEST;
        let command = GroupCommand::Join {
            member: agent,
            name: "first".into(),
            peer_address: "10.0.0.1:7400".into(),
            version: "1.0".into(),
        };
        let proposal = Proposal {
            request: RequestId(0),
            at_ms: 1,
            command,
        };
        state.apply(&proposal).unwrap();
        let view = GroupView {
            leader: Some(agent),
            term: 1,
            quorum: true,
            roles: BTreeMap::from([(agent, MembershipRole::Voter)]),
            last_log: 1,
            committed: 1,
            applied: 1,
            epoch: 1,
            ..GroupView::new(agent, Arc::new(state))
        };
        Self {
            view: watch::Sender::new(view),
            authors: Arc::default(),
            trust_updates: watch::Sender::default(),
        }
    }

    fn propose(&self, command: GroupCommand, author: &str) -> Response<ProposeResponse> {
        let outcome = if self.view.borrow().quorum {
            self.apply(command, author)
        } else {
            Outcome::Failed(Failed {
                reason: "no_quorum".into(),
                message: "no quorum: 1 of 3 voters in touch".into(),
            })
        };
        Response::new(ProposeResponse {
            outcome: Some(outcome),
        })
    }

    fn apply(&self, command: GroupCommand, author: &str) -> Outcome {
        let mut view = self.view.borrow().clone();
        let proposal = Proposal {
            request: RequestId(rand::random()),
            at_ms: 2,
            command,
        };
        let applied = match Arc::make_mut(&mut view.state).apply(&proposal) {
            Ok(applied) => applied,
            Err(refusal) => {
                return Outcome::Refused(Refused {
                    reason: refusal.reason().into(),
                    message: refusal.to_string(),
                });
            }
        };
        self.authors.lock().push(author.to_owned());
        view.applied += 1;
        view.replicated_config = view.state.signed_config.clone();
        self.view.send_replace(view);
        let config = Some(convert::config_version_to_proto(applied.config));
        Outcome::Applied(v1::Applied {
            config,
            previous_revision: applied.previous_revision,
        })
    }
}

impl Control for FakeAgent {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<GroupSnapshot, Status>> + Send>>;

    async fn watch(
        &self,
        _request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let views = WatchStream::new(self.view.subscribe());
        let report = SelfReport {
            site_key: site_public_key().to_string(),
            ..Default::default()
        };
        let snapshots =
            views.map(move |view| Ok(convert::snapshot_to_proto(&view, report.clone())));
        Ok(Response::new(Box::pin(snapshots)))
    }

    async fn install_config(
        &self,
        request: Request<v1::InstallConfigRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        let update: ConfigUpdate = serde_json::from_slice(&request.get_ref().update).unwrap();
        let author = update.head.author.clone();
        Ok(self.propose(GroupCommand::Install { update }, &author))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        let removal: Signed<MemberRemoval> = request.get_ref().removal.parse().unwrap();
        Ok(self.propose(
            GroupCommand::Leave {
                member: removal.member,
            },
            "gateway",
        ))
    }

    async fn update_trust(
        &self,
        request: Request<UpdateTrustRequest>,
    ) -> Result<Response<UpdateTrustResponse>, Status> {
        self.trust_updates.send_replace(request.into_inner());
        Ok(Response::new(UpdateTrustResponse::default()))
    }

    async fn export_config(
        &self,
        _: Request<v1::ExportConfigRequest>,
    ) -> Result<Response<v1::ExportConfigResponse>, Status> {
        let config = serde_json::to_vec(&self.view.borrow().state.signed_config)
            .unwrap()
            .into();
        Ok(Response::new(v1::ExportConfigResponse { config }))
    }

    async fn update_busy_targets(
        &self,
        _: Request<v1::UpdateBusyTargetsRequest>,
    ) -> Result<Response<v1::UpdateBusyTargetsResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn install_release(
        &self,
        _: Request<v1::InstallReleaseRequest>,
    ) -> Result<Response<v1::InstallReleaseResponse>, Status> {
        Err(Status::unimplemented("no updates"))
    }

    async fn log(&self, request: Request<LogRequest>) -> Result<Response<LogResponse>, Status> {
        let lines = vec![format!(
            "after {}, {} at most",
            request.get_ref().after,
            request.get_ref().limit
        )];
        Ok(Response::new(LogResponse { lines, last: 7 }))
    }

    async fn probe(
        &self,
        _request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let detail = "nothing is behind this site".to_owned();
        Ok(Response::new(ProbeResponse {
            result: "refused".to_owned(),
            detail,
            duration_us: 7,
        }))
    }
}

async fn serve_sessions(handle: TunnelHandle, member: FakeAgent) {
    while let Some(incoming) = handle.accept().await {
        match incoming.request().kind {
            SessionKind::Echo => {
                tokio::spawn(echo::serve_echo(incoming.accept()));
            }
            SessionKind::Control => {
                let session = tokio_stream::once(Ok::<_, std::io::Error>(incoming.accept()));
                let served = Server::builder()
                    .add_service(ControlServer::new(member.clone()))
                    .serve_with_incoming(session);
                tokio::spawn(served);
            }
            SessionKind::Resource | SessionKind::Relay => {
                incoming.reject(OpenResult::Refused, "nothing is behind this site")
            }
        }
    }
}

/// The public key that every test agent reports.
pub(super) fn site_public_key() -> warren_identity::SitePublicKey {
    warren_identity::SiteKey::from_text(&"k".repeat(32))
        .unwrap()
        .public()
        .clone()
}
