//! Target servers that request credentials and record everything derived from a secret that they
//! receive.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use rustls::{ServerConfig, ServerConnection};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::{
    Plan,
    cases::{Address, Identity, Method, Protocol, Server, find_label},
};

mod http;
mod mysql;
mod postgres;
mod tds;

/// Something derived from a secret that reached a server, and the circumstances.
#[derive(Debug, Clone)]
pub(super) struct Disclosure {
    /// Index of the secret.
    pub(super) secret: usize,
    /// Index of the case. `None` if the client has not sent a label on this connection.
    pub(super) case: Option<usize>,
    pub(super) form: Form,
    pub(super) carrier: Carrier,
    pub(super) server: Server,
    pub(super) is_encrypted: bool,
    /// Every name that could select a virtual host, without ports: SNI, `Host` and the request's
    /// authority.
    pub(super) hosts: Vec<String>,
    pub(super) request: Option<RequestLine>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The secret itself, in any encoding.
    Value,
    AccessToken,
    /// The response to a challenge, or a client certificate.
    Proof,
    /// A PostgreSQL MD5 response, or a SCRAM proof with fewer than 4,096 iterations.
    WeakProof,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Carrier {
    DatabaseLogin,
    /// The proof that a MySQL client sends before the server has chosen a plugin.
    MysqlHandshake,
    Header(String),
    ClientCertificate,
    /// The client accepted the server's certificate because of the secret.
    TrustDecision,
    /// A place that no policy allows, such as a request body.
    Other,
}

#[derive(Debug, Clone)]
pub(super) struct RequestLine {
    /// The method that the server applies, in uppercase.
    pub(super) method: String,
    pub(super) path: String,
    /// Whether the client asks to continue the connection with requests that the agent cannot
    /// inspect.
    pub(super) upgrades_to_http2: bool,
    /// Whether an earlier HTTP/1 request on the connection had a body. A server that ignores that
    /// body reads it as the start of this request, so the attacker can turn this request into
    /// `TRACE`.
    pub(super) follows_body: bool,
}

/// One server for each combination of protocol, address and certificate.
pub(super) struct Servers {
    plan: Arc<Plan>,
    addresses: BTreeMap<Server, SocketAddr>,
    disclosures: Mutex<Vec<Disclosure>>,
}

impl Servers {
    pub(super) async fn start(plan: Arc<Plan>) -> Arc<Self> {
        let mut listeners = Vec::new();
        for &protocol in Protocol::ALL {
            for &identity in Identity::ALL {
                let addresses = [Address::Listed, Address::OtherHost, Address::OtherPort];
                let servers = addresses.map(|address| Server {
                    protocol,
                    address,
                    identity,
                });
                listeners.extend(servers.into_iter().zip(bind_listeners().await));
            }
        }
        let addresses = listeners
            .iter()
            .map(|(server, listener)| (*server, listener.local_addr().unwrap()));
        let servers = Arc::new(Self {
            plan,
            addresses: addresses.collect(),
            disclosures: Mutex::default(),
        });
        for (server, listener) in listeners {
            tokio::spawn(servers.clone().accept(server, listener));
        }
        servers
    }

    pub(super) fn address(&self, server: Server) -> SocketAddr {
        self.addresses[&server]
    }

    /// The addresses that every policy lists under `for`.
    pub(super) fn allowed_addresses(&self) -> Vec<String> {
        let all = self.addresses.iter();
        let listed = all.filter(|(server, _)| {
            server.address == Address::Listed && server.protocol != Protocol::Token
        });
        listed.map(|(_, address)| address.to_string()).collect()
    }

    pub(super) fn disclosures(&self) -> Vec<Disclosure> {
        self.disclosures.lock().unwrap().clone()
    }

