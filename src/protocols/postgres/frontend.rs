//! The gateway's side of a PostgreSQL login.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivatePkcs8KeyDer};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use tokio_rustls::TlsAcceptor;
use warren_net::tls::{TlsStream, channel_binding};

use super::{
    ALPN, PostgresTracker, ReplicationTracker,
    client_exchange::{ClientLoginError, read_first_packet, request_password},
    error::encode_rejection,
    scram_server::{SCRAM_USER_PREFIX, ScramProof, ScramVerifier, request_scram_proof},
    startup::{FirstPacket, Startup},
    startup_response::{find_cancel_key, has_startup_ended},
};
use crate::{
    activity::ActivityTracker,
    frontend::{
        AUTHENTICATION_TIMEOUT, AgentSession, AuthorizedCaller, ClientConnection, ClientCredential,
        Established, Frontend, FrontendContext, HandshakeError, HandshakeFailure, LOGIN_TIMEOUT,
        ResourceHint, TLS_HANDSHAKE, TokenProof, close_gracefully, is_agent_lost, send_rejection,
        timeout_rejection,
    },
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, DynStream, ProxyStream, write_and_flush},
};

/// Maximum number of packets that a client can use to negotiate encryption and start up.
const MAX_STARTUP_PACKETS: usize = 3;
/// How long the gateway waits for `ReadyForQuery`. A slower session works, but its queries cannot
/// be canceled.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of bytes that are buffered while waiting for `ReadyForQuery`.
const MAX_RESPONSE_LEN: usize = 32 << 10;

#[derive(Debug)]
pub(crate) struct PostgresFrontend;

/// What a client requests on a TLS connection.
enum ClientRequest {
    Session(Box<dyn AuthorizedCaller>, Startup),
    Cancel(Bytes),
}

/// A client's SCRAM proof, and the `server-final-message` to send once the proof has been verified.
struct ScramExchange {
    proof: ScramProof,
    server_final: OnceLock<Bytes>,
}

#[async_trait]
impl Frontend for PostgresFrontend {
    /// Matches a zero byte, because a client's first packet starts with a big-endian length whose
    /// high byte is zero.
    fn recognizes_first_byte(&self, first_byte: u8) -> bool {
        first_byte == 0
    }

    fn alpn(&self) -> &'static [&'static str] {
        &[ALPN]
    }

    /// The size of a PostgreSQL server's send buffer. libpq's asynchronous API counts on it, and can
    /// otherwise wait forever for data that has arrived.
    fn max_tls_record_len(&self) -> Option<usize> {
        Some(8_192)
    }

    async fn handshake(
        &self,
        client: ClientConnection,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Established>, HandshakeError> {
        let stream = match client {
            ClientConnection::Tcp(socket) => negotiate_tls(socket, gateway).await?,
            ClientConnection::Tls(stream) => Some(*stream),
        };
        let Some(mut stream) = stream else {
            return Ok(None);
        };

        let request = timeout(AUTHENTICATION_TIMEOUT, authenticate(&mut stream, gateway)).await;
        match request.unwrap_or_else(|_| Err(timeout_rejection(gateway))) {
            Ok(Some(ClientRequest::Session(caller, startup))) => {
                let session = start_session(&mut stream, &*caller, &startup).await;
                return Ok(session.map(|session| Established {
                    session,
                    client: ProxyStream::new(stream),
                }));
            }
            Ok(Some(ClientRequest::Cancel(packet))) => {
                forward_cancel(packet, gateway).await;
                close_gracefully(&mut stream).await;
            }
            Ok(None) => {}
            Err(rejection) => send_rejection(&mut stream, &encode_rejection(&rejection)).await,
        }

        Ok(None)
    }

    async fn handshake_tunneled(
        &self,
        mut client: &mut DynStream,
        caller: &dyn AuthorizedCaller,
        gateway: &dyn FrontendContext,
    ) -> Result<Option<Box<dyn AgentSession>>, HandshakeError> {
        let request = timeout(LOGIN_TIMEOUT, read_startup(&mut client)).await;
        match request {
            Ok(Ok(FirstPacket::Startup(startup))) => {
                return Ok(start_session(&mut client, caller, &startup).await);
            }
            Ok(Ok(FirstPacket::CancelRequest(packet))) => forward_cancel(packet, gateway).await,
            Ok(Ok(FirstPacket::SslRequest | FirstPacket::GssEncRequest)) => {}
            Ok(Err(error)) => {
                let rejection = protocol_rejection(&error, gateway);
                send_rejection(&mut client, &encode_rejection(&rejection)).await;
            }
            Err(_) => gateway.count_failure(HandshakeFailure::Timeout),
        }
        Ok(None)
    }

    async fn prepare_rejection(
        &self,
        mut client: &mut DynStream,
        rejection: &Rejection,
    ) -> Option<Bytes> {
        for _ in 0..MAX_STARTUP_PACKETS {
            match read_first_packet(&mut client).await.ok()? {
                FirstPacket::Startup(_) => return Some(encode_rejection(rejection)),
                FirstPacket::GssEncRequest => client.write_all(b"N").await.ok()?,
                FirstPacket::SslRequest => {
                    reject_over_tls(client, &encode_rejection(rejection)).await?;
                    return Some(Bytes::new());
                }
                FirstPacket::CancelRequest(_) => break,
            }
        }
        None
    }
}

