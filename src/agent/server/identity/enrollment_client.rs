//! The gRPC client for the gateway's Enrollment service: enrollment, certificate renewal and peer
//! discovery. These calls use their own connections rather than a tunnel.

use std::{error::Error, future, io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use thiserror::Error;
use tokio::time::timeout;
use tonic::{
    Code, Request, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tower::service_fn;
use warren_agent_config::GatewayUrl;
use warren_api::v1::enrollment_client::EnrollmentClient;
use warren_core::{
    group::instance::{AgentInstance, INSTANCE_HEADER},
    message_formatting,
};
use warren_net::{dial::Connector, tls::TlsStream};
use warren_tunnel::dial::{GatewayChannel, dial_grpc};

use crate::{
    gateway_list::GatewayList, gateway_tls::GatewayTls, identity::CaRevocations,
    timeouts::EnrollmentTimeouts,
};

/// The gRPC metadata key that carries the gateway's reason code.
const REASON_KEY: &str = "warren-reason";
/// Reason code: the agent has been revoked.
pub(crate) const REVOKED: &str = "revoked";
/// Reason code: another process holds this identity.
const IDENTITY_CLONED: &str = "identity_cloned";
/// Reason code: an operator must approve the agent first.
const AWAITING_APPROVAL: &str = "awaiting_approval";
/// The ALPN protocol of connections to the Enrollment service. gRPC requires HTTP/2.
pub(crate) const ALPN: &str = "h2";

/// A request to the gateway's Enrollment service failed.
#[derive(Debug, Error)]
pub enum GatewayRequestError {
    /// The gateway rejected the request. Retrying will not help.
    #[error("{gateway} rejected the request: {message} ({reason})")]
    Rejected {
        gateway: String,
        reason: String,
        message: String,
    },
    /// An operator must approve this agent first. Retry until then.
    #[error("{message}")]
    AwaitingApproval { message: String },
    /// The gateway was unreachable or had a transient failure. The request can be retried.
    #[error("cannot reach {gateway}: {cause}")]
    Unreachable { gateway: String, cause: String },
    /// The outbound proxy rejected the connection. Retrying helps only after an operator fixes the
    /// cause.
    #[error("cannot reach {gateway}: {cause}")]
    ProxyRejected { gateway: String, cause: String },
}

impl GatewayRequestError {
    /// Returns whether a gateway has said that this agent is revoked.
    pub(crate) fn is_revoked(&self) -> bool {
        matches!(self, Self::Rejected { reason, .. } if reason == REVOKED)
    }

    /// Returns whether a gateway has said that another process holds this identity.
    pub(crate) fn is_cloned(&self) -> bool {
        matches!(self, Self::Rejected { reason, .. } if reason == IDENTITY_CLONED)
    }
}

/// Calls the Enrollment service, failing over between gateways.
#[derive(Debug, Clone)]
pub(crate) struct FailoverClient {
    gateways: Vec<GatewayUrl>,
    /// If set, its URLs are used instead of `gateways`.
    learned: Option<GatewayList>,
    connector: Arc<dyn Connector>,
    tls: GatewayTls,
    instance: InstanceMetadata,
    ca_revocations: CaRevocations,
    timeouts: EnrollmentTimeouts,
}

/// Identifies this process in each request, once the agent is enrolled.
#[derive(Debug, Clone, Default)]
pub(crate) struct InstanceMetadata(Option<String>);

impl Interceptor for InstanceMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = self.0.as_ref().and_then(|text| text.parse().ok()) {
            request.metadata_mut().insert(INSTANCE_HEADER, value);
        }
        Ok(request)
    }
}

impl FailoverClient {
    /// Creates the client. `tls` must offer [`ALPN`].
    pub(crate) fn new(
        gateways: Vec<GatewayUrl>,
        connector: Arc<dyn Connector>,
        tls: GatewayTls,
    ) -> Self {
        Self {
            gateways,
            learned: None,
            connector,
            tls,
            instance: InstanceMetadata::default(),
            ca_revocations: CaRevocations::default(),
            timeouts: EnrollmentTimeouts::DEFAULT,
        }
    }

    /// Discards the response to a request during which a CA was revoked.
    pub(crate) fn with_ca_revocations(mut self, revocations: &CaRevocations) -> Self {
        self.ca_revocations = revocations.clone();
        self
    }

    /// Also uses the learned URLs that have carried a tunnel.
    pub(crate) fn with_learned_urls(self, list: &GatewayList) -> Self {
        Self {
            learned: Some(list.clone()),
            ..self
        }
    }

