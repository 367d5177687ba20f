//! The gRPC client for the gateway's Enrollment service: enrollment, certificate renewal and peer discovery.
//! These calls use their own connections rather than a tunnel.

use std::{error::Error, future, io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use thiserror::Error;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;
use warren_api::v1::enrollment_client::EnrollmentClient;
use warren_core::text;
use warren_identity::tls;
use warren_net::{
    dial::{Connector, DialError},
    tls::describe_tls_error,
};

use crate::{
    config::GatewayUrl,
    inspection::{self, GatewayTls, Opened},
};

/// Timeout for each of the TLS and HTTP/2 handshakes. Dialing has its own timeout.
const STEP_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for one RPC.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The gRPC metadata key that carries the gateway's reason code.
const REASON: &str = "warren-reason";
/// Reason code: the agent has been revoked.
const REVOKED: &str = "revoked";
/// Reason code: an operator must approve the agent first.
const AWAITING_APPROVAL: &str = "awaiting_approval";
/// The Enrollment service uses gRPC, so only HTTP/2 is offered.
pub(crate) const ALPN: &[&str] = &["h2"];

/// A request to the gateway's Enrollment service failed.
#[derive(Debug, Error)]
pub enum CloudError {
    /// The gateway rejected the request. Retrying will not help.
    #[error("{gateway} rejected the request: {message} ({reason})")]
    Refused { gateway: String, reason: String, message: String },
    /// An operator must approve this agent first. Retry until then.
    #[error("{message}")]
    Awaiting { message: String },
    /// The gateway was unreachable or had a transient failure. The request can be retried.
    #[error("cannot reach {gateway}: {why}")]
    Unreachable { gateway: String, why: String },
    /// The outbound proxy rejected the connection. Retrying helps only after an operator fixes the cause.
    #[error("cannot reach {gateway}: {why}")]
    Barred { gateway: String, why: String },
}

/// Calls the Enrollment service, failing over between the configured gateways.
#[derive(Debug, Clone)]
pub(crate) struct Cloud {
    gateways: Vec<GatewayUrl>,
    connector: Arc<dyn Connector>,
    tls: GatewayTls,
}

impl Cloud {
    /// `tls` must offer [`ALPN`].
    pub(crate) fn new(gateways: Vec<GatewayUrl>, connector: Arc<dyn Connector>, tls: GatewayTls) -> Self {
        Self { gateways, connector, tls }
    }

    /// Tries the gateways in order until one accepts the request. Each attempt takes at most 35 s, including
    /// a proxy.
    ///
    /// If all fail, returns the first rejection or, if there was none, the last connection error. A
    /// revocation is returned immediately.
    pub(crate) async fn ask<T, F>(
        &self,
        call: impl Fn(EnrollmentClient<Channel>) -> F,
    ) -> Result<T, CloudError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (mut refusal, mut trouble) = (None, None);
        for gateway in &self.gateways {
            match self.ask_one(gateway, &call).await {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    tracing::debug!(%gateway, %error, "gateway request failed");
                    match error {
                        CloudError::Refused { ref reason, .. } if reason == REVOKED => return Err(error),
                        // The other gateways would answer the same.
                        CloudError::Awaiting { .. } => return Err(error),
                        CloudError::Refused { .. } => refusal = refusal.or(Some(error)),
                        CloudError::Unreachable { .. } | CloudError::Barred { .. } => trouble = Some(error),
                    }
                }
            }
        }
        Err(refusal.or(trouble).unwrap_or_else(|| CloudError::Unreachable {
            gateway: "any gateway".to_owned(),
            why: "no gateways are configured".to_owned(),
        }))
    }

    async fn ask_one<T, F>(
        &self,
        gateway: &GatewayUrl,
        call: impl Fn(EnrollmentClient<Channel>) -> F,
    ) -> Result<T, CloudError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let unreachable = |why: String| CloudError::Unreachable { gateway: gateway.to_string(), why };
        let (stream, opened) = self.dial(gateway).await?;
        opened.warn(gateway);
        let channel = timeout(STEP_WITHIN, channel(gateway, stream))
            .await
            .map_err(|_| {
                unreachable(format!("HTTP/2 handshake timed out after {}", text::duration(STEP_WITHIN)))
            })?
            .map_err(|error| unreachable(causes(&error)))?;
        let answer = timeout(ANSWER_WITHIN, call(EnrollmentClient::new(channel)))
            .await
            .map_err(|_| unreachable(format!("request timed out after {}", text::duration(ANSWER_WITHIN))))?;
        answer.map(Response::into_inner).map_err(|status| judge(gateway, &status, &opened))
    }

    async fn dial(&self, gateway: &GatewayUrl) -> Result<(TlsStream<TcpStream>, Opened), CloudError> {
        let unreachable = |why: String| CloudError::Unreachable { gateway: gateway.to_string(), why };
        let reached = self.connector.connect(gateway.host(), gateway.port()).await;
        let socket = reached.map_err(|error| match needs_people(&error) {
            true => CloudError::Barred { gateway: gateway.to_string(), why: causes(&error) },
            false => unreachable(causes(&error)),
        })?;
        let name = ServerName::try_from(gateway.host().to_owned())
            .map_err(|error| unreachable(error.to_string()))?;
        let (tls, opened) = self.tls.begin();
        let stream = timeout(STEP_WITHIN, TlsConnector::from(tls).connect(name, socket))
            .await
            .map_err(|_| {
                unreachable(format!("TLS handshake timed out after {}", text::duration(STEP_WITHIN)))
            })?
            .map_err(|error| unreachable(causes(&with_advice(error))))?;
        Ok((stream, opened))
    }
}

