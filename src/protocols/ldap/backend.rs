//! The agent's side of LDAP: LDAPS or StartTLS to the directory, and a simple bind with the site's
//! account.

use async_trait::async_trait;
use tokio::{io::AsyncWriteExt, net::TcpStream};
use warren_core::secret_policy::AuthMethod;
use warren_net::tls::{self, TlsPeer};
use zeroize::Zeroizing;

use super::{
    codec::{self, CodecError, LdapRequest, LdapResult, operation, result_code},
    stream_filter::DirectoryFilter,
};
use crate::{
    backend::{Backend, BackendContext, LoginOutcome},
    site_account::{Account, ErrorCause, LoginError, ServerError},
    stream::{ByteStream, ProxyStream, TargetStream, write_and_flush},
};

// The agent's own message IDs. The client may reuse them, since these operations have completed by
// then.
const START_TLS_ID: u32 = 1;
const BIND_ID: u32 = 2;
const UNBIND_ID: u32 = 3;

/// The reasons that Active Directory gives for `invalidCredentials`, as `data CODE` in the
/// diagnostic message. Only wrong passwords count toward a lockout, so the other failures can be
/// retried.
const ACTIVE_DIRECTORY_REASONS: [(&str, &str, ErrorCause); 11] = [
    ("data 525", "user not found", ErrorCause::Password),
    (
        "data 52e",
        "wrong user name or password",
        ErrorCause::Password,
    ),
    ("data 52f", "account restricted", ErrorCause::Account),
    (
        "data 530",
        "login not permitted at this time",
        ErrorCause::Account,
    ),
    (
        "data 531",
        "login not permitted from this host",
        ErrorCause::Account,
    ),
    ("data 532", "password expired", ErrorCause::Account),
    ("data 533", "account disabled", ErrorCause::Account),
    ("data 701", "account expired", ErrorCause::Account),
    ("data 773", "password must be changed", ErrorCause::Account),
    ("data 775", "account locked", ErrorCause::Account),
    ("data 35b", "channel binding failed", ErrorCause::Account),
];

#[derive(Debug)]
pub(crate) struct LdapBackend;

#[async_trait]
impl Backend for LdapBackend {
    fn enforces_read_only(&self) -> bool {
        true
    }

    fn safest_auth_method(&self) -> AuthMethod {
        AuthMethod::Cleartext
    }

    fn servers_lock_accounts(&self) -> bool {
        true
    }

    fn recognizes_preface(&self, preface: &[u8]) -> bool {
        client_bind_id(preface).is_some()
    }

    async fn log_in(
        &self,
        socket: TcpStream,
        preface: &[u8],
        agent: &mut dyn BackendContext,
    ) -> Result<LoginOutcome, LoginError> {
        let Some(client_id) = client_bind_id(preface) else {
            return Err(LoginError::InvalidPreface(
                "malformed bind request".to_owned(),
            ));
        };

        let stream = connect_and_bind(socket, client_id, agent).await?;
        let response = codec::encode_bind_result(client_id, result_code::SUCCESS, "").into();
        let filter = if agent.is_read_only() {
            DirectoryFilter::read_only(stream)
        } else {
            DirectoryFilter::new(stream)
        };

        Ok(LoginOutcome::LoggedIn {
            stream: ProxyStream::new(filter),
            response,
        })
    }

    async fn probe(
        &self,
        socket: TcpStream,
        agent: &mut dyn BackendContext,
    ) -> Result<(), LoginError> {
        let mut stream = connect_and_bind(socket, BIND_ID, agent).await?;
        // Directories log a connection that ends without an unbind.
        let _ = stream.write_all(&codec::encode_unbind(UNBIND_ID)).await;
        let _ = stream.shutdown().await;
        Ok(())
    }
}

fn client_bind_id(preface: &[u8]) -> Option<u32> {
    match codec::decode_request(preface) {
        Ok((id, LdapRequest::Bind(_))) => Some(id),
        _ => None,
    }
}

async fn connect_and_bind(
    socket: TcpStream,
    client_id: u32,
    agent: &mut dyn BackendContext,
) -> Result<TargetStream, LoginError> {
    let mut stream = negotiate_tls(socket, agent).await?;
    // The account's other logins wait from here on, so the TLS handshake comes first.
    let account = agent.account().await?;
    let peer = stream.tls_peer();
    simple_bind(&mut stream, account.as_account(), peer.as_ref(), client_id).await?;
    Ok(stream)
}

