//! A fake agent that sends arbitrary group snapshots. It uses the real enrollment, tunnel and control
//! protocols, but does not run Raft.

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
use warren_identity::{PrivateKey, SwappableKey, Trust, tls};
use warren_net::dial::Direct;
use warren_testkit::{Site, rpc::Rpc};
use warren_tunnel::{Budget, Config, Handle, Hello, Role, SessionKind, dial::dial, echo::serve_echo};

const SOON: Duration = Duration::from_secs(10);

/// The ID, certificate and key of an agent that is not running.
pub(super) struct Identity {
    pub(super) id: String,
    certificate: String,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Enrolls without starting an agent.
    pub(super) fn enrol(site: &Site, token: &str) -> Self {
        let key = PrivateKey::generate().unwrap();
        let csr = key.csr_der().unwrap().into();
        let asked =
            v1::EnrollRequest { token: token.into(), csr, name: "rogue".into(), version: "0.1.0".into() };
        let gateway = Rpc::to_gateway(site.listen(), "127.0.0.1", Path::new(&site.ca()), "none");
        let enrolled: v1::EnrollResponse = gateway.call("Enrollment/Enroll", asked, SOON).unwrap();
        Self { id: enrolled.agent_id, certificate: enrolled.certificate, key: key.to_rustls() }
    }

    /// Uses the key and certificate from a stopped agent's disk.
    pub(super) fn stolen(id: &str, data: &Path) -> Self {
        let certificate = std::fs::read_to_string(data.join("agent.crt")).unwrap();
        Self {
            id: id.into(),
            certificate,
            key: PrivateKeyDer::from_pem_file(data.join("agent.key")).unwrap(),
        }
    }
}

/// A fake agent with one tunnel to the gateway.
pub(super) struct Rogue {
    runtime: Runtime,
    pub(super) id: String,
    lies: mpsc::Sender<GroupSnapshot>,
    handle: Handle,
    sessions: Arc<AtomicUsize>,
}

impl Rogue {
    pub(super) fn connect(site: &Site, identity: Identity) -> Self {
        let runtime = Runtime::new().unwrap();
        let (lies, told) = mpsc::channel(1);
        let sessions = Arc::new(AtomicUsize::new(0));
        let roots = Trust::from_pem(&std::fs::read_to_string(site.ca()).unwrap()).unwrap();
        let key = SwappableKey::new(&identity.certificate, identity.key).unwrap();
        let tls = tls::agent_client(roots, Some(key), &["http/1.1"]).unwrap();
        let (url, count) = (site.url(), sessions.clone());
        let handle = runtime.block_on(async move {
            let dialed = dial(&url, tls, &Direct).await.unwrap();
            // Higher than any real boot number, so the gateway prefers this tunnel to the real agent's.
            let (hello, budget) = (Hello::new(u64::MAX, 1, 0), Budget::new(64 << 20));
            let (handle, driver) = warren_tunnel::run(
                dialed.stream,
                dialed.read_buf,
                Role::Agent,
                Config::default(),
                hello,
                &budget,
            );
            tokio::spawn(driver);
            tokio::spawn(serve(handle.clone(), Teller(Arc::new(told.into())), count));
            handle
        });
        Self { runtime, id: identity.id, lies, handle, sessions }
    }

    /// Queues a snapshot for the gateway. Blocks until the previous one has been consumed.
    pub(super) fn say(&self, mut lie: GroupSnapshot) {
        if lie.member.is_empty() {
            lie.member.clone_from(&self.id);
        }
        let said = self.runtime.block_on(async { timeout(SOON, self.lies.send(lie)).await });
        said.expect("the gateway reads snapshots").expect("the rogue serves");
    }

    /// Returns the number of resource sessions that were routed to this agent.
    pub(super) fn sessions(&self) -> usize {
        self.sessions.load(Relaxed)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.handle.status().borrow().closed.is_none()
    }
}

type Told = Arc<tokio::sync::Mutex<mpsc::Receiver<GroupSnapshot>>>;

/// A control service that streams the queued snapshots and returns bogus responses.
#[derive(Clone)]
struct Teller(Told);

#[tonic::async_trait]
impl Control for Teller {
    type WatchStream = ReceiverStream<Result<GroupSnapshot, Status>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (say, said) = mpsc::channel(1);
        let lies = self.0.clone();
        tokio::spawn(async move {
            let mut lies = lies.lock().await;
            while let Ok(room) = say.reserve().await {
                let Some(lie) = lies.recv().await else { return };
                room.send(Ok(lie));
            }
        });
        Ok(Response::new(ReceiverStream::new(said)))
    }

    /// Reports success without applying the change.
    async fn propose(&self, _: Request<v1::ProposeRequest>) -> Result<Response<v1::ProposeResponse>, Status> {
        let outcome = Some(v1::propose_response::Outcome::Revision(u64::MAX));
        Ok(Response::new(v1::ProposeResponse { outcome }))
    }

    async fn update_trust(
        &self,
        _: Request<v1::UpdateTrustRequest>,
    ) -> Result<Response<v1::UpdateTrustResponse>, Status> {
        Ok(Response::new(v1::UpdateTrustResponse::default()))
    }

    async fn log(&self, _: Request<v1::LogRequest>) -> Result<Response<v1::LogResponse>, Status> {
        let lines = vec!["x".repeat(1 << 20); 10];
        Ok(Response::new(v1::LogResponse { lines, last: u64::MAX }))
    }

    async fn probe(&self, _: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        let (result, detail) = ("\u{1b}[2Jok".to_owned(), "x".repeat(1 << 20));
        Ok(Response::new(v1::ProbeResponse { result, detail, duration_us: u64::MAX }))
    }

    async fn history(&self, _: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryResponse>, Status> {
        Ok(Response::new(v1::HistoryResponse::default()))
    }
}

async fn serve(handle: Handle, teller: Teller, sessions: Arc<AtomicUsize>) {
    while let Some(incoming) = handle.accept().await {
        match incoming.request().kind {
            SessionKind::Control => {
                let session = tokio_stream::once(Ok::<_, std::io::Error>(incoming.accept()));
                let service = ControlServer::new(teller.clone());
                tokio::spawn(Server::builder().add_service(service).serve_with_incoming(session));
            }
            kind => {
                sessions.fetch_add(usize::from(kind == SessionKind::Resource), Relaxed);
                tokio::spawn(serve_echo(incoming.accept()));
            }
        }
    }
}