/// Returns whether the proxy will keep rejecting this agent until an operator intervenes.
pub(crate) fn needs_people(error: &DialError) -> bool {
    matches!(error, DialError::Proxy(error) if error.failure.needs_people())
}

/// Starts HTTP/2 on an existing connection. The channel serves one call and does not reconnect.
async fn channel(
    gateway: &GatewayUrl,
    stream: TlsStream<TcpStream>,
) -> Result<Channel, tonic::transport::Error> {
    // Use http://, because tonic would add its own TLS layer for https://. The URL only sets `:authority`.
    let authority = format!("http://{}:{}", bracketed(gateway.host()), gateway.port());
    let mut stream = Some(TokioIo::new(stream));
    let hand_over = service_fn(move |_| {
        future::ready(stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    Endpoint::from_shared(authority)?.connect_with_connector(hand_over).await
}

/// The hint shown when the gateway's certificate is not signed by a trusted CA.
pub const NEEDS_CA: &str = "pass the gateway's CA certificate with --ca";

/// Adds a hint to the most common first-start error, an unknown CA.
fn with_advice(error: io::Error) -> io::Error {
    match tls::failure_reason(&error) {
        "unknown_issuer" => {
            io::Error::other(format!("certificate is not signed by a trusted CA; {NEEDS_CA}"))
        }
        _ => describe_tls_error(error),
    }
}

/// Formats an error and its chain of sources as `a: b: c`, omitting repeated messages.
pub(crate) fn causes(error: &dyn Error) -> String {
    let mut told = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let text = cause.to_string();
        let is_refusal = cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        let is_repeated = told.contains(&text) || (is_refusal && told.ends_with("refused the connection"));
        if !is_repeated {
            told = format!("{told}: {text}");
        }
        source = cause.source();
    }
    told
}

fn judge(gateway: &GatewayUrl, status: &Status, opened: &Opened) -> CloudError {
    let advice = match status.code() {
        Code::Unauthenticated if opened.is_opened() => format!("; {}", inspection::advice(gateway)),
        _ => String::new(),
    };
    let gateway = gateway.to_string();
    let reason = status.metadata().get(REASON).and_then(|value| value.to_str().ok());
    let decided = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::Unauthenticated
            | Code::Unimplemented
            | Code::OutOfRange
    );
    match reason {
        Some(AWAITING_APPROVAL) => CloudError::Awaiting { message: with_approval_hint(status.message()) },
        _ if !decided => CloudError::Unreachable { gateway, why: describe_status(status) },
        reason => CloudError::Refused {
            gateway,
            reason: reason.map_or_else(|| status.code().description().to_owned(), str::to_owned),
            message: format!("{}{advice}", status.message()),
        },
    }
}

/// Adds the command that approves this agent. Until it is enrolled, the agent knows its ID only from
/// `message`.
fn with_approval_hint(message: &str) -> String {
    let agent = message.split_whitespace().find(|word| word.starts_with("agt-")).unwrap_or("AGENT");
    format!("{message} (run `warren agents approve {agent}`)")
}

/// Formats a gRPC status with its sources. Its own `Display` implementation contains `Debug` output.
fn describe_status(status: &Status) -> String {
    let message = if status.message().is_empty() { status.code().description() } else { status.message() };
    match status.source().map(causes) {
        Some(cause) if cause.contains(message) => cause,
        Some(cause) => format!("{message}: {cause}"),
        None => message.to_owned(),
    }
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, net::TcpListener};
    use warren_api::v1;
    use warren_identity::Trust;
    use warren_net::dial::{Direct, ViaProxy};

    use super::*;
    use crate::testing::{
        Site,
        gateway::{Gateway, TOKEN, closed_port},
    };

    #[test]
    fn a_refusal_is_told_from_trouble() {
        let gateway = "https://gw.corp".parse().unwrap();
        let mut refused = Status::permission_denied("token was rotated away");
        refused.metadata_mut().insert(REASON, "token_rotated".parse().unwrap());
        let told = judge(&gateway, &refused, &Opened::default());
        assert!(matches!(&told, CloudError::Refused { reason, .. } if reason == "token_rotated"));
        assert_eq!(
            told.to_string(),
            "https://gw.corp:443 rejected the request: token was rotated away (token_rotated)"
        );
        for status in [Status::unavailable("x"), Status::resource_exhausted("x"), Status::internal("x")] {
            assert!(matches!(judge(&gateway, &status, &Opened::default()), CloudError::Unreachable { .. }));
        }
    }

    #[tokio::test]
    async fn a_gateway_of_another_authority_is_told_with_its_remedy() {
        let gateway = Gateway::start(Arc::new(Site::new()), 1).await;
        let roots = Trust::from_pem(&Site::new().authority.bundle_pem()).unwrap();
        let tls = GatewayTls::new(roots, None, None, ALPN).unwrap();
        let cloud = Cloud::new(vec![gateway.url.parse().unwrap()], Arc::new(Direct), tls);
        let asked = cloud.ask(|mut client| async move { client.renew(v1::RenewRequest::default()).await });
        let error = asked.await.unwrap_err();
        assert!(matches!(error, CloudError::Unreachable { .. }));
        assert!(error.to_string().contains("--ca"), "{error}");
    }

    #[tokio::test]
    async fn the_next_gateway_is_asked_when_one_is_dead_silent_or_refuses() {
        let site = Arc::new(Site::new());
        let (refusing, good) = (Gateway::start(site.clone(), 1).await, Gateway::start(site.clone(), 1).await);
        refusing.refuse_tokens();
        // This gateway accepts connections and never answers.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dead = closed_port().await;
        let silent_url = format!("https://{}", silent.local_addr().unwrap());
        let roots = || Trust::from_pem(&site.authority.bundle_pem()).unwrap();
        let ask = async |urls: &[&str]| {
            let gateways = urls.iter().map(|url| url.parse().unwrap()).collect();
            let tls = GatewayTls::new(roots(), None, None, ALPN).unwrap();
            let cloud = Cloud::new(gateways, Arc::new(Direct), tls);
            let csr = warren_identity::PrivateKey::generate().unwrap().csr_der().unwrap();
            let request = v1::EnrollRequest { token: TOKEN.into(), csr: csr.into(), ..Default::default() };
            cloud
                .ask(|mut client| {
                    let request = request.clone();
                    async move { client.enroll(request).await }
                })
                .await
        };
        let dead = format!("https://{dead}");
        ask(&[&dead, &silent_url, &refusing.url, &good.url]).await.unwrap();
        assert_eq!((refusing.enrolled(), good.enrolled()), (0, 1));
        let error = ask(&[&refusing.url, &dead]).await.unwrap_err();
        assert!(matches!(error, CloudError::Refused { .. }), "{error}");
        let error = ask(&[&dead]).await.unwrap_err();
        assert!(matches!(error, CloudError::Unreachable { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_proxy_that_refuses_us_is_named_and_is_no_passing_trouble() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let place = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                socket.write_all(b"HTTP/1.1 407 No\r\nProxy-Authenticate: Basic\r\n\r\n").await.unwrap();
                // Keep the connection open until the client has read the response.
                let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
            }
        });
        let proxy = format!("http://user:secret@{place}").parse().unwrap();
        let tls =
            GatewayTls::new(Trust::from_pem(&Site::new().authority.bundle_pem()).unwrap(), None, None, ALPN);
        let cloud = Cloud::new(
            vec!["https://gw.example".parse().unwrap()],
            Arc::new(ViaProxy::new(proxy, Vec::new())),
            tls.unwrap(),
        );
        let asked = cloud.ask(|mut client| async move { client.renew(v1::RenewRequest::default()).await });
        let error = asked.await.unwrap_err();
        assert!(matches!(error, CloudError::Barred { .. }), "{error}");
        assert_eq!(
            error.to_string(),
            format!(
                "cannot reach https://gw.example:443: proxy http://{place} rejected the username or password (407)"
            )
        );
    }

    #[test]
    fn causes_are_told_once_each() {
        #[derive(Debug, Error)]
        #[error("outer")]
        struct Outer(#[source] io::Error);
        assert_eq!(causes(&Outer(io::Error::other("inner"))), "outer: inner");
    }
}
