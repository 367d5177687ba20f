//! The HTTP/1.1 client for external services: identity providers, Vault, webhooks and the
//! Kubernetes API.
//!
//! These requests are rare and carry credentials. Each one therefore uses a new connection and
//! rereads its CA file or the system trust store, and redirects are returned rather than followed.
//! Errors name the server's host and port, but never the URL's path or query, which may be secret.
//! The caller sets the deadline.
//!
//! If a proxy rejects the credentials, further requests to that server are suspended (see
//! [`crate::login_budget`]).

use std::{
    error::Error,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use hyper::{HeaderMap, Request, StatusCode, http::request};
pub use reqwest::Url;
use reqwest::{Client, ClientBuilder, redirect};
use rustls::ClientConfig;
use warren_core::message_formatting::error_chain;

use crate::{
    dial::{Proxy, ProxyError, ProxyFailure, ProxyUrlError, ViaProxy, proxy_env},
    login_budget::{AttemptFailure, LoginBudget},
    tls::{self, CertVerification, TlsFailure},
};

#[cfg(test)]
mod tests;

const ALPN: Option<&str> = Some("http/1.1");
/// The text of reqwest's errors for HTTP 407 and for a failed SOCKS5 login. They are matched by
/// text because their types are not public.
const PROXY_REJECTION_MESSAGES: [&str; 2] =
    ["proxy authorization required", "credentials not accepted"];

/// How the certificate of an `https://` server is verified.
#[derive(Debug)]
pub enum ServerTrust<'a> {
    /// Verifies against the CA certificates in this PEM file, or against the system trust store if
    /// `None`.
    CaFile(Option<&'a Path>),
    /// Uses this TLS configuration, whose ALPN list must not offer HTTP/2.
    Custom(Arc<ClientConfig>),
}

/// Which outbound proxy applies. Plaintext `http://` requests and loopback addresses never use one.
#[derive(Debug, Clone, Copy)]
pub enum ProxySelection<'a> {
    /// No proxy.
    Direct,
    /// The proxy named by `HTTPS_PROXY` or `ALL_PROXY`, unless `NO_PROXY` lists the server.
    Environment,
    /// This proxy, unless its bypass list includes the server.
    Configured(&'a ViaProxy),
}

/// Why a request failed. Each message includes its cause. `server` is `HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    #[error("the request has an invalid URL or header")]
    InvalidRequest,
    #[error("failed to read CA certificate file `{}`: {cause}", path.display())]
    CaFile { path: PathBuf, cause: String },
    #[error("no usable CA certificates: expected one or more PEM-encoded certificates")]
    NoRoots,
    #[error("{variable}: {cause}")]
    ProxyUrl {
        variable: &'static str,
        cause: ProxyUrlError,
    },
    #[error("proxy {proxy} {failure}")]
    ProxyCredentials {
        proxy: String,
        failure: ProxyFailure,
    },
    #[error("authentication with proxy {proxy} failed; requests to {server} are suspended")]
    ProxyAuth { server: String, proxy: String },
    #[error("failed to connect to {server}: {cause}")]
    Connect { server: String, cause: String },
    #[error("failed to connect to {server} through proxy {proxy}: {cause}")]
    ConnectViaProxy {
        server: String,
        proxy: String,
        cause: String,
    },
    #[error("TLS handshake with {server} failed: {failure}")]
    Tls { server: String, failure: TlsFailure },
    #[error("request to {server} failed: {cause}")]
    Request { server: String, cause: String },
    #[error("{server} sent a response larger than {limit} bytes")]
    BodyTooLarge { server: String, limit: usize },
}

/// A response whose body has not been read. Dropping it closes the connection.
pub struct HttpResponse {
    inner: reqwest::Response,
    server: String,
}

/// Sends a request, whose URI must be an absolute `http://` or `https://` URL without credentials.
///
/// # Errors
///
/// Fails if the request or the settings are invalid, or if no response arrives. An error status is
/// not a failure.
pub async fn send(
    head: request::Builder,
    body: Vec<u8>,
    trust: ServerTrust<'_>,
    proxy: ProxySelection<'_>,
) -> Result<HttpResponse, HttpError> {
    // Boxed to keep the futures of all callers small.
    Box::pin(send_with_backoff(head, body, trust, proxy, None)).await
}