impl TokenProof for ScramExchange {
    fn verify(&self, token_hash: &[u8; 32], verifier: &str) -> bool {
        let verifier =
            ScramVerifier::parse(verifier).filter(|verifier| verifier.matches_token(token_hash));
        let Some(message) = verifier.and_then(|verifier| self.proof.verify(&verifier)) else {
            return false;
        };
        self.server_final.get_or_init(|| message);
        true
    }
}

/// Accepts TLS, either directly or after an `SSLRequest`. Returns `None` after a `CancelRequest`,
/// which clients send without TLS.
async fn negotiate_tls(
    mut socket: TcpStream,
    gateway: &dyn FrontendContext,
) -> Result<Option<TlsStream>, HandshakeError> {
    for _ in 0..MAX_STARTUP_PACKETS {
        let mut first_byte = [0];
        socket.peek(&mut first_byte).await?;
        if first_byte == [TLS_HANDSHAKE] {
            return Ok(Some(gateway.accept_tls(socket).await?));
        }

        let packet = read_first_packet(&mut socket).await?;
        match packet {
            FirstPacket::SslRequest => {
                socket.write_all(b"S").await?;
                return Ok(Some(gateway.accept_tls(socket).await?));
            }
            FirstPacket::GssEncRequest => socket.write_all(b"N").await?,
            FirstPacket::CancelRequest(packet) => {
                forward_cancel(packet, gateway).await;
                close_gracefully(&mut socket).await;
                return Ok(None);
            }
            FirstPacket::Startup(_) => {
                let message = "this gateway requires TLS; connect with sslmode=require or stricter";
                let rejection = Rejection::new(RejectionKind::Forbidden, message);
                send_rejection(&mut socket, &encode_rejection(&rejection)).await;
                return Err("the client did not request TLS".into());
            }
        }
    }

    Err(ClientLoginError::ExpectedPassword.into())
}

/// Accepts an `SSLRequest` with a throwaway certificate, and answers the startup message with
/// `error`. Clients with `sslmode=require` show no error that arrives without TLS. No password is
/// requested.
async fn reject_over_tls(client: &mut DynStream, error: &[u8]) -> Option<()> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).ok()?;
    let params = CertificateParams::new(["localhost".to_owned()]).ok()?;
    let certificate = params.self_signed(&key).ok()?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .ok()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.into()], key.into())
        .ok()?;

    client.write_all(b"S").await.ok()?;
    let mut stream = TlsAcceptor::from(Arc::new(config))
        .accept(client)
        .await
        .ok()?;
    read_first_packet(&mut stream).await.ok()?;
    stream.write_all(error).await.ok()?;
    stream.shutdown().await.ok()
}

/// Reads a startup message or a `CancelRequest`, and declines encryption because the stream already
/// has it.
async fn read_startup(stream: &mut impl ByteStream) -> Result<FirstPacket, ClientLoginError> {
    for _ in 0..MAX_STARTUP_PACKETS {
        match read_first_packet(stream).await? {
            FirstPacket::SslRequest | FirstPacket::GssEncRequest => {
                write_and_flush(stream, b"N").await?;
            }
            packet => return Ok(packet),
        }
    }
    Err(ClientLoginError::ExpectedPassword)
}

/// Reads the client's request and, unless it is a cancellation, verifies the client's token.
///
/// Returns `None` if the client disconnects instead of authenticating, as `psql` does to prompt for
/// a password.
async fn authenticate(
    stream: &mut TlsStream,
    gateway: &dyn FrontendContext,
) -> Result<Option<ClientRequest>, Rejection> {
    let first = read_startup(stream)
        .await
        .map_err(|error| protocol_rejection(&error, gateway))?;
    let mut startup = match first {
        FirstPacket::Startup(startup) => startup,
        FirstPacket::CancelRequest(packet) => return Ok(Some(ClientRequest::Cancel(packet))),
        FirstPacket::SslRequest | FirstPacket::GssEncRequest => return Ok(None),
    };

    let user = startup.get("user").unwrap_or_default();
    let hint = ResourceHint {
        user,
        host: "",
        database: startup.get("database").unwrap_or_default(),
    };
    let scram_user = user
        .strip_prefix(SCRAM_USER_PREFIX)
        .and_then(|name| name.split('@').next());
    let caller = match scram_user {
        Some(name) => authenticate_with_scram(stream, gateway, name, hint).await?,
        None => authenticate_with_password(stream, gateway, hint).await?,
    };
    let Some(caller) = caller else {
        return Ok(None);
    };

    if caller.is_routed_by_database() {
        startup.set("database", "");
    }
    Ok(Some(ClientRequest::Session(caller, startup)))
}

