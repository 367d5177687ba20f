//! The gateway's side of LDAP: TLS, the requests before the bind, and the bind with a token.

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{net::TcpStream, time::timeout};
use warren_net::tls::TlsStream;
use zeroize::Zeroizing;

use super::{
    codec::{self, BindRequest, CodecError, LdapRequest, result_code},
    stream_filter::RebindFilter,
};
use crate::{
    frontend::{
        AgentSession, AuthorizedCaller, ClientConnection, ClientCredential, Established, Frontend,
        FrontendContext, HandshakeError, HandshakeFailure, LOGIN_TIMEOUT, ResourceHint,
        TLS_HANDSHAKE, send_rejection,
    },
    rejection::{MAX_MESSAGE_LEN, Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream, write_and_flush},
};

/// Maximum number of requests that a client may send before it binds. The count restarts after
/// StartTLS.
const MAX_UNBOUND_REQUESTS: usize = 32;
const BIND_HINT: &str = "use a simple bind with a caller token as the password";

#[derive(Debug)]
pub(crate) struct LdapFrontend;

/// How a client's connection is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientTransport {
    /// The connection is not encrypted. The client must use StartTLS before it can bind with a
    /// token.
    Cleartext,
    Tls,
    /// The connection arrives through a caller tunnel or HTTP `CONNECT`, which has already
    /// authenticated the caller. An anonymous bind is enough.
    Tunnel,
}

/// The event that ended the handling of a client's unauthenticated requests.
#[derive(PartialEq, Eq)]
#[allow(missing_debug_implementations, reason = "holds a token")]
pub enum UnboundOutcome {
    /// The client's StartTLS request was accepted, and the TLS handshake follows.
    StartTls,
    /// A bind that has not been answered yet. The token is empty for an anonymous bind in a tunnel.
    Bind {
        id: u32,
        name: String,
        token: Zeroizing<String>,
    },
    /// The client has disconnected or unbound.
    Closed,
}

/// What the gateway does with a bind request.
#[derive(Debug)]
enum BindDecision {
    /// Respond without involving the site.
    Answer {
        code: u32,
        diagnostic: String,
    },
    LogIn,
}

impl BindDecision {
    fn answer(code: u32, diagnostic: impl Into<String>) -> Self {
        Self::Answer {
            code,
            diagnostic: diagnostic.into(),
        }
    }
}

