//! The HTTP/1.1 client for external services: identity providers, Vault, webhooks and the
//! Kubernetes API.
//!
//! These requests are rare and carry credentials. Each one therefore uses a new connection and
//! rereads its CA file or the system trust store, and redirects are returned rather than followed.
//! Errors name the server's host and port, but never the URL's path or query, which may be secret.
//! The caller sets the deadline.
//!
//! If a proxy keeps rejecting the credentials, requests to that server are suspended (see
//! [`crate::logins`]).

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
    logins::{Account, AccountKind, AccountName, FailureKind, LocalPassword, Login, Outcome},
    tls::{self, CertVerification, TlsFailure},
};

#[cfg(test)]
mod tests {
    //! Tests against scripted servers. `cluster-tests` covers TLS and real proxies.

    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        task::JoinHandle,
    };

    use super::*;

    /// Answers one request with `response`. Returns the server's address, and a task that yields the
    /// request head.
    async fn serve_once(response: &'static str) -> (String, JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let task = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            socket.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(head).unwrap()
        });
        (address, task)
    }

    async fn get(url: &str, proxy: ProxySelection<'_>) -> Result<HttpResponse, HttpError> {
        let config = tls::client_config(&CertVerification::Pin([0; 32]), None).unwrap();
        send(
            Request::get(url),
            Vec::new(),
            ServerTrust::Custom(Arc::new(config)),
            proxy,
        )
        .await
    }

    #[tokio::test]
    async fn redirect_is_returned_not_followed() {
        let (address, _) =
            serve_once("HTTP/1.1 307 Moved\r\nlocation: http://127.0.0.1:1/\r\n\r\n").await;
        let response = get(&format!("http://{address}/"), ProxySelection::Direct)
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
    }

    #[tokio::test]
    async fn body_over_the_limit_is_rejected() {
        let read = async |limit| {
            let (address, _) =
                serve_once("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello").await;
            get(&format!("http://{address}/"), ProxySelection::Direct)
                .await
                .unwrap()
                .read_body(limit)
                .await
        };
        assert_eq!(read(5).await.unwrap(), b"hello");
        assert!(matches!(
            read(4).await,
            Err(HttpError::BodyTooLarge { limit: 4, .. })
        ));
    }

    #[tokio::test]
    async fn errors_omit_the_path_and_credentials_of_the_url() {
        let (closes, _) = serve_once("").await;
        for (url, expected) in [
            (
                "http://127.0.0.1:1/hunter2".to_owned(),
                "failed to connect to 127.0.0.1:1: ".to_owned(),
            ),
            (
                format!("http://{closes}/?hunter2"),
                format!("request to {closes} failed: "),
            ),
            (
                "http://user:hunter2@127.0.0.1:1/".to_owned(),
                "the request has an invalid URL".to_owned(),
            ),
        ] {
            let error = get(&url, ProxySelection::Direct).await.unwrap_err();
            assert!(error.to_string().starts_with(&expected), "{error}");
            assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
        }
    }

    #[tokio::test]
    async fn proxy_receives_its_credentials_and_errors_omit_them() {
        let (address, head) = serve_once("HTTP/1.1 407 Denied\r\n\r\n").await;
        let via = ViaProxy::new(
            format!("http://us%40er:p%2541@{address}").parse().unwrap(),
            Vec::new(),
        );
        let error = get("https://vault.example/v1", ProxySelection::Configured(&via))
            .await
            .unwrap_err();
        let expected = format!("authentication with proxy http://{address} failed ");
        assert!(
            error.to_string().starts_with(&expected) && !error.to_string().contains("41@"),
            "{error}"
        );
        let head = head.await.unwrap();
        assert!(head.starts_with("CONNECT vault.example:443 "), "{head}");
        // us@er:p%41
        assert!(head.contains("Basic dXNAZXI6cCU0MQ==\r\n"), "{head}");
    }

    #[tokio::test]
    async fn only_rejected_proxy_credentials_pause_requests() {
        // Each case has the proxy's replies, whether they are a rejection, and the connections for
        // three requests. A password that has never worked gets two attempts.
        let cases: [(&str, &[&[u8]], bool, usize); 5] = [
            ("http", &[b"HTTP/1.1 407 Denied\r\n\r\n"], true, 2),
            ("http", &[b"HTTP/1.1 401 Denied\r\n\r\n"], true, 4),
            ("socks5", &[&[5, 2], &[1, 1]], true, 2),
            ("socks5", &[&[5, 2], &[]], true, 4),
            ("http", &[b"HTTP/1.1 502 Bad Gateway\r\n\r\n"], false, 6),
        ];
        for (case, (scheme, replies, is_rejection, expected)) in cases.into_iter().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let proxy = format!("{scheme}://user:wrong@{}", listener.local_addr().unwrap());
            let via = ViaProxy::new(proxy.parse().unwrap(), Vec::new());
            let connections = AtomicUsize::new(0);
            let serve = async {
                while let Ok((mut socket, _)) = listener.accept().await {
                    connections.fetch_add(1, SeqCst);
                    for reply in replies {
                        assert_ne!(socket.read(&mut [0; 1024]).await.unwrap(), 0);
                        socket.write_all(reply).await.unwrap();
                    }
                }
            };
            let requests = async {
                for path in 0..3 {
                    let url = format!("https://vault{case}.example/{path}");
                    let error = get(&url, ProxySelection::Configured(&via))
                        .await
                        .unwrap_err();
                    assert_eq!(
                        matches!(
                            error,
                            HttpError::ProxyAuth { .. } | HttpError::ProxyCredentials { .. }
                        ),
                        is_rejection,
                        "case {case}: {error}"
                    );
                }
            };
            tokio::select! {
                () = serve => panic!("the proxy stopped"),
                () = requests => assert_eq!(connections.load(SeqCst), expected, "case {case}"),
            }
        }
    }

    #[test]
    fn plaintext_loopback_and_bypassed_servers_are_not_proxied() {
        let via = ViaProxy::new(
            "proxy.example:3128".parse().unwrap(),
            vec!["*.corp".parse().unwrap()],
        );
        let is_proxied = |url: &str| {
            ProxySelection::Configured(&via)
                .for_url(&url.parse().unwrap())
                .unwrap()
                .is_some()
        };
        assert!(is_proxied("https://vault.example"));
        for url in [
            "http://vault.example",
            "https://vault.corp",
            "https://localhost",
            "https://vault.localhost.",
            "https://127.1",
            "https://[::1]",
            "https://[::ffff:127.0.0.1]",
        ] {
            assert!(!is_proxied(url), "{url}");
        }
    }
}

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
    #[error("authentication with proxy {proxy} failed for a request to {server}")]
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
    // Each server therefore has a count of its own.
    let account = Account::named(AccountName {
        kind: AccountKind::Proxy,
        server: format!("{} for {server}", proxy.address()),
        user: proxy.user().unwrap_or_default().to_owned(),
        secret: None,
    });
    let latest = LocalPassword(proxy_url.into());
    account.observe(latest.clone());
    let attempt = match account.begin(Login::default(), &latest).await {
        Ok(attempt) => attempt,
        Err(suspended) => {
            return Err(HttpError::ProxyCredentials {
                proxy: proxy.to_string(),
                failure: ProxyFailure::Suspended(suspended),
            });
        }
    };

    let via_proxy = reqwest::Proxy::all(attempt.credential().0.as_str());
    let client = client.proxy(via_proxy.map_err(|_| HttpError::InvalidRequest)?);
    let result = execute(client, request, server.clone(), Some(&proxy)).await;
    let is_rejected = match &result {
        // reqwest reports other rejections, such as Tinyproxy's 401, like an unreachable server.
        // Only a handshake of our own can tell the two apart.
        Err(HttpError::ConnectViaProxy { cause, .. }) => {
            PROXY_REJECTION_MESSAGES
                .iter()
                .any(|message| cause.contains(*message))
                || proxy.rejects_credentials(&host, port).await
        }
        _ => false,
    };

    if is_rejected {
        let message = "the proxy rejected the username or password".to_owned();
        // Without a username, there is no account to lock.
        if proxy.user().is_some() {
            attempt.record(Outcome::Failed(FailureKind::Login, message));
        }
        return Err(HttpError::ProxyAuth {
            server,
            proxy: proxy.to_string(),
        });
    }
    if result.is_ok() {
        attempt.record(Outcome::Accepted);
    }
    result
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
                let pem = crate::offload!(warren_fs::text_file::read(file)).await;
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