/// Has the caller `name` prove that it has its token. Returns `None` if the client disconnects.
async fn authenticate_with_scram(
    stream: &mut TlsStream,
    gateway: &dyn FrontendContext,
    name: &str,
    hint: ResourceHint<'_>,
) -> Result<Option<Box<dyn AuthorizedCaller>>, Rejection> {
    let binding = stream
        .local_certificate()
        .and_then(|certificate| channel_binding(certificate));
    let proof = request_scram_proof(stream, binding.as_deref())
        .await
        .map_err(|error| protocol_rejection(&error, gateway))?;
    let Some(proof) = proof else {
        return Ok(None);
    };

    let exchange = ScramExchange {
        proof,
        server_final: OnceLock::new(),
    };
    let credential = ClientCredential::Proof {
        caller: name,
        proof: &exchange,
    };
    let caller = gateway.authenticate(credential, hint).await?;

    let server_final = exchange.server_final.into_inner().unwrap_or_default();
    stream
        .write_all(&server_final)
        .await
        .map_err(|error| protocol_rejection(&ClientLoginError::from(error), gateway))?;
    Ok(Some(caller))
}

/// Asks for the token as a password. Returns `None` if the client disconnects.
async fn authenticate_with_password(
    stream: &mut TlsStream,
    gateway: &dyn FrontendContext,
    hint: ResourceHint<'_>,
) -> Result<Option<Box<dyn AuthorizedCaller>>, Rejection> {
    let token = request_password(stream)
        .await
        .map_err(|error| protocol_rejection(&error, gateway))?;
    let Some(token) = token else {
        return Ok(None);
    };

    let caller = gateway
        .authenticate(ClientCredential::Token(&token), hint)
        .await?;
    Ok(Some(caller))
}

/// Opens a session and sends the client the server's response, or else a rejection.
async fn start_session(
    client: &mut impl ByteStream,
    caller: &dyn AuthorizedCaller,
    startup: &Startup,
) -> Option<Box<dyn AgentSession>> {
    match open_session(caller, startup).await {
        Ok((mut session, response)) => {
            if let Some(key) = find_cancel_key(&response) {
                session.register_cancel_key(key);
            }

            let mut tracker: Box<dyn ActivityTracker> = if startup.is_replication() {
                Box::new(ReplicationTracker::new(startup))
            } else {
                Box::new(PostgresTracker::default())
            };
            tracker.observe_server(&response);
            session.track_activity(tracker);

            // If this fails, so does the copy that follows.
            let _ = client.write_all(&response).await;
            Some(session)
        }
        Err(rejection) => {
            send_rejection(client, &encode_rejection(&rejection)).await;
            None
        }
    }
}

/// Opens a session. Also returns the server's response to the login. If the agent is lost before
/// that response is complete, tries once more.
async fn open_session(
    caller: &dyn AuthorizedCaller,
    startup: &Startup,
) -> Result<(Box<dyn AgentSession>, Bytes), Rejection> {
    let mut may_retry = true;
    loop {
        let mut session = caller.open_session(startup.to_packet()).await?;

        let mut response = BytesMut::new();
        let reading = read_login_response(&mut *session, &mut response);
        let Ok(Err(error)) = timeout(READY_TIMEOUT, reading).await else {
            return Ok((session, response.freeze()));
        };

        let rejection = session.fail_login(&error);
        if !may_retry || !is_agent_lost(&error) {
            return Err(rejection);
        }
        may_retry = false;
    }
}

/// Reads into `response` until the startup or the session has ended, or [`MAX_RESPONSE_LEN`] is
/// reached.
async fn read_login_response(
    session: &mut dyn AgentSession,
    response: &mut BytesMut,
) -> std::io::Result<()> {
    while response.len() < MAX_RESPONSE_LEN && !has_startup_ended(response) {
        let Some(chunk) = session.stream().recv_bytes().await? else {
            break;
        };
        response.extend_from_slice(&chunk);
    }
    Ok(())
}

async fn forward_cancel(packet: Bytes, gateway: &dyn FrontendContext) {
    // The key follows the packet's length and request code.
    gateway
        .forward_cancel(packet.get(8..).unwrap_or_default(), packet.clone())
        .await;
}

/// Counts a protocol violation and returns its rejection.
fn protocol_rejection(error: &ClientLoginError, gateway: &dyn FrontendContext) -> Rejection {
    if !warren_net::listen::is_disconnect(error) {
        gateway.count_failure(HandshakeFailure::Protocol);
    }
    Rejection::new(RejectionKind::Protocol, error.to_string())
}
