//! Connects through an outbound proxy, with HTTP CONNECT or SOCKS5.
//!
//! The proxy resolves the server's host name, because a host behind a firewall may have no public DNS. The
//! handshake never reads past the proxy's response, since the bytes that follow belong to the server.

use std::{fmt, path::PathBuf, time::Duration};

use tokio::{
    fs::File,
    io::{self, AsyncReadExt},
    net::TcpStream,
    time::timeout,
};
use warren_core::destination::{Pattern, Target};

use super::{Connecting, Connector, DialError, Direct};

mod connect;
mod error;
mod socks;
#[cfg(test)]
mod tests;
mod url;

pub use error::{ProxyError, ProxyFailure};
pub use url::ProxyUrlError;

use error::Trouble;

/// Timeout for the proxy's response, which includes its own DNS lookup and connection attempt.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const PASSWORD_FILE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a password file, in bytes.
const PASSWORD_FILE_MAX: u64 = 1024;

/// A proxy's address and credentials. `Display` and `Debug` omit the credentials.
///
/// Parsed from `http://[USER[:PASSWORD]@]HOST[:PORT]`, `socks5://…`, or `HOST:PORT` for HTTP. The username
/// and password may be percent-encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    kind: Kind,
    place: Target,
    user: Option<String>,
    password: Option<Password>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Http,
    Socks5,
}

#[derive(Clone, PartialEq, Eq)]
enum Password {
    Given(String),
    /// Reread for each connection, so that a changed password applies without a restart.
    File(PathBuf),
}

/// Deliberately not `Debug`, because it holds a password.
struct Login {
    user: String,
    password: String,
}

/// A [`Connector`] that uses a proxy, except for hosts on a bypass list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViaProxy {
    proxy: Proxy,
    except: Vec<Pattern>,
}

impl ViaProxy {
    /// Creates a connector. `bypass` is matched without a DNS lookup, so a CIDR range matches only hosts that
    /// are given as an IP address.
    pub fn new(proxy: Proxy, except: Vec<Pattern>) -> Self {
        Self { proxy, except }
    }

    /// The proxy to use for this server, or `None` if the server is on the bypass list.
    pub(crate) fn proxy_for(&self, host: &str, port: u16) -> Option<&Proxy> {
        let is_bypassed = self.except.iter().any(|pattern| pattern.matches(host, None, port));
        (!is_bypassed).then_some(&self.proxy)
    }
}

impl Connector for ViaProxy {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        let Some(proxy) = self.proxy_for(host, port) else { return Direct.connect(host, port) };
        Box::pin(async move { proxy.connect(host, port).await.map_err(|trouble| trouble.of(proxy).into()) })
    }
}

impl Proxy {
    /// Host and port of the proxy itself.
    pub fn place(&self) -> &Target {
        &self.place
    }

    /// The URL as written in a config file, with the username but without the password.
    pub fn url_without_password(&self) -> String {
        let user = self.user.as_ref().map(|user| format!("{}@", url::encode(user))).unwrap_or_default();
        format!("{}://{user}{}", self.kind.scheme(), self.place)
    }

    /// The URL for reqwest, with the current password. Never log it.
    pub(crate) async fn url_with_credentials(&self) -> Result<String, ProxyError> {
        let credentials = self.login().await.map_err(|error| error.of(self))?;
        let userinfo = credentials
            .map(|Login { user, password }| format!("{}:{}@", url::encode(&user), url::encode(&password)));
        // With `socks5h`, the proxy resolves the server's name.
        let scheme = if self.kind == Kind::Socks5 { "socks5h" } else { "http" };
        Ok(format!("{scheme}://{}{}", userinfo.unwrap_or_default(), self.place))
    }

    /// The file that the password is read from, if there is one.
    pub fn password_file(&self) -> Option<&PathBuf> {
        match &self.password {
            Some(Password::File(path)) => Some(path),
            _ => None,
        }
    }

    /// Connects to the proxy (5 s timeout) and performs its handshake (10 s timeout).
    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, Trouble> {
        let login = self.login().await?;
        let reached = Direct.connect(self.place.host(), self.place.port()).await;
        let mut socket = reached.map_err(Trouble::unreachable)?;
        let asking = async {
            match self.kind {
                Kind::Http => connect::ask(&mut socket, host, port, login.as_ref()).await,
                Kind::Socks5 => socks::ask(&mut socket, host, port, login.as_ref()).await,
            }
        };
        let asked = timeout(ANSWER_WITHIN, asking).await;
        asked.map_err(|_| ProxyFailure::Silent { after: ANSWER_WITHIN })??;
        Ok(socket)
    }

    async fn login(&self) -> Result<Option<Login>, Trouble> {
        let Some(user) = self.user.clone() else { return Ok(None) };
        let password = match &self.password {
            Some(Password::Given(password)) => password.clone(),
            Some(Password::File(path)) => {
                let unusable = |source| Trouble::password_file(path, source);
                let read = timeout(PASSWORD_FILE_TIMEOUT, read_password(path)).await;
                let password =
                    read.map_err(|_| unusable(io::ErrorKind::TimedOut.into()))?.map_err(unusable)?;
                if self.kind == Kind::Socks5 && !socks::fits(&password) {
                    return Err(unusable(io::Error::other(socks::UNFIT)));
                }
                password
            }
            None => String::new(),
        };
        Ok(Some(Login { user, password }))
    }
}

impl Kind {
    const fn scheme(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Socks5 => "socks5",
        }
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.kind.scheme(), self.place)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

async fn read_password(path: &PathBuf) -> io::Result<String> {
    let mut text = String::new();
    File::open(path).await?.take(PASSWORD_FILE_MAX + 1).read_to_string(&mut text).await?;
    if text.len() as u64 > PASSWORD_FILE_MAX {
        return Err(io::Error::other(format!("the file is larger than {PASSWORD_FILE_MAX} bytes")));
    }
    // Editors add a trailing newline. Other whitespace may be part of the password.
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