    /// Returns a client for each configured URL that has no tunnel while another URL has one.
    pub(crate) fn for_each_bypassed_url(&self) -> Vec<Self> {
        let in_use: Vec<_> = self
            .learned
            .iter()
            .flat_map(GatewayList::urls_in_use)
            .collect();
        let bypassed = self
            .gateways
            .iter()
            .filter(|url| !in_use.is_empty() && !in_use.contains(url));
        bypassed
            .map(|url| Self {
                gateways: vec![url.clone()],
                ..self.without_learned_urls()
            })
            .collect()
    }

    /// Returns a client that uses only the configured URLs.
    pub(crate) fn without_learned_urls(&self) -> Self {
        Self {
            learned: None,
            ..self.clone()
        }
    }

    /// Identifies this process to gateways, so that they can tell a restart from a restore or a
    /// clone.
    pub(crate) fn with_instance(self, instance: &AgentInstance) -> Self {
        Self {
            instance: InstanceMetadata(Some(instance.to_string())),
            ..self
        }
    }

    /// Tries the gateways in order until one accepts the request. Each attempt takes at most 45 s,
    /// including a proxy and a WebSocket.
    ///
    /// If all fail, returns the first rejection or, if there was none, the last connection error. A
    /// revocation is returned immediately.
    pub(crate) async fn call_any_gateway<T, F>(
        &self,
        call: impl Fn(EnrollmentClient<InterceptedService<GatewayChannel, InstanceMetadata>>) -> F,
    ) -> Result<T, GatewayRequestError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut first_rejection = None;
        let mut last_error = None;
        let learned = self.learned.as_ref().map(GatewayList::proven_urls);

        for gateway in learned.as_ref().unwrap_or(&self.gateways) {
            let error = match self.call_gateway(gateway, &call).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            tracing::debug!(%gateway, %error, "gateway request failed");

            match error {
                _ if error.is_revoked() => {
                    return Err(error);
                }
                // The other gateways would answer the same.
                GatewayRequestError::AwaitingApproval { .. } => return Err(error),
                GatewayRequestError::Rejected { .. } => {
                    first_rejection = first_rejection.or(Some(error))
                }
                GatewayRequestError::Unreachable { .. }
                | GatewayRequestError::ProxyRejected { .. } => last_error = Some(error),
            }
        }

        Err(first_rejection
            .or(last_error)
            .unwrap_or_else(|| GatewayRequestError::Unreachable {
                gateway: "any gateway".to_owned(),
                cause: "no gateways are configured".to_owned(),
            }))
    }

    async fn call_gateway<T, F>(
        &self,
        gateway: &GatewayUrl,
        call: impl Fn(EnrollmentClient<InterceptedService<GatewayChannel, InstanceMetadata>>) -> F,
    ) -> Result<T, GatewayRequestError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        // Subscribe before dialing, so that a revocation at any point of the call discards the
        // response.
        let ca_revoked = self.ca_revocations.subscribe();
        let stream = self.dial(gateway).await?;
        let channel = timeout(self.timeouts.handshake, Box::pin(channel(gateway, stream)))
            .await
            .map_err(|_| timeout_error(gateway, "HTTP/2 handshake", self.timeouts.handshake))?
            .map_err(|error| unreachable_error(gateway, error_chain(&error)))?;
        let client =
            EnrollmentClient::with_interceptor(GatewayChannel(channel), self.instance.clone());

        let response = timeout(self.timeouts.request, call(client)).await;
        if ca_revoked.is_cancelled() {
            return Err(unreachable_error(gateway, "its CA was revoked".to_owned()));
        }

        let response =
            response.map_err(|_| timeout_error(gateway, "request", self.timeouts.request))?;
        response
            .map(Response::into_inner)
            .map_err(|status| grpc_status_to_error(gateway, &status))
    }

    /// Connects to the gateway itself. Where TLS is terminated, a request would only reveal and use
    /// up the registration token.
    async fn dial(&self, gateway: &GatewayUrl) -> Result<TlsStream, GatewayRequestError> {
        let (tls, observer) = self.tls.client_config(gateway);
        let dialed = dial_grpc(&gateway.to_string(), tls, self.connector.as_ref()).await;
        if let Some(cause) = observer.describe_termination(gateway) {
            return Err(unreachable_error(gateway, cause));
        }

        dialed.map_err(|error| {
            let cause = observer
                .describe_untrusted(gateway, &error)
                .unwrap_or_else(|| error_chain(&error));
            if error.is_proxy_rejection() {
                GatewayRequestError::ProxyRejected {
                    gateway: gateway.to_string(),
                    cause,
                }
            } else {
                unreachable_error(gateway, cause)
            }
        })
    }
}