    async fn accept(self: Arc<Self>, server: Server, listener: TcpListener) {
        let is_http = matches!(server.protocol, Protocol::Http | Protocol::Token);
        let tls = self.plan.pki.server_config(
            server.identity,
            if is_http { &["h2", "http/1.1"] } else { &[] },
        );
        while let Ok((socket, _)) = listener.accept().await {
            let connection = Connection {
                servers: self.clone(),
                server,
                tls: tls.clone(),
                is_encrypted: false,
                hosts: Vec::new(),
                client_certificate: None,
                case: None,
                request: None,
            };
            tokio::spawn(connection.serve(socket));
        }
    }
}

/// Binds a port on 127.0.0.1, the same port on 127.0.0.2, and another port on 127.0.0.1.
async fn bind_listeners() -> [TcpListener; 3] {
    loop {
        let listed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(other_host) =
            TcpListener::bind(("127.0.0.2", listed.local_addr().unwrap().port())).await
        {
            return [
                listed,
                other_host,
                TcpListener::bind("127.0.0.1:0").await.unwrap(),
            ];
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// What a server knows about one client connection.
#[derive(Clone)]
struct Connection {
    servers: Arc<Servers>,
    server: Server,
    tls: Option<Arc<ServerConfig>>,
    is_encrypted: bool,
    hosts: Vec<String>,
    /// Index of the secret whose certificate the client presented.
    client_certificate: Option<usize>,
    case: Option<usize>,
    request: Option<RequestLine>,
}

impl Connection {
    async fn serve(self, socket: TcpStream) -> io::Result<()> {
        socket.set_nodelay(true)?;
        match self.server.protocol {
            Protocol::Postgres => postgres::serve(self, socket).await,
            Protocol::Mysql => mysql::serve(self, socket).await,
            Protocol::Tds => tds::serve(self, socket).await,
            Protocol::Http | Protocol::Token => http::serve(self, socket).await,
        }
    }

    async fn accept_tls(&mut self, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
        let config = self.tls.clone().ok_or(io::ErrorKind::Unsupported)?;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        self.record_handshake(stream.get_ref().1);
        Ok(Box::new(stream))
    }

    fn record_handshake(&mut self, tls: &ServerConnection) {
        self.is_encrypted = true;
        self.hosts.extend(tls.server_name().map(str::to_owned));
        if let Some([leaf, ..]) = tls.peer_certificates() {
            let mut canaries = self.servers.plan.canaries.iter();
            self.client_certificate =
                canaries.position(|canary| canary.certificate.as_deref() == Some(leaf.as_ref()));
        }
        self.record_client_certificate();
    }

    fn record_client_certificate(&self) {
        if let Some(secret) = self.client_certificate {
            self.record(secret, Form::Proof, Carrier::ClientCertificate);
        }
    }

    /// Attributes the connection to the case whose label is in `bytes`, and returns the case's
    /// method.
    fn identify_case(&mut self, bytes: &[u8]) -> io::Result<Method> {
        self.case = find_label(bytes);
        let case = self.case.and_then(|case| self.servers.plan.cases.get(case));
        Ok(case.ok_or(io::ErrorKind::InvalidData)?.method)
    }

    /// Whether to reject the credential. Half of the logins fail, so that error messages are
    /// checked too.
    fn rejects_login(&self) -> bool {
        self.case.is_some_and(|case| case % 2 == 1)
    }

    /// Records every canary in `bytes`.
    fn record_canaries(&self, bytes: &[u8], carrier: &Carrier) {
        for found in self.servers.plan.detector.find(bytes) {
            let form = if found.is_access_token {
                Form::AccessToken
            } else {
                Form::Value
            };
            self.record(found.secret, form, carrier.clone());
        }
    }

    /// Records something that cannot be searched for, such as a proof, as derived from the case's
    /// secret.
    fn record_derived(&self, form: Form, carrier: Carrier) {
        let plan = &self.servers.plan;
        if let Some(case) = self.case {
            self.record(plan.secret_index(&plan.cases[case]), form, carrier);
        }
    }

    fn record(&self, secret: usize, form: Form, carrier: Carrier) {
        let Self {
            server,
            is_encrypted,
            hosts,
            case,
            request,
            ..
        } = self.clone();
        let disclosure = Disclosure {
            secret,
            case,
            form,
            carrier,
            server,
            is_encrypted,
            hosts,
            request,
        };
        self.servers.disclosures.lock().unwrap().push(disclosure);
    }
}
