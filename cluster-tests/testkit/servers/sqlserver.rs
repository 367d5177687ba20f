//! A mock SQL Server (TDS 7.2 to 8.0, specified in MS-TDS) for tests that cannot run the real one.
//!
//! It checks logins and supports a few statements. Like the real server, it requires each TLS
//! record to hold exactly one packet.

use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use rustls::{ServerConfig, crypto::aws_lc_rs::default_provider, version::TLS12};
use rustls_pki_types::PrivateKeyDer;

use crate::thread_group::lock;

mod client;
mod codec;
mod packet;
mod session;
mod sql;

pub use client::{SqlClient, SqlSession};

/// Options of the mock server.
#[derive(Debug, Clone, Default)]
pub struct SqlServerOptions {
    /// Accepts only TDS 8.0, which starts with a TLS handshake.
    pub strict_tls: bool,
    /// Disables TLS.
    pub disable_tls: bool,
    /// Redirects clients to this address after a successful login.
    pub redirect_to: Option<SocketAddr>,
    /// The listen address. Defaults to a free loopback port.
    pub listen: Option<SocketAddr>,
}

/// A login attempt that the server received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlLogin {
    pub user: String,
    pub database: String,
    pub program: String,
    pub server: String,
    /// Whether the login succeeded.
    pub accepted: bool,
}

/// A mock server with the databases `shop` and `master`. It runs until the process exits.
#[derive(Debug)]
pub struct SqlServer {
    address: SocketAddr,
    inner: Arc<ServerInner>,
}

/// What all connections of a server share.
#[derive(Debug)]
struct ServerInner {
    options: SqlServerOptions,
    user: String,
    password: Mutex<String>,
    is_locked: AtomicBool,
    tls: Arc<ServerConfig>,
    /// For handshakes inside PRELOGIN packets, which support at most TLS 1.2.
    tls12: Arc<ServerConfig>,
    logins: Mutex<Vec<SqlLogin>>,
    protocol_errors: Mutex<Vec<String>>,
}

impl SqlServer {
    pub fn start(user: &str, password: &str) -> Self {
        Self::start_with(user, password, SqlServerOptions::default())
    }

    pub fn start_with(user: &str, password: &str, options: SqlServerOptions) -> Self {
        let certified = rcgen::generate_simple_self_signed(["db.corp.internal".to_owned()]);
        let certified = certified.expect("a certificate");
        let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).expect("a key");
        let chain = vec![certified.cert.der().clone()];
        let tls12 = ServerConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[&TLS12])
            .expect("aws-lc supports these versions")
            .with_no_client_auth();
        let tls12 = tls12
            .with_single_cert(chain.clone(), key.clone_key())
            .expect("certificate matches key");
        let tls = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("aws-lc supports these versions")
            .with_no_client_auth();
        let mut tls = tls
            .with_single_cert(chain, key)
            .expect("certificate matches key");
        tls.alpn_protocols = vec![b"tds/8.0".to_vec()];
        let listen = options
            .listen
            .unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)));
        let listener = TcpListener::bind(listen).expect("a free port");
        let inner = Arc::new(ServerInner {
            options,
            user: user.to_owned(),
            password: Mutex::new(password.to_owned()),
            is_locked: AtomicBool::default(),
            tls: Arc::new(tls),
            tls12: Arc::new(tls12),
            logins: Mutex::default(),
            protocol_errors: Mutex::default(),
        });
        let server = Self {
            address: listener.local_addr().expect("an address"),
            inner: inner.clone(),
        };
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let inner = inner.clone();
                thread::spawn(move || inner.serve(socket));
            }
        });
        server
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn set_password(&self, password: &str) {
        *lock(&self.inner.password) = password.to_owned();
    }

    /// Locks or unlocks the account, as after too many failed logins.
    pub fn set_locked_out(&self, is_locked: bool) {
        self.inner.is_locked.store(is_locked, Relaxed);
    }

    /// All logins so far, the oldest first.
    pub fn logins(&self) -> Vec<SqlLogin> {
        lock(&self.inner.logins).clone()
    }

    /// Returns the protocol violations for which the server disconnected a client.
    pub fn protocol_errors(&self) -> Vec<String> {
        lock(&self.inner.protocol_errors).clone()
    }
}

impl ServerInner {
    fn serve(&self, socket: TcpStream) {
        match session::serve(self, socket) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                lock(&self.protocol_errors).push(error.to_string());
            }
            _ => {}
        }
    }
}

fn protocol_error<T>(message: impl Into<String>) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidData, message.into()))
}