#[async_trait]
impl Frontend for LdapFrontend {
    async fn handshake(
        &self,
        client: ClientConnection,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Established>, HandshakeError> {
        let stream = match client {
            ClientConnection::Tls(stream) => Some(*stream),
            ClientConnection::Tcp(socket) => negotiate_tls(socket, gateway).await?,
        };
        let Some(mut stream) = stream else {
            return Ok(None);
        };

        let outcome = serve_unbound(&mut stream, ClientTransport::Tls).await;
        let UnboundOutcome::Bind { id, name, token } = outcome.map_err(handshake_error)? else {
            return Ok(None);
        };

        let session = match authenticate(&name, &token, gateway).await {
            Ok(caller) => caller.open_session(preface(id)).await,
            Err(rejection) => Err(rejection),
        };
        let Some(session) = session_or_reject(&mut stream, id, session).await else {
            return Ok(None);
        };

        Ok(Some(Established {
            session,
            client: ProxyStream::new(RebindFilter::new(stream, &token)),
        }))
    }

    /// Serves a client that a tunnel has already authenticated. The bind must be anonymous or carry
    /// a valid token. Accepting any password would be unsafe, because applications verify their
    /// users' passwords by binding with them.
    async fn handshake_tunneled(
        &self,
        mut client: &mut DynStream,
        caller: &dyn AuthorizedCaller,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Box<dyn AgentSession>>, HandshakeError> {
        let Ok(outcome) = timeout(
            LOGIN_TIMEOUT,
            serve_unbound(&mut client, ClientTransport::Tunnel),
        )
        .await
        else {
            gateway.count_failure(HandshakeFailure::Timeout);
            return Ok(None);
        };
        let UnboundOutcome::Bind { id, name, token } = outcome.map_err(handshake_error)? else {
            return Ok(None);
        };

        let rejection = if token.is_empty() {
            None
        } else {
            authenticate(&name, &token, gateway).await.err()
        };
        let session = match rejection {
            None => caller.open_session(preface(id)).await,
            Some(rejection) => Err(rejection),
        };
        Ok(session_or_reject(&mut client, id, session).await)
    }

    async fn prepare_rejection(
        &self,
        mut client: &mut DynStream,
        rejection: &Rejection,
    ) -> Option<Bytes> {
        let message = codec::read_message(&mut client).await.ok()??;
        let (id, request) = codec::decode_request(&message).ok()?;

        let code = rejection_code(rejection);
        let text = rejection.full_message(MAX_MESSAGE_LEN);
        Some(Bytes::from(match request {
            LdapRequest::Bind(_) => codec::encode_bind_result(id, code, &text),
            LdapRequest::StartTls => codec::encode_start_tls_result(id, code, &text),
            LdapRequest::ReadRootDse => {
                codec::encode_result(id, codec::operation::SEARCH_RESULT_DONE, code, &text)
            }
            LdapRequest::WhoAmI => {
                codec::encode_result(id, codec::operation::EXTENDED_RESPONSE, code, &text)
            }
            LdapRequest::Other { response } => codec::encode_result(id, response, code, &text),
            LdapRequest::Abandon | LdapRequest::Unbind => return None,
        }))
    }
}

/// Unwraps an I/O error, so that the gateway can tell a disconnect from a protocol violation.
fn handshake_error(error: CodecError) -> HandshakeError {
    match error {
        CodecError::Io(error) => error.into(),
        error => error.into(),
    }
}

/// Accepts LDAPS or StartTLS. Returns `None` if the client leaves without either.
async fn negotiate_tls(
    mut socket: TcpStream,
    gateway: &dyn FrontendContext,
) -> Result<Option<TlsStream>, HandshakeError> {
    let mut first_byte = [0];
    socket.peek(&mut first_byte).await?;
    if first_byte != [TLS_HANDSHAKE] {
        let outcome = serve_unbound(&mut socket, ClientTransport::Cleartext).await;
        if outcome.map_err(handshake_error)? != UnboundOutcome::StartTls {
            return Ok(None);
        }
    }

    Ok(Some(gateway.accept_tls(socket).await?))
}

/// Answers a client's requests until it starts TLS or binds with a token. Nothing is sent to the
/// site.
///
/// # Errors
///
/// Fails if the connection breaks, or after sending a Notice of Disconnection for a protocol
/// violation.
pub async fn serve_unbound(
    client: &mut impl ByteStream,
    transport: ClientTransport,
) -> Result<UnboundOutcome, CodecError> {
    let result = answer_requests(client, transport).await;
    if let Err(error) = &result
        && !matches!(error, CodecError::Io(_))
    {
        send_rejection(client, &codec::encode_disconnection_notice(error)).await;
    }
    result
}

async fn answer_requests(
    client: &mut impl ByteStream,
    transport: ClientTransport,
) -> Result<UnboundOutcome, CodecError> {
    for _ in 0..MAX_UNBOUND_REQUESTS {
        let Some(message) = codec::read_message(client).await? else {
            return Ok(UnboundOutcome::Closed);
        };

        let (id, request) = codec::decode_request(&message)?;
        let response = match request {
            LdapRequest::Bind(bind) => match decide_bind(&bind, transport) {
                BindDecision::Answer { code, diagnostic } => {
                    codec::encode_bind_result(id, code, &diagnostic)
                }
                BindDecision::LogIn => {
                    let token =
                        String::from_utf8_lossy(bind.password.unwrap_or_default()).into_owned();
                    let name = String::from_utf8_lossy(bind.name).into_owned();
                    return Ok(UnboundOutcome::Bind {
                        id,
                        name,
                        token: token.into(),
                    });
                }
            },
            LdapRequest::StartTls if transport == ClientTransport::Cleartext => {
                write_and_flush(
                    client,
                    &codec::encode_start_tls_result(id, result_code::SUCCESS, ""),
                )
                .await?;
                return Ok(UnboundOutcome::StartTls);
            }
            LdapRequest::StartTls => {
                let diagnostic = "the connection is already encrypted";
                codec::encode_start_tls_result(id, result_code::OPERATIONS_ERROR, diagnostic)
            }
            LdapRequest::ReadRootDse => codec::encode_root_dse(id),
            LdapRequest::WhoAmI => refuse_unbound(id, codec::operation::EXTENDED_RESPONSE),
            LdapRequest::Other { response } => refuse_unbound(id, response),
            LdapRequest::Abandon => continue,
            LdapRequest::Unbind => return Ok(UnboundOutcome::Closed),
        };

        write_and_flush(client, &response).await?;
    }

    Err(CodecError::TooManyRequests)
}

/// Any form of bind name is accepted.
fn decide_bind(bind: &BindRequest<'_>, transport: ClientTransport) -> BindDecision {
    if bind.version != 3 {
        return BindDecision::answer(
            result_code::PROTOCOL_ERROR,
            "only LDAP version 3 is supported",
        );
    }
    if bind.has_critical_control {
        return BindDecision::answer(
            result_code::UNAVAILABLE_CRITICAL_EXTENSION,
            "bind controls are not supported",
        );
    }
    let Some(password) = bind.password else {
        return BindDecision::answer(
            result_code::AUTH_METHOD_NOT_SUPPORTED,
            format!("SASL is not supported; {BIND_HINT}"),
        );
    };

    if bind.is_anonymous() {
        return match transport {
            ClientTransport::Tunnel => BindDecision::LogIn,
            ClientTransport::Cleartext | ClientTransport::Tls => {
                BindDecision::answer(result_code::SUCCESS, "")
            }
        };
    }

    // A client could mistake success for a verified password (RFC 4513, section 5.1.2).
    if password.is_empty() {
        return BindDecision::answer(
            result_code::UNWILLING_TO_PERFORM,
            format!("empty password; {BIND_HINT}"),
        );
    }
    if transport == ClientTransport::Cleartext {
        return BindDecision::answer(
            result_code::CONFIDENTIALITY_REQUIRED,
            Rejection::tls_required().message,
        );
    }
    BindDecision::LogIn
}

fn refuse_unbound(id: u32, response: u8) -> Vec<u8> {
    let diagnostic = format!("authentication required; {BIND_HINT}");
    codec::encode_result(
        id,
        response,
        result_code::INSUFFICIENT_ACCESS_RIGHTS,
        &diagnostic,
    )
}

async fn authenticate(
    user: &str,
    token: &str,
    gateway: &dyn FrontendContext,
) -> Result<Box<dyn AuthorizedCaller>, Rejection> {
    gateway
        .authenticate(
            ClientCredential::Token(token),
            ResourceHint {
                user,
                ..Default::default()
            },
        )
        .await
}

/// Builds the session preface: a bind request with the client's message ID, but without its name
/// and token.
fn preface(id: u32) -> Bytes {
    Bytes::copy_from_slice(&codec::encode_bind(id, b"", b""))
}

/// Returns the session if it was opened. Otherwise, sends the rejection as the response to bind
/// request `id` and closes the connection, so that each connection can try only one token.
async fn session_or_reject(
    client: &mut impl ByteStream,
    id: u32,
    session: Result<Box<dyn AgentSession>, Rejection>,
) -> Option<Box<dyn AgentSession>> {
    let rejection = match session {
        Ok(session) => return Some(session),
        Err(rejection) => rejection,
    };
    let code = rejection_code(&rejection);
    send_rejection(
        client,
        &codec::encode_bind_result(id, code, &rejection.full_message(MAX_MESSAGE_LEN)),
    )
    .await;
    None
}

fn rejection_code(rejection: &Rejection) -> u32 {
    match rejection.kind {
        RejectionKind::InvalidToken => result_code::INVALID_CREDENTIALS,
        RejectionKind::Forbidden => result_code::INSUFFICIENT_ACCESS_RIGHTS,
        RejectionKind::Protocol => result_code::PROTOCOL_ERROR,
        RejectionKind::Overloaded => result_code::BUSY,
        RejectionKind::Unavailable => result_code::UNAVAILABLE,
    }
}