fn unreachable_error(gateway: &GatewayUrl, cause: String) -> GatewayRequestError {
    GatewayRequestError::Unreachable {
        gateway: gateway.to_string(),
        cause,
    }
}

fn timeout_error(gateway: &GatewayUrl, step: &str, after: Duration) -> GatewayRequestError {
    unreachable_error(
        gateway,
        format!(
            "{step} timed out after {}",
            message_formatting::display_duration(after)
        ),
    )
}

/// Starts HTTP/2 on an existing connection. The channel serves one call and does not reconnect.
async fn channel(
    gateway: &GatewayUrl,
    stream: TlsStream,
) -> Result<Channel, tonic::transport::Error> {
    // Use http://, because tonic would add its own TLS layer for https://. The URL only sets
    // `:authority`.
    let authority = format!("http://{}", gateway.target());
    let mut stream = Some(TokioIo::new(stream));
    let connector = service_fn(move |_| {
        future::ready(
            stream
                .take()
                .ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)),
        )
    });
    Endpoint::from_shared(authority)?
        .connect_with_connector(connector)
        .await
}

/// Formats an error and its chain of sources as `a: b: c`, omitting repeated messages.
pub fn error_chain(error: &dyn Error) -> String {
    let mut chain = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let text = cause.to_string();
        let is_refusal = cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        let is_repeated =
            chain.contains(&text) || (is_refusal && chain.ends_with("refused the connection"));
        if !is_repeated {
            chain = format!("{chain}: {text}");
        }
        source = cause.source();
    }
    chain
}

/// Classifies an error. Only a gateway sends a reason code, so an error without one is always
/// retried.
fn grpc_status_to_error(gateway: &GatewayUrl, status: &Status) -> GatewayRequestError {
    let gateway = gateway.to_string();
    let reason = status
        .metadata()
        .get(REASON_KEY)
        .and_then(|value| value.to_str().ok());
    let is_final = matches!(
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
        Some(AWAITING_APPROVAL) => GatewayRequestError::AwaitingApproval {
            message: add_approval_hint(status.message()),
        },
        Some(reason) if is_final => GatewayRequestError::Rejected {
            gateway,
            reason: reason.to_owned(),
            message: status.message().to_owned(),
        },
        _ => GatewayRequestError::Unreachable {
            gateway,
            cause: describe_status(status),
        },
    }
}

/// Appends the `warren agents approve` command to the gateway's `message`, using the agent ID found
/// in that message.
fn add_approval_hint(message: &str) -> String {
    let agent = message
        .split_whitespace()
        .find(|word| word.starts_with("agt-"))
        .unwrap_or("AGENT");
    format!("{message} (run `warren agents approve {agent}`)")
}

