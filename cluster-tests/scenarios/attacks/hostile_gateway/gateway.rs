//! A gateway under the attacker's control. It speaks the real tunnel and control protocols, and
//! signs changes with the key that it took from the real gateway.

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
use warren_api::v1::{self, control_client::ControlClient, propose_response::Outcome};
use warren_core::{
    config::GroupDocument,
    group::signed_config::{RevisionInput, Setting, SignedConfig, StoredSecret, testing},
};
use warren_identity::KeyRing;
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
    key: KeyRing,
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
    pub(super) async fn connect(&mut self, key: KeyRing, group_id: String) -> Gateway {
        let (tunnel, session) = loop {
            let tunnel = timeout(TIMEOUT, self.tunnels.recv())
                .await
                .expect("the agent opens a tunnel")
                .unwrap();
            if let Ok(session) = tunnel.open(OpenRequest::control()).await {
                break (tunnel, session);
            }
        };
        let mut session = Some(TokioIo::new(session));
        let connector = tower::service_fn(move |_| {
            std::future::ready(
                session
                    .take()
                    .ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)),
            )
        });
        let channel = Endpoint::from_static("http://agent")
            .connect_with_connector(connector)
            .await
            .unwrap();
        Gateway {
            tunnel,
            control: ControlClient::new(channel).max_decoding_message_size(usize::MAX),
            key,
            group_id,
        }
    }
}

async fn accept(
    socket: TcpStream,
    tls: TlsAcceptor,
    tunnels: mpsc::Sender<TunnelHandle>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let service = service_fn(move |mut request: Request<Incoming>| {
        let upgraded =
            accept_websocket::upgrade::<_, String>(&mut request).map(|(response, upgrading)| {
                tokio::spawn(run_tunnel(upgrading, tunnels.clone()));
                response
            });
        std::future::ready(upgraded)
    });
    let stream = TokioIo::new(tls.accept(socket).await?);
    http1::Builder::new()
        .serve_connection(stream, service)
        .with_upgrades()
        .await
        .map_err(io::Error::other)
}

async fn run_tunnel(
    upgrading: accept_websocket::PendingUpgrade,
    tunnels: mpsc::Sender<TunnelHandle>,
) {
    let Ok(accept_websocket::Upgraded { stream, read_buf }) =
        upgrading.into_stream::<TlsStream<TcpStream>>().await
    else {
        return;
    };
    let hello = Hello::new(1, 0, 0);
    let budget = Budget::default();
    let (tunnel, driver) = warren_tunnel::run(
        stream,
        read_buf,
        TunnelRole::Gateway,
        Config::default(),
        hello,
        &budget,
    );
    tokio::spawn(driver);
    if check_echo(&tunnel, TIMEOUT).await.is_ok() {
        let _ = tunnels.send(tunnel).await;
    }
}

impl Gateway {
    /// Replaces the group's config with a YAML or JSON document.
    pub(super) async fn replace_config(&self, document: String) {
        let config = GroupDocument::parse("attack", &document).unwrap().config;
        let base = self.export_config().await;
        let deleted = base
            .resources()
            .map(|(name, _)| name)
            .filter(|name| !config.resources.contains_key(name));
        let mut settings: Vec<_> = deleted
            .map(|name| Setting::Resource(name.clone(), None))
            .collect();
        settings.extend(
            config
                .resources
                .into_iter()
                .map(|(name, resource)| testing::resource(name, resource)),
        );
        settings.push(Setting::Destinations(config.destinations));
        self.install(&base, settings).await;
    }

    pub(super) async fn set_secret(&self, name: String, sealed: String) {
        let secret = StoredSecret {
            text: sealed,
            author: "attacker".to_owned(),
            at_ms: 1,
        };
        let setting = Setting::Secret(name.parse().unwrap(), Some(secret.into()));
        self.install(&self.export_config().await, vec![setting])
            .await;
    }

    async fn export_config(&self) -> SignedConfig {
        let response = self
            .control
            .clone()
            .export_config(v1::ExportConfigRequest::default())
            .await;
        serde_json::from_slice(&response.unwrap().into_inner().config).unwrap()
    }

    /// Returns once the agent serves from the new config.
    async fn install(&self, base: &SignedConfig, settings: Vec<Setting>) {
        let input = RevisionInput {
            group: self.group_id.parse().unwrap(),
            key: &self.key,
            ..testing::input_at(base.revision())
        };
        let Some(next) = base.edit(settings, input) else {
            return;
        };
        let update = serde_json::to_vec(&next.update_since(base.revision()))
            .unwrap()
            .into();
        let mut control = self.control.clone();
        let response = control
            .install_config(v1::InstallConfigRequest {
                update,
                is_catch_up: false,
            })
            .await;
        let outcome = response.unwrap().into_inner().outcome;
        assert!(matches!(outcome, Some(Outcome::Applied(_))), "{outcome:?}");
        let mut snapshots = control
            .watch(v1::WatchRequest::default())
            .await
            .unwrap()
            .into_inner();
        while snapshots
            .message()
            .await
            .unwrap()
            .unwrap()
            .config
            .unwrap()
            .revision
            < next.revision()
        {}
    }

    /// Requests a session. The agent does not answer until it has received `preface_length` bytes.
    pub(super) async fn open(
        &self,
        resource: &str,
        preface_length: usize,
    ) -> (SessionStream, PendingOpen) {
        let request = OpenRequest {
            preface: u16::try_from(preface_length).unwrap(),
            caller_name: "attacker".to_owned(),
            deadline: Duration::from_secs(30),
            ..OpenRequest::resource(resource)
        };
        self.tunnel
            .open_early(request)
            .await
            .expect("the tunnel is open")
    }

    /// Requests a health check, and returns the agent's report.
    pub(super) async fn probe(&self, resource: &str) -> String {
        let request = v1::ProbeRequest {
            resource: resource.to_owned(),
            test_id: 0,
        };
        format!(
            "{:?}",
            self.control
                .clone()
                .probe(request)
                .await
                .unwrap()
                .into_inner()
        )
    }

    /// Returns the agent's recent log lines, and enables debug lines.
    pub(super) async fn remote_log(&self) -> String {
        let request = v1::LogRequest {
            after: 0,
            limit: 1000,
            verbose: true,
        };
        self.control
            .clone()
            .log(request)
            .await
            .unwrap()
            .into_inner()
            .lines
            .join("\n")
    }

    /// Returns the group's state and config as the agent reports them.
    pub(super) async fn group_state(&self) -> Vec<u8> {
        let mut control = self.control.clone();
        let mut snapshots = control
            .watch(v1::WatchRequest::default())
            .await
            .unwrap()
            .into_inner();
        let snapshot = snapshots.message().await.unwrap().unwrap();
        [
            snapshot.encode_to_vec(),
            serde_json::to_vec(&self.export_config().await).unwrap(),
        ]
        .concat()
    }
}
