//! A gateway under the attacker's control. It speaks the real tunnel and control protocols, and signs changes
//! with the key that it took from the real gateway.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::ServerConfig;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::transport::{Channel, Endpoint};
use warren_api::v1::{
    self, change_request::Command, config_change::Change, control_client::ControlClient,
    propose_response::Outcome,
};
use warren_testkit::rpc::signer::RequestSigner;
use warren_tunnel::{
    Budget, Config, Hello, OpenRequest, PendingOpen, SessionStream, TunnelHandle, TunnelRole,
    accept_websocket, echo::check_echo,
};

use super::TIMEOUT;

/// Accepts the agent's tunnels.
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    tunnels: mpsc::Receiver<TunnelHandle>,
}

/// A tunnel to the agent, with its control session.
pub(super) struct Gateway {
    tunnel: TunnelHandle,
    control: ControlClient<Channel>,
    signer: RequestSigner,
    group_id: String,
}

impl Listener {
    pub(super) async fn start(tls: Arc<ServerConfig>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, tunnels) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(accept(socket, tls.clone().into(), sender.clone()));
            }
        });
        Self { address, tunnels }
    }

    /// Waits for a tunnel and opens a control session on it.
    pub(super) async fn connect(&mut self, signer: RequestSigner, group_id: String) -> Gateway {
        let (tunnel, session) = loop {
            let tunnel =
                timeout(TIMEOUT, self.tunnels.recv()).await.expect("the agent opens a tunnel").unwrap();
            if let Ok(session) = tunnel.open(OpenRequest::control()).await {
                break (tunnel, session);
            }
        };
        let mut session = Some(TokioIo::new(session));
        let connector = tower::service_fn(move |_| {
            std::future::ready(session.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
        });
        let channel = Endpoint::from_static("http://agent").connect_with_connector(connector).await.unwrap();
        Gateway { tunnel, control: ControlClient::new(channel), signer, group_id }
    }
}

async fn accept(socket: TcpStream, tls: TlsAcceptor, tunnels: mpsc::Sender<TunnelHandle>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let service = service_fn(move |mut request: Request<Incoming>| {
        let upgraded = accept_websocket::upgrade::<_, String>(&mut request).map(|(response, upgrading)| {
            tokio::spawn(run_tunnel(upgrading, tunnels.clone()));
            response
        });
        std::future::ready(upgraded)
    });
    let stream = TokioIo::new(tls.accept(socket).await?);
    http1::Builder::new().serve_connection(stream, service).with_upgrades().await.map_err(io::Error::other)
}

async fn run_tunnel(upgrading: accept_websocket::PendingUpgrade, tunnels: mpsc::Sender<TunnelHandle>) {
    let Ok(accept_websocket::Upgraded { stream, read_buf }) =
        upgrading.into_stream::<TlsStream<TcpStream>>().await
    else {
        return;
    };
    let (hello, budget) = (Hello::new(1, 0, 0), Budget::default());
    let (tunnel, driver) =
        warren_tunnel::run(stream, read_buf, TunnelRole::Gateway, Config::default(), hello, &budget);
    tokio::spawn(driver);
    if check_echo(&tunnel, TIMEOUT).await.is_ok() {
        let _ = tunnels.send(tunnel).await;
    }
}

impl Gateway {
    /// Replaces the group's config with a YAML or JSON document.
    pub(super) async fn replace_config(&self, document: String) {
        let change = v1::ConfigChange { expected_revision: None, change: Some(Change::Replace(document)) };
        self.propose(Command::Config(change)).await;
    }

    pub(super) async fn set_secret(&self, name: String, sealed: String) {
        self.propose(Command::Secret(v1::SetSecret { name, sealed })).await;
    }

    async fn propose(&self, command: Command) {
        let request = v1::ChangeRequest {
            request_id: format!("{:032x}", rand::random::<u128>()),
            author: "attacker".to_owned(),
            group: self.group_id.clone(),
            known_index: u64::MAX,
            epoch: 0,
            acknowledged: None,
            command: Some(command),
        };
        let request = request.encode_to_vec();
        let signature = self.signer.sign(&request).into();
        let request = v1::ProposeRequest { change_request: request.into(), signature, timeout_ms: 30_000 };
        let outcome = self.control.clone().propose(request).await.unwrap().into_inner().outcome;
        assert!(matches!(outcome, Some(Outcome::Revision(_))), "{outcome:?}");
    }

    /// Requests a session. The agent does not answer until it has received `preface_length` bytes.
    pub(super) async fn open(&self, resource: &str, preface_length: usize) -> (SessionStream, PendingOpen) {
        let request = OpenRequest {
            preface: u16::try_from(preface_length).unwrap(),
            caller_name: "attacker".to_owned(),
            deadline: Duration::from_secs(30),
            ..OpenRequest::resource(resource)
        };
        self.tunnel.open_early(request).await.expect("the tunnel is open")
    }

    /// Requests a health check, and returns the agent's report.
    pub(super) async fn probe(&self, resource: &str) -> String {
        let request = v1::ProbeRequest { resource: resource.to_owned() };
        format!("{:?}", self.control.clone().probe(request).await.unwrap().into_inner())
    }

    /// Returns the agent's recent log lines, and enables debug lines.
    pub(super) async fn remote_log(&self) -> String {
        let request = v1::LogRequest { after: 0, limit: 1000, verbose: true };
        self.control.clone().log(request).await.unwrap().into_inner().lines.join("\n")
    }

    /// Returns the group's state and config history as the agent reports them.
    pub(super) async fn group_state(&self) -> Vec<u8> {
        let mut control = self.control.clone();
        let mut snapshots = control.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
        let snapshot = snapshots.message().await.unwrap().unwrap();
        let history = control.history(v1::HistoryRequest::default()).await.unwrap().into_inner();
        [snapshot.encode_to_vec(), history.encode_to_vec()].concat()
    }
}