/// Formats a gRPC status with its sources. Its own `Display` implementation contains `Debug`
/// output.
fn describe_status(status: &Status) -> String {
    let message = if status.message().is_empty() {
        status.code().description()
    } else {
        status.message()
    };
    match status.source().map(error_chain) {
        Some(cause) if cause.contains(message) => cause,
        Some(cause) => format!("{message}: {cause}"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, net::TcpListener};
    use warren_api::v1;
    use warren_identity::TrustStore;
    use warren_net::dial::{Direct, ViaProxy};

    use super::*;
    use crate::testing::{
        TestSite,
        gateway::{FakeGateway, VALID_TOKEN, closed_port},
    };

    #[test]
    fn grpc_status_is_classified_as_rejection_or_transient() {
        let gateway = "https://gw.corp".parse().unwrap();
        let mut refused = Status::permission_denied("token was rotated away");
        refused
            .metadata_mut()
            .insert(REASON_KEY, "token_rotated".parse().unwrap());
        let classified = grpc_status_to_error(&gateway, &refused);
        assert!(
            matches!(&classified, GatewayRequestError::Rejected { reason, .. } if reason == "token_rotated")
        );
        assert_eq!(
            classified.to_string(),
            "https://gw.corp:443 rejected the request: token was rotated away (token_rotated)"
        );
        for status in [
            Status::permission_denied("revoked"),
            Status::unimplemented(""),
            Status::unavailable("x"),
            Status::resource_exhausted("x"),
            Status::internal("x"),
        ] {
            assert!(matches!(
                grpc_status_to_error(&gateway, &status),
                GatewayRequestError::Unreachable { .. }
            ));
        }
    }

    #[tokio::test]
    async fn untrusted_gateway_error_suggests_ca_flag() {
        let gateway = FakeGateway::start(Arc::new(TestSite::new()), 1).await;
        let roots = TrustStore::from_pem(&TestSite::new().authority.bundle_pem()).unwrap();
        let tls = GatewayTls::new(roots, None, None, ALPN).unwrap();
        let failover =
            FailoverClient::new(vec![gateway.url.parse().unwrap()], Arc::new(Direct), tls);
        let pending = failover.call_any_gateway(|mut client| async move {
            client.renew(v1::RenewRequest::default()).await
        });
        let error = pending.await.unwrap_err();
        assert!(matches!(error, GatewayRequestError::Unreachable { .. }));
        assert!(error.to_string().contains("--ca"), "{error}");
    }

    #[tokio::test]
    async fn request_fails_over_to_next_gateway() {
        let site = Arc::new(TestSite::new());
        let refusing = FakeGateway::start(site.clone(), 1).await;
        let good = FakeGateway::start(site.clone(), 1).await;
        refusing.reject_tokens();
        // This gateway accepts connections and never answers.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dead = closed_port();
        let silent_url = format!("https://{}", silent.local_addr().unwrap());
        let roots = || TrustStore::from_pem(&site.authority.bundle_pem()).unwrap();
        let call_any_gateway = async |urls: &[&str]| {
            let gateways = urls.iter().map(|url| url.parse().unwrap()).collect();
            let tls = GatewayTls::new(roots(), None, None, ALPN).unwrap();
            let failover = FailoverClient::new(gateways, Arc::new(Direct), tls);
            let csr = warren_identity::PrivateKey::generate()
                .unwrap()
                .csr_der()
                .unwrap();
            let request = v1::EnrollRequest {
                token: VALID_TOKEN.into(),
                csr: csr.into(),
                ..Default::default()
            };
            failover
                .call_any_gateway(|mut client| {
                    let request = request.clone();
                    async move { client.enroll(request).await }
                })
                .await
        };
        let dead = format!("https://{dead}");
        call_any_gateway(&[&dead, &silent_url, &refusing.url, &good.url])
            .await
            .unwrap();
        assert_eq!(
            (refusing.enrollment_count(), good.enrollment_count()),
            (0, 1)
        );
        let error = call_any_gateway(&[&refusing.url, &dead]).await.unwrap_err();
        assert!(
            matches!(error, GatewayRequestError::Rejected { .. }),
            "{error}"
        );
        let error = call_any_gateway(&[&dead]).await.unwrap_err();
        assert!(
            matches!(error, GatewayRequestError::Unreachable { .. }),
            "{error}"
        );
    }

    #[tokio::test]
    async fn proxy_rejection_is_reported_as_permanent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                socket
                    .write_all(b"HTTP/1.1 407 No\r\nProxy-Authenticate: Basic\r\n\r\n")
                    .await
                    .unwrap();
                // Keep the connection open until the client has read the response.
                let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
            }
        });
        let proxy = format!("http://user:secret@{address}").parse().unwrap();
        let tls = GatewayTls::new(
            TrustStore::from_pem(&TestSite::new().authority.bundle_pem()).unwrap(),
            None,
            None,
            ALPN,
        );
        let failover = FailoverClient::new(
            vec!["https://gw.example".parse().unwrap()],
            Arc::new(ViaProxy::new(proxy, Vec::new())),
            tls.unwrap(),
        );
        let pending = failover.call_any_gateway(|mut client| async move {
            client.renew(v1::RenewRequest::default()).await
        });
        let error = pending.await.unwrap_err();
        assert!(
            matches!(error, GatewayRequestError::ProxyRejected { .. }),
            "{error}"
        );
        assert_eq!(
            error.to_string(),
            format!(
                "cannot reach https://gw.example:443: proxy http://{address} rejected the username or password (407)"
            )
        );
    }

    #[test]
    fn error_chain_joins_sources() {
        #[derive(Debug, Error)]
        #[error("outer")]
        struct Outer(#[source] io::Error);
        assert_eq!(
            error_chain(&Outer(io::Error::other("inner"))),
            "outer: inner"
        );
    }
}