/// Like [`send`], but connects only to `addresses` and does not resolve the URL's host, so that DNS
/// cannot change its answer after the caller has checked it. A proxy still resolves the host by
/// itself.
///
/// # Errors
///
/// Fails like [`send`], and also if the URL's host is an IP address that is not in `addresses`.
pub async fn send_to(
    addresses: &[IpAddr],
    head: request::Builder,
    body: Vec<u8>,
    trust: ServerTrust<'_>,
    proxy: ProxySelection<'_>,
) -> Result<HttpResponse, HttpError> {
    Box::pin(send_with_backoff(head, body, trust, proxy, Some(addresses))).await
}

async fn send_with_backoff(
    head: request::Builder,
    body: Vec<u8>,
    trust: ServerTrust<'_>,
    proxy: ProxySelection<'_>,
    pinned: Option<&[IpAddr]>,
) -> Result<HttpResponse, HttpError> {
    let request: Request<Vec<u8>> = head.body(body).map_err(|_| HttpError::InvalidRequest)?;
    let request = reqwest::Request::try_from(request).map_err(|_| HttpError::InvalidRequest)?;
    let url = request.url();
    let (Some(host), Some(port), "", None) = (
        url.host_str(),
        url.port_or_known_default(),
        url.username(),
        url.password(),
    ) else {
        return Err(HttpError::InvalidRequest);
    };
    let server = format!("{host}:{port}");
    let mut client = Client::builder()
        .tls_backend_preconfigured(trust.client_config(url).await?)
        .redirect(redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .user_agent(concat!("warren/", env!("CARGO_PKG_VERSION")))
        .no_proxy();
    if let Some(pinned) = pinned {
        if host
            .trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .is_ok_and(|literal| !pinned.contains(&literal))
        {
            return Err(HttpError::InvalidRequest);
        }
        let addresses: Vec<_> = pinned.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
        client = client.resolve_to_addrs(host, &addresses);
    }
    let Some(proxy) = proxy.for_url(url)? else {
        return execute(client, request, server, None).await;
    };
    let host = host.trim_matches(['[', ']']).to_owned();
    let proxy_url = proxy.url_with_credentials().await;
    let proxy_url =
        proxy_url.map_err(
            |ProxyError { proxy, failure, .. }| HttpError::ProxyCredentials { proxy, failure },
        )?;
    // A proxy may reject an account for only some servers, and customers choose those of webhooks.
    let budget = LoginBudget::of(proxy.address(), (&server, &proxy_url));
    let client =
        client.proxy(reqwest::Proxy::all(proxy_url).map_err(|_| HttpError::InvalidRequest)?);
    if let Ok(_turn) = budget.begin().await {
        let result = execute(client, request, server.clone(), Some(&proxy)).await;
        let is_rejected = match &result {
            // reqwest reports other rejections, such as Tinyproxy's 401, like an unreachable
            // server. Only a handshake of our own can tell the two apart.
            Err(HttpError::ConnectViaProxy { cause, .. }) => {
                PROXY_REJECTION_MESSAGES
                    .iter()
                    .any(|message| cause.contains(*message))
                    || proxy.rejects_credentials(&host, port).await
            }
            _ => false,
        };
        if !is_rejected {
            if result.is_ok() {
                budget.record_success();
            }
            return result;
        }
        budget.record_failure(AttemptFailure::Rejected, "the proxy rejected the login");
    }
    Err(HttpError::ProxyAuth {
        server,
        proxy: proxy.to_string(),
    })
}

async fn execute(
    client: ClientBuilder,
    request: reqwest::Request,
    server: String,
    proxy: Option<&Proxy>,
) -> Result<HttpResponse, HttpError> {
    let response = async { client.build()?.execute(request).await };
    match response.await {
        Ok(inner) => Ok(HttpResponse { inner, server }),
        Err(error) => Err(HttpError::classify(error, server, proxy)),
    }
}

impl HttpResponse {
    /// The response's status code.
    pub fn status(&self) -> StatusCode {
        self.inner.status()
    }

    /// The response's headers.
    pub fn headers(&self) -> &HeaderMap {
        self.inner.headers()
    }

    /// Reads the whole body.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost, or as soon as the body exceeds `limit` bytes.
    pub async fn read_body(mut self, limit: usize) -> Result<Vec<u8>, HttpError> {
        let mut body = Vec::new();
        loop {
            match self.inner.chunk().await {
                Ok(None) => return Ok(body),
                Ok(Some(chunk)) if body.len() + chunk.len() <= limit => {
                    body.extend_from_slice(&chunk)
                }
                Ok(Some(_)) => {
                    return Err(HttpError::BodyTooLarge {
                        server: self.server,
                        limit,
                    });
                }
                Err(error) => return Err(HttpError::classify(error, self.server, None)),
            }
        }
    }
}

/// Formats the response without its URL and headers.
impl std::fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HttpResponse({} from {})", self.status(), self.server)
    }
}

