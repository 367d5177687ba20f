//! Connects through an outbound proxy, with HTTP CONNECT (optionally over TLS) or SOCKS5.
//!
//! The proxy resolves the server's host name, because a host behind a firewall may have no public
//! DNS. The handshake never reads past the proxy's response, since the bytes that follow belong to
//! the server.

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustls_pki_types::{ServerName, TrustAnchor};
use tokio::time::timeout;
use warren_core::net::destination::{DestinationPattern, Target, bracket_ipv6};

use super::{ConnectFuture, Connector, DialError, Direct};
use crate::{
    logins::{Account, AccountKind, AccountName, FailureKind, LocalPassword, Outcome, Route},
    tls::{TlsFailure, TlsStream, middlebox_client_config},
    transport::Transport,
};

mod error;
mod http_connect;
mod socks;
#[cfg(test)]
mod tests;
mod url;

pub use error::{ProxyError, ProxyFailure};
pub use url::ProxyUrlError;

use error::AttemptError;

/// Timeout for the proxy's response, which includes its own DNS lookup and connection attempt.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const PASSWORD_FILE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a password file, in bytes.
const MAX_PASSWORD_FILE_SIZE: u64 = 1024;

/// A proxy's address and credentials. `Display` and `Debug` omit the credentials.
///
/// Parsed from `http://[USER[:PASSWORD]@]HOST[:PORT]`, `https://…`, `socks5://…`, or `HOST:PORT`
/// for HTTP. The username and password may be percent-encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    protocol: ProxyProtocol,
    address: Target,
    user: Option<String>,
    password: Option<PasswordSource>,
    /// The CAs that may sign the certificate of an `https://` proxy, in addition to the system's.
    cas: Vec<TrustAnchor<'static>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum ProxyProtocol {
    Http,
    Https,
    Socks5,
}

#[derive(Clone, PartialEq, Eq)]
enum PasswordSource {
    Inline(String),
    /// A password file. It is reread for each connection, so that a changed password applies
    /// without a restart.
    File(PathBuf),
}

/// A proxy's username and password. It does not implement `Debug`, so that the password cannot be
/// logged.
struct ProxyCredentials {
    user: String,
    password: String,
}

/// A [`Connector`] that uses a proxy, except for hosts on a bypass list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViaProxy {
    proxy: Proxy,
    bypass: Vec<DestinationPattern>,
}

impl ViaProxy {
    /// Creates a connector. `bypass` is matched without a DNS lookup, so a CIDR range matches only
    /// hosts that are given as an IP address.
    pub fn new(proxy: Proxy, bypass: Vec<DestinationPattern>) -> Self {
        Self { proxy, bypass }
    }

    /// Trusts `cas`, in addition to the system trust store, for the certificate of an `https://`
    /// proxy.
    pub fn with_cas(mut self, cas: Vec<TrustAnchor<'static>>) -> Self {
        self.proxy.cas = cas;
        self
    }

    /// The proxy to use for this server, or `None` if the server is on the bypass list.
    pub(crate) fn proxy_for(&self, host: &str, port: u16) -> Option<&Proxy> {
        let is_bypassed = self
            .bypass
            .iter()
            .any(|pattern| pattern.matches(host, None, port));
        (!is_bypassed).then_some(&self.proxy)
    }
}

impl Connector for ViaProxy {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> ConnectFuture<'a> {
        let Some(proxy) = self.proxy_for(host, port) else {
            return Direct.connect(host, port);
        };
        Box::pin(async move {
            proxy
                .connect_unless_suspended(host, port)
                .await
                .map_err(|error| error.with_proxy(proxy).into())
        })
    }
}

impl Proxy {
    /// Host and port of the proxy itself.
    pub fn address(&self) -> &Target {
        &self.address
    }

    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// The URL as written in a config file, with the username but without the password.
    pub fn url_without_password(&self) -> String {
        let user = self
            .user
            .as_ref()
            .map(|user| format!("{}@", url::percent_encode(user)))
            .unwrap_or_default();
        format!("{}://{user}{}", self.protocol.scheme(), self.address)
    }

    /// The URL for reqwest, with the current password. Never log it.
    pub(crate) async fn url_with_credentials(&self) -> Result<String, ProxyError> {
        let credentials = self
            .load_credentials()
            .await
            .map_err(|error| error.with_proxy(self))?;
        let userinfo = credentials.map(|ProxyCredentials { user, password }| {
            format!(
                "{}:{}@",
                url::percent_encode(&user),
                url::percent_encode(&password)
            )
        });
        // With `socks5h`, the proxy resolves the server's name.
        let scheme = if self.protocol == ProxyProtocol::Socks5 {
            "socks5h"
        } else {
            self.protocol.scheme()
        };
        Ok(format!(
            "{scheme}://{}{}",
            userinfo.unwrap_or_default(),
            self.address
        ))
    }

    /// The file that the password is read from, if there is one.
    pub fn password_file(&self) -> Option<&PathBuf> {
        match &self.password {
            Some(PasswordSource::File(path)) => Some(path),
            _ => None,
        }
    }

    /// Performs a handshake, and returns whether the proxy rejected the credentials. Without
    /// credentials, returns `false` at once.
    pub(crate) async fn rejects_credentials(&self, host: &str, port: u16) -> bool {
        self.user.is_some()
            && matches!(
                self.connect(host, port)
                    .await
                    .map_err(|error| error.failure),
                Err(ProxyFailure::BadCredentials { .. }
                    | ProxyFailure::UnsupportedAuthScheme { .. })
            )
    }