/// Secures the connection with LDAPS or StartTLS (RFC 4513, section 3). If it stays in cleartext,
/// the secret's policy decides whether the password may be sent.
async fn negotiate_tls(
    mut socket: TcpStream,
    agent: &dyn BackendContext,
) -> Result<TargetStream, LoginError> {
    let settings = agent.tls().await?;
    let resource = agent.resource();
    let Some(verification) = &settings.verification else {
        return Ok(TargetStream::Plain(socket));
    };

    if !resource.uses_implicit_tls() {
        let response = exchange(&mut socket, &codec::encode_start_tls(START_TLS_ID)).await?;
        let result = codec::decode_result(&response, START_TLS_ID, operation::EXTENDED_RESPONSE)?;
        if result.code != result_code::SUCCESS {
            return if settings.required {
                Err(LoginError::TlsUnsupported)
            } else {
                Ok(TargetStream::Plain(socket))
            };
        }
    }

    let stream = tls::connect(socket, resource.target.host(), verification, None).await?;
    Ok(TargetStream::Tls(Box::new(stream)))
}

/// Binds as `account` on a connection to `peer`, which is `None` without TLS.
///
/// # Errors
///
/// Fails if the password's policy refuses the connection, or the directory refuses the bind. The
/// directory's error is encoded as the response to the client's bind `client_id`.
pub async fn simple_bind(
    stream: &mut impl ByteStream,
    account: Account<'_>,
    peer: Option<&TlsPeer>,
    client_id: u32,
) -> Result<(), LoginError> {
    let password = account.password.release(AuthMethod::Cleartext, peer)?;
    if password.is_empty() {
        // Many directories would report success and treat the session as anonymous (RFC 4513,
        // section 5.1.2).
        return Err(LoginError::Other("the password is empty".to_owned()));
    }

    let response = exchange(
        stream,
        &codec::encode_bind(BIND_ID, account.user.as_bytes(), password),
    )
    .await?;
    let result = codec::decode_result(&response, BIND_ID, operation::BIND_RESPONSE)?;
    if result.code == result_code::SUCCESS {
        Ok(())
    } else {
        Err(LoginError::Server(bind_error(&result, client_id)))
    }
}

/// Sends a request and reads one message.
async fn exchange(
    stream: &mut impl ByteStream,
    request: &[u8],
) -> Result<Zeroizing<Vec<u8>>, LoginError> {
    write_and_flush(stream, request).await?;
    codec::read_message(stream)
        .await?
        .ok_or(LoginError::Protocol)
}

/// Describes a failed bind by its codes alone. The directory's own text may quote the password.
fn bind_error(result: &LdapResult<'_>, client_id: u32) -> ServerError {
    let diagnostic = String::from_utf8_lossy(result.diagnostic);
    let reason = ACTIVE_DIRECTORY_REASONS
        .iter()
        .find(|(data, ..)| diagnostic.contains(&format!(", {data},")));
    let mut code = format!("LDAP result {}", result.code);

    let (message, cause) = match (result.code, reason) {
        (result_code::INVALID_CREDENTIALS, Some((data, message, fault))) => {
            code = format!("{code}, {data}");
            (*message, *fault)
        }
        (result_code::INVALID_CREDENTIALS, None) => ("invalid credentials", ErrorCause::Password),
        (result_code::STRONGER_AUTH_REQUIRED | result_code::CONFIDENTIALITY_REQUIRED, _) => {
            ("the directory requires TLS", ErrorCause::Account)
        }
        (result_code::INVALID_DN_SYNTAX, _) => {
            ("the user name is not a valid DN", ErrorCause::Account)
        }
        (result_code::BUSY, _) => ("the directory is busy", ErrorCause::Other),
        _ => ("bind failed; see the directory's log", ErrorCause::Account),
    };

    let diagnostic = format!("the directory rejected the site's account: {message} ({code})");
    let encoded = codec::encode_bind_result(client_id, result.code, &diagnostic).into();
    ServerError {
        cause,
        code,
        message: message.to_owned(),
        encoded,
    }
}

impl From<CodecError> for LoginError {
    fn from(error: CodecError) -> Self {
        match error {
            CodecError::Io(error) => Self::Io(error),
            CodecError::Malformed | CodecError::TooLong | CodecError::TooManyRequests => {
                Self::Protocol
            }
        }
    }
}
