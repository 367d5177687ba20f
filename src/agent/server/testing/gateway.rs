//! A fake gateway that serves enrollment and tunnels on one port, with all state in memory.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    response::Response,
    routing::get,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_rustls::TlsAcceptor;
use tonic::{Status, service::Routes};
use tower::ServiceExt;
use warren_api::v1::{self, enrollment_server::EnrollmentServer};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_identity::{PeerIdentity, SwappableKey, TrustStore, tls};
use warren_tunnel::{
    Budget, Config, Hello, TunnelHandle, TunnelRole, accept_websocket, echo::check_echo,
};

use super::{TEST_TIMEOUT, TestSite};

/// The only registration token that the gateway accepts.
pub(crate) const VALID_TOKEN: &str = "good";

#[derive(Debug)]
pub(crate) struct FakeGateway {
    pub(crate) url: String,
    pub(crate) ca: PathBuf,
    pub(crate) tunnels: mpsc::Receiver<TunnelHandle>,
    inner: Arc<FakeGatewayInner>,
}

#[derive(Debug)]
struct FakeGatewayInner {
    site: Arc<TestSite>,
    group: GroupId,
    state: Mutex<FakeGatewayState>,
    tunnels: mpsc::Sender<TunnelHandle>,
}

#[derive(Debug, Default)]
struct FakeGatewayState {
    enrolled: u64,
    renewed: u64,
    confirmed: u64,
    is_cloned: bool,
    /// Number of enrollment requests that will still get an "awaiting approval" response.
    pending_approvals: u32,
    revoked: bool,
    rejects_tokens: bool,
    is_bootstrapped: bool,
    peers: Vec<(AgentId, String)>,
}

impl FakeGateway {
    pub(crate) async fn start(site: Arc<TestSite>, group: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let ca = site.path("ca.pem");
        std::fs::write(&ca, site.authority.bundle_pem()).unwrap();
        let names = ["127.0.0.1".to_owned()];
        let now = SystemTime::now();
        let day = Duration::from_secs(86_400);
        let (issued, key) = site
            .authority
            .issue_gateway(GatewayId::from_random(1), &names, now, day)
            .unwrap();
        let certificate = SwappableKey::new(&issued.pem, key.to_rustls()).unwrap();
        let trust = TrustStore::from_pem(&site.authority.bundle_pem()).unwrap();
        let tls = tls::gateway_server_config(certificate, trust, &["h2", "http/1.1"]).unwrap();
        let (tunnels_tx, tunnels) = mpsc::channel(16);
        let group = GroupId::from_random(group);
        let inner = Arc::new(FakeGatewayInner {
            site,
            group,
            state: Mutex::default(),
            tunnels: tunnels_tx,
        });
        let routes =
            Routes::new(EnrollmentServer::new(Enrollment(inner.clone()))).into_axum_router();
        let app = Router::new()
            .route(accept_websocket::PATH, get(handle_tunnel_upgrade))
            .with_state(inner.clone())
            .merge(routes);
        tokio::spawn(accept_loop(listener, TlsAcceptor::from(tls), app));
        Self {
            url,
            ca,
            tunnels,
            inner,
        }
    }

    /// Waits for the next tunnel and verifies it with an echo.
    pub(crate) async fn next_tunnel(&mut self) -> TunnelHandle {
        let handle = tokio::time::timeout(TEST_TIMEOUT, self.tunnels.recv())
            .await
            .unwrap()
            .unwrap();
        check_echo(&handle, TEST_TIMEOUT).await.unwrap();
        handle
    }

    pub(crate) fn enrollment_count(&self) -> u64 {
        self.inner.state.lock().enrolled
    }

    pub(crate) fn renewal_count(&self) -> u64 {
        self.inner.state.lock().renewed
    }

    /// Returns the number of renewal confirmations received.
    pub(crate) fn confirmation_count(&self) -> u64 {
        self.inner.state.lock().confirmed
    }