    /// Like [`Self::connect`], unless the credentials are suspended.
    async fn connect_unless_suspended(
        &self,
        host: &str,
        port: u16,
    ) -> Result<Transport, AttemptError> {
        let Some(ProxyCredentials { user, password }) = self.load_credentials().await? else {
            return self.connect_as(None, host, port).await;
        };

        let account = Account::named(AccountName {
            kind: AccountKind::Proxy,
            server: self.address.to_string(),
            user: user.clone(),
            secret: None,
        });
        // Squid also answers 407 if the account may not reach this one destination.
        let route = Route::named(format_authority(host, port));

        let user = &user;
        let send = |password: LocalPassword| async move {
            let credentials = ProxyCredentials {
                user: user.clone(),
                password: password.0.to_string(),
            };
            let result = self.connect_as(Some(&credentials), host, port).await;
            let outcome = match &result {
                Ok(_) => Some(Outcome::Accepted),
                Err(error) => login_outcome(&error.failure),
            };
            (result, outcome)
        };
        let logged_in = account.log_in(LocalPassword(password.into()), route, send);
        logged_in.await.map_err(ProxyFailure::Suspended)?
    }

    async fn connect(&self, host: &str, port: u16) -> Result<Transport, AttemptError> {
        let credentials = self.load_credentials().await?;
        self.connect_as(credentials.as_ref(), host, port).await
    }

    /// Connects to the proxy (5 s timeout) and performs its handshake (10 s timeout).
    async fn connect_as(
        &self,
        credentials: Option<&ProxyCredentials>,
        host: &str,
        port: u16,
    ) -> Result<Transport, AttemptError> {
        let socket = Direct
            .connect(self.address.host(), self.address.port())
            .await
            .map_err(AttemptError::unreachable)?;

        let handshake = async {
            let mut socket = socket;
            if self.protocol == ProxyProtocol::Https {
                socket = self.start_tls(socket).await.map_err(ProxyFailure::Tls)?;
            }

            match self.protocol {
                ProxyProtocol::Http | ProxyProtocol::Https => {
                    http_connect::handshake(&mut socket, host, port, credentials).await?
                }
                ProxyProtocol::Socks5 => {
                    socks::handshake(&mut socket, host, port, credentials).await?
                }
            }
            Ok::<_, AttemptError>(socket)
        };

        let result = timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await;
        result.map_err(|_| ProxyFailure::Timeout {
            after: HANDSHAKE_TIMEOUT,
        })?
    }

    async fn start_tls(&self, socket: Transport) -> Result<Transport, TlsFailure> {
        let name = ServerName::try_from(self.address.host().to_owned());
        let name = name
            .map_err(|_| TlsFailure::Other("its hostname is not a valid TLS server name".into()))?;
        let config = middlebox_client_config(&self.cas)
            .await
            .map_err(|_| TlsFailure::UnknownIssuer)?;
        let stream = TlsStream::connect(Arc::new(config), name, socket).await;
        Ok(Transport::Layered(Box::new(stream.map_err(|error| {
            TlsFailure::from_handshake_error(&error)
        })?)))
    }

    async fn load_credentials(&self) -> Result<Option<ProxyCredentials>, AttemptError> {
        let Some(user) = self.user.clone() else {
            return Ok(None);
        };

        let password = match &self.password {
            Some(PasswordSource::Inline(password)) => password.clone(),
            Some(PasswordSource::File(path)) => self
                .load_password(path)
                .await
                .map_err(|source| AttemptError::password_file(path, source))?,
            None => String::new(),
        };
        Ok(Some(ProxyCredentials { user, password }))
    }

    /// Reads the password file, and checks that the proxy's protocol can carry its content.
    async fn load_password(&self, path: &Path) -> io::Result<String> {
        let file = path.to_owned();
        let password = timeout(PASSWORD_FILE_TIMEOUT, crate::offload!(read_password(&file)))
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;

        if self.protocol == ProxyProtocol::Socks5 && !socks::is_valid_field_length(&password) {
            return Err(io::Error::other(socks::INVALID_PASSWORD_LENGTH));
        }
        Ok(password)
    }
}

/// Returns what a failed connection says about the proxy's password.
fn login_outcome(failure: &ProxyFailure) -> Option<Outcome> {
    match failure {
        ProxyFailure::BadCredentials { .. } => Some(Outcome::Failed(
            FailureKind::Login,
            format!("the proxy {failure}"),
        )),
        ProxyFailure::Forbidden { .. } | ProxyFailure::UpstreamUnreachable { .. } => {
            Some(Outcome::Inconclusive)
        }
        _ => None,
    }
}

impl ProxyProtocol {
    fn scheme(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.protocol.scheme(), self.address)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn read_password(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_PASSWORD_FILE_SIZE + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_PASSWORD_FILE_SIZE {
        return Err(io::Error::other(format!(
            "the file is larger than {MAX_PASSWORD_FILE_SIZE} bytes"
        )));
    }
    // Editors add a trailing newline. Other whitespace may be part of the password.
    Ok(warren_core::settings::text_file::decode(bytes)?
        .trim_end_matches(['\r', '\n'])
        .to_owned())
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn format_authority(host: &str, port: u16) -> String {
    format!("{}:{port}", bracket_ipv6(host))
}