impl ServerTrust<'_> {
    async fn client_config(self, url: &Url) -> Result<ClientConfig, HttpError> {
        let verification = match self {
            Self::Custom(config) => return Ok(Arc::unwrap_or_clone(config)),
            // reqwest needs a configuration even for plain HTTP. No certificate matches this pin.
            Self::CaFile(_) if url.scheme() != "https" => CertVerification::Pin([0; 32]),
            Self::CaFile(None) => {
                return tls::client_config_with_current_roots(ALPN)
                    .await
                    .map_err(|_| HttpError::NoRoots);
            }
            Self::CaFile(Some(path)) => {
                let file = path.to_path_buf();
                let pem = crate::offload!(crate::text_file::read(file)).await;
                CertVerification::Roots(pem.map_err(|error| HttpError::CaFile {
                    path: path.to_owned(),
                    cause: error.to_string(),
                })?)
            }
        };
        tls::client_config(&verification, ALPN).map_err(|_| HttpError::NoRoots)
    }
}

impl ProxySelection<'_> {
    fn for_url(self, url: &Url) -> Result<Option<Proxy>, HttpError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let port = url.port_or_known_default().unwrap_or_default();
        // A proxy could read a plaintext request, and would connect to its own loopback interface.
        if url.scheme() != "https" || is_loopback(host) {
            return Ok(None);
        }
        match self {
            Self::Direct => Ok(None),
            Self::Configured(via) => Ok(via.proxy_for(host, port).cloned()),
            Self::Environment => {
                let Some((variable, url)) = proxy_env::proxy_url_for(host, port) else {
                    return Ok(None);
                };
                url.parse()
                    .map(Some)
                    .map_err(|cause| HttpError::ProxyUrl { variable, cause })
            }
        }
    }
}

impl HttpError {
    /// Returns advice to append to the message if trusting another CA certificate would help, and
    /// otherwise an empty string. `setting` is the config key for that certificate.
    pub fn ca_advice(&self, setting: &str) -> String {
        match self {
            Self::Tls { failure, .. } => failure.ca_advice(setting),
            Self::NoRoots => TlsFailure::UnknownIssuer.ca_advice(setting),
            _ => String::new(),
        }
    }

    fn classify(error: reqwest::Error, server: String, proxy: Option<&Proxy>) -> Self {
        let error = error.without_url();
        // The first two messages in the chain only say that a request failed.
        let generic: &(dyn Error + 'static) = error.source().unwrap_or(&error);
        let cause = error_chain(generic.source().unwrap_or(generic));
        match (error.is_connect(), TlsFailure::find(&error), proxy) {
            (false, ..) => Self::Request { server, cause },
            (true, Some(failure), _) => Self::Tls { server, failure },
            (true, None, Some(proxy)) => Self::ConnectViaProxy {
                server,
                proxy: proxy.to_string(),
                cause,
            },
            (true, None, None) => Self::Connect { server, cause },
        }
    }
}

fn is_loopback(host: &str) -> bool {
    host.trim_end_matches('.').rsplit('.').next() == Some("localhost")
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.to_canonical().is_loopback())
}