    /// Makes the next `calls` enrollment requests wait for approval.
    pub(crate) fn require_approval(&self, calls: u32) {
        self.inner.state.lock().pending_approvals = calls;
    }

    /// Rejects all further renewals, as if the agent had been cloned.
    pub(crate) fn mark_cloned(&self) {
        self.inner.state.lock().is_cloned = true;
    }

    /// Rejects all further enrollment requests.
    pub(crate) fn reject_tokens(&self) {
        self.inner.state.lock().rejects_tokens = true;
    }

    pub(crate) fn revoke_all(&self) {
        self.inner.state.lock().revoked = true;
    }
}

async fn accept_loop(listener: TcpListener, acceptor: TlsAcceptor, app: Router) {
    while let Ok((socket, _)) = listener.accept().await {
        let acceptor = acceptor.clone();
        let app = app.clone();
        tokio::spawn(async move {
            let Ok(stream) = acceptor.accept(socket).await else {
                return;
            };
            let peer =
                PeerIdentity::from_chain(stream.get_ref().1.peer_certificates(), SystemTime::now());
            let app = app.map_request(move |mut request: hyper::Request<hyper::body::Incoming>| {
                if let Ok(peer) = &peer {
                    request.extensions_mut().insert(peer.clone());
                }
                request.map(Body::new)
            });
            let builder = auto::Builder::new(TokioExecutor::new());
            let service = TowerToHyperService::new(app);
            let _ = builder
                .serve_connection_with_upgrades(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn handle_tunnel_upgrade(
    State(inner): State<Arc<FakeGatewayInner>>,
    mut request: Request,
) -> Response {
    let rejection = |status: u16, reason: &str, text: &str| {
        let body = Body::from(text.to_owned());
        Response::builder()
            .status(status)
            .header("warren-reason", reason)
            .body(body)
            .unwrap()
    };
    if request.extensions().get::<PeerIdentity>().is_none() {
        return rejection(401, "no_certificate", "peer showed no certificate");
    }
    if inner.state.lock().revoked {
        return rejection(403, "revoked", "agent was revoked");
    }
    let (response, upgrading) = match accept_websocket::upgrade(&mut request) {
        Ok(upgrade_parts) => upgrade_parts,
        Err(error) => return rejection(400, "invalid_upgrade", &error.to_string()),
    };
    tokio::spawn(async move {
        let upgraded = upgrading
            .into_stream::<tokio_rustls::server::TlsStream<TcpStream>>()
            .await
            .unwrap();
        let hello = Hello::new(1, 0, 0);
        let budget = Budget::default();
        let (handle, driver) = warren_tunnel::run(
            upgraded.stream,
            upgraded.read_buf,
            TunnelRole::Gateway,
            Config::default(),
            hello,
            &budget,
        );
        tokio::spawn(driver);
        if handle.ready().await.is_ok() {
            let _ = inner.tunnels.send(handle).await;
        }
    });
    response
}

struct Enrollment(Arc<FakeGatewayInner>);

impl Enrollment {
    fn issue(&self, csr: &[u8], agent: AgentId) -> (String, String) {
        let issued = self.0.site.issue_certificate(csr, self.0.group, agent);
        (issued.certificate, issued.bundle)
    }
}

fn authenticated_agent<T>(request: &tonic::Request<T>) -> Result<AgentId, Status> {
    let peer = request.extensions().get::<PeerIdentity>();
    peer.map(|peer| peer.agent)
        .ok_or_else(|| Status::unauthenticated("no certificate"))
}

impl v1::enrollment_server::Enrollment for Enrollment {
    async fn get_ca(
        &self,
        _: tonic::Request<v1::GetCaRequest>,
    ) -> Result<tonic::Response<v1::GetCaResponse>, Status> {
        Err(Status::unimplemented("the tests have the CA file"))
    }

    async fn enroll(
        &self,
        request: tonic::Request<v1::EnrollRequest>,
    ) -> Result<tonic::Response<v1::EnrollResponse>, Status> {
        let request = request.into_inner();
        if request.token != VALID_TOKEN || self.0.state.lock().rejects_tokens {
            let mut status = Status::permission_denied("token was rotated away");
            status
                .metadata_mut()
                .insert("warren-reason", "token_rotated".parse().unwrap());
            return Err(status);
        }
        let number = {
            let mut state = self.0.state.lock();
            if state.pending_approvals > 0 {
                state.pending_approvals -= 1;
                let mut status = Status::unavailable("agt-1 needs approval");
                status
                    .metadata_mut()
                    .insert("warren-reason", "awaiting_approval".parse().unwrap());
                return Err(status);
            }
            state.enrolled += 1;
            state.enrolled
        };
        let agent = AgentId::from_random(number);
        let (certificate, bundle) = self.issue(&request.csr, agent);
        Ok(tonic::Response::new(v1::EnrollResponse {
            agent_id: agent.to_string(),
            group_id: self.0.group.to_string(),
            group_name: "site".into(),
            certificate,
            bundle,
            not_after_s: 0,
        }))
    }

    async fn renew(
        &self,
        request: tonic::Request<v1::RenewRequest>,
    ) -> Result<tonic::Response<v1::RenewResponse>, Status> {
        if !request.get_ref().certificate.is_empty() {
            let mut status = Status::unavailable("agt-1 needs approval");
            status
                .metadata_mut()
                .insert("warren-reason", "awaiting_approval".parse().unwrap());
            return Err(status);
        }
        let agent = authenticated_agent(&request)?;
        if self.0.state.lock().is_cloned {
            let mut status = Status::permission_denied("identity was copied");
            status
                .metadata_mut()
                .insert("warren-reason", "identity_cloned".parse().unwrap());
            return Err(status);
        }
        self.0.state.lock().renewed += 1;
        let (certificate, bundle) = self.issue(&request.get_ref().csr, agent);
        Ok(tonic::Response::new(v1::RenewResponse {
            certificate,
            bundle,
            not_after_s: 0,
        }))
    }

    async fn confirm(
        &self,
        request: tonic::Request<v1::ConfirmRequest>,
    ) -> Result<tonic::Response<v1::ConfirmResponse>, Status> {
        authenticated_agent(&request)?;
        self.0.state.lock().confirmed += 1;
        Ok(tonic::Response::new(v1::ConfirmResponse {}))
    }

    async fn discover(
        &self,
        request: tonic::Request<v1::DiscoverRequest>,
    ) -> Result<tonic::Response<v1::DiscoverResponse>, Status> {
        let agent = authenticated_agent(&request)?;
        let message = request.into_inner();
        let mut state = self.0.state.lock();
        let bootstrap = !message.has_log && !std::mem::replace(&mut state.is_bootstrapped, true);
        let others = state.peers.iter().filter(|(id, _)| *id != agent);
        let peers = others.map(|(id, address)| v1::discover_response::Peer {
            id: id.to_string(),
            address: address.clone(),
        });
        let signers = vec![super::GATEWAY_KEY.public_key().to_vec().into()];
        let response = v1::DiscoverResponse {
            bootstrap,
            peers: peers.collect(),
            signers,
            ..Default::default()
        };
        state.peers.retain(|(id, _)| *id != agent);
        state.peers.push((agent, message.peer_address));
        Ok(tonic::Response::new(response))
    }

    async fn leave(
        &self,
        request: tonic::Request<v1::LeaveRequest>,
    ) -> Result<tonic::Response<v1::LeaveResponse>, Status> {
        authenticated_agent(&request)?;
        Ok(tonic::Response::new(v1::LeaveResponse {}))
    }
}

/// Returns a loopback address on which nothing listens.
pub(crate) fn closed_port() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    // The socket stays bound, so that the kernel does not assign the port to another test.
    std::mem::forget(socket);
    address
}
