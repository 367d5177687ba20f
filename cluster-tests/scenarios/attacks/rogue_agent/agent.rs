//! A fake agent that sends arbitrary group snapshots. It uses the real enrollment, tunnel and
//! control protocols, but does not run Raft.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use rustls_pki_types::{PrivateKeyDer, pem::PemObject};
use tokio::{runtime::Runtime, sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, transport::Server};
use warren_api::v1::{
    self, GroupSnapshot,
    control_server::{Control, ControlServer},
};
use warren_identity::{PrivateKey, SwappableKey, TrustStore, tls};
use warren_net::dial::Direct;
use warren_testkit::{Site, rpc::RpcClient};
use warren_tunnel::{
    Budget, Config, Hello, SessionKind, TunnelHandle, TunnelRole, dial::dial, echo::serve_echo,
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The ID, certificate and key of an agent that is not running.
pub(super) struct AgentIdentity {
    pub(super) id: String,
    certificate: String,
    key: PrivateKeyDer<'static>,
}

impl AgentIdentity {
    /// Enrolls without starting an agent.
    pub(super) fn enroll(site: &Site, token: &str) -> Self {
        let key = PrivateKey::generate().unwrap();
        let csr = key.csr_der().unwrap().into();
        let request = v1::EnrollRequest {
            token: token.into(),
            csr,
            name: "rogue".into(),
            version: "0.1.0".into(),
        };
        let gateway = RpcClient::to_gateway(
            site.listen_addr(),
            "127.0.0.1",
            Path::new(&site.ca_path()),
            "none",
        );
        let enrolled: v1::EnrollResponse =
            gateway.call("Enrollment/Enroll", request, TIMEOUT).unwrap();
        Self {
            id: enrolled.agent_id,
            certificate: enrolled.certificate,
            key: key.to_rustls(),
        }
    }

    /// Uses the key and certificate from a stopped agent's disk.
    pub(super) fn from_data_dir(id: &str, data: &Path) -> Self {
        let certificate = std::fs::read_to_string(data.join("agent.crt")).unwrap();
        Self {
            id: id.into(),
            certificate,
            key: PrivateKeyDer::from_pem_file(data.join("agent.key")).unwrap(),
        }
    }
}

/// A fake agent with one tunnel to the gateway.
pub(super) struct RogueAgent {
    runtime: Runtime,
    pub(super) id: String,
    snapshots: mpsc::Sender<GroupSnapshot>,
    handle: TunnelHandle,
    sessions: Arc<AtomicUsize>,
}

impl RogueAgent {
    pub(super) fn connect(site: &Site, identity: AgentIdentity) -> Self {
        let runtime = Runtime::new().unwrap();
        let (snapshots, receiver) = mpsc::channel(1);
        let sessions = Arc::new(AtomicUsize::new(0));
        let roots =
            TrustStore::from_pem(&std::fs::read_to_string(site.ca_path()).unwrap()).unwrap();
        let key = SwappableKey::new(&identity.certificate, identity.key).unwrap();
        let tls = tls::agent_client_config(roots, Some(key), &["http/1.1"]).unwrap();
        let url = site.url();
        let count = sessions.clone();
        let group = super::forged_requests::group_id(site);
        let handle = runtime.block_on(async move {
            let dialed = dial(&url, tls, &Direct).await.unwrap();
            // Higher than any real boot number, so the gateway prefers this tunnel to the real
            // agent's.
            let hello = Hello::new(u64::MAX, 1, 0);
            let budget = Budget::new(64 << 20);
            let (handle, driver) = warren_tunnel::run(
                dialed.stream,
                dialed.read_buf,
                TunnelRole::Agent,
                Config::default(),
                hello,
                &budget,
            );
            tokio::spawn(driver);
            tokio::spawn(serve_sessions(
                handle.clone(),
                FakeControlService(Arc::new(receiver.into()), group),
                count,
            ));
            handle
        });
        Self {
            runtime,
            id: identity.id,
            snapshots,
            handle,
            sessions,
        }
    }

    /// Queues a snapshot for the gateway. Blocks until the previous one has been consumed.
    pub(super) fn send_snapshot(&self, mut snapshot: GroupSnapshot) {
        if snapshot.member.is_empty() {
            snapshot.member.clone_from(&self.id);
        }
        let sent = self
            .runtime
            .block_on(async { timeout(TIMEOUT, self.snapshots.send(snapshot)).await });
        sent.expect("the gateway reads snapshots")
            .expect("the rogue serves");
    }

    /// Returns the number of resource sessions that were routed to this agent.
    pub(super) fn session_count(&self) -> usize {
        self.sessions.load(Relaxed)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.handle.status().borrow().closed.is_none()
    }
}

type SnapshotReceiver = Arc<tokio::sync::Mutex<mpsc::Receiver<GroupSnapshot>>>;

/// A control service that streams the queued snapshots and returns bogus responses about the group
/// with this ID.
#[derive(Clone)]
struct FakeControlService(SnapshotReceiver, String);

impl Control for FakeControlService {
    type WatchStream = ReceiverStream<Result<GroupSnapshot, Status>>;

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, receiver) = mpsc::channel(1);
        let snapshots = self.0.clone();
        tokio::spawn(async move {
            let mut snapshots = snapshots.lock().await;
            while let Ok(permit) = sender.reserve().await {
                let Some(snapshot) = snapshots.recv().await else {
                    return;
                };
                permit.send(Ok(snapshot));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Reports success without applying the change.
    async fn install_config(
        &self,
        _: Request<v1::InstallConfigRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        Ok(false_success())
    }

    async fn remove_member(
        &self,
        _: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        Ok(false_success())
    }

    async fn update_trust(
        &self,
        _: Request<v1::UpdateTrustRequest>,
    ) -> Result<Response<v1::UpdateTrustResponse>, Status> {
        Ok(Response::new(v1::UpdateTrustResponse::default()))
    }

    async fn export_config(
        &self,
        _: Request<v1::ExportConfigRequest>,
    ) -> Result<Response<v1::ExportConfigResponse>, Status> {
        Ok(Response::new(v1::ExportConfigResponse {
            config: serde_json::to_vec(&super::forged_requests::forged_config(&self.1))
                .unwrap()
                .into(),
        }))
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

    async fn log(&self, _: Request<v1::LogRequest>) -> Result<Response<v1::LogResponse>, Status> {
        let lines = vec!["x".repeat(1 << 20); 10];
        Ok(Response::new(v1::LogResponse {
            lines,
            last: u64::MAX,
        }))
    }

    async fn probe(
        &self,
        _: Request<v1::ProbeRequest>,
    ) -> Result<Response<v1::ProbeResponse>, Status> {
        let result = "\u{1b}[2Jok".to_owned();
        let detail = "x".repeat(1 << 20);
        Ok(Response::new(v1::ProbeResponse {
            result,
            detail,
            duration_us: u64::MAX,
        }))
    }
}

fn false_success() -> Response<v1::ProposeResponse> {
    let applied = v1::Applied {
        config: Some(v1::ConfigVersion {
            revision: u64::MAX,
            id: 1,
        }),
        previous_revision: 0,
    };
    Response::new(v1::ProposeResponse {
        outcome: Some(v1::propose_response::Outcome::Applied(applied)),
    })
}

async fn serve_sessions(
    handle: TunnelHandle,
    control: FakeControlService,
    sessions: Arc<AtomicUsize>,
) {
    while let Some(incoming) = handle.accept().await {
        match incoming.request().kind {
            SessionKind::Control => {
                let session = tokio_stream::once(Ok::<_, std::io::Error>(incoming.accept()));
                let service = ControlServer::new(control.clone());
                tokio::spawn(
                    Server::builder()
                        .add_service(service)
                        .serve_with_incoming(session),
                );
            }
            kind => {
                sessions.fetch_add(usize::from(kind == SessionKind::Resource), Relaxed);
                tokio::spawn(serve_echo(incoming.accept()));
            }
        }
    }
}
