//! Authenticates an HTTP connection with NTLM (MS-NTHT).
//!
//! The negotiation uses a `HEAD` request, so that the caller's request and its body are sent only
//! once. It uses the request's own method only after the server has answered that request with 401.

use std::{fmt, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use hyper::{
    HeaderMap, Request, StatusCode,
    header::{self, HeaderValue},
    http::request,
};
use thiserror::Error;
use warren_agent_records::time::now_ms;
use warren_protocols::{
    http::{is_reserved_header, remove_header_all_spellings},
    ntlm::{self, NtlmError, NtlmLogin},
};
use zeroize::Zeroizing;

use super::{UpstreamConnection, full_body};

/// The authentication schemes to try. IIS may offer only `Negotiate`, which also accepts NTLM
/// messages.
const SCHEMES: [&str; 2] = ["NTLM", "Negotiate"];
/// A Windows `FILETIME` counts intervals of 100 ns.
const FILETIME_TICKS_PER_SECOND: u64 = 10_000_000;
/// Seconds from the Windows `FILETIME` epoch (1601) to the Unix epoch.
const FILETIME_EPOCH_OFFSET_S: u64 = 11_644_473_600;

#[derive(Clone)]
pub(super) struct NtlmAccount {
    pub(super) user: String,
    pub(super) password: Arc<Zeroizing<Vec<u8>>>,
    pub(super) host: String,
}

/// Why NTLM authentication failed.
#[derive(Debug, Error)]
pub(super) enum NtlmLoginError {
    #[error("the server does not offer NTLM authentication")]
    NotAvailable,
    #[error("NTLM authentication timed out")]
    Timeout,
    #[error(transparent)]
    Challenge(#[from] NtlmError),
    #[error(transparent)]
    Connection(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error(transparent)]
    Header(#[from] header::InvalidHeaderValue),
}

impl fmt::Debug for NtlmAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NtlmAccount")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// Runs the NTLM challenge exchange on `connection`. Returns the `Authorization` value to send with
/// the request `head`, or `None` if `HEAD` needs no authentication. `was_refused` means that the
/// server has answered this request with 401.
pub(super) async fn log_in(
    connection: &mut UpstreamConnection,
    head: &request::Parts,
    account: &NtlmAccount,
    was_refused: bool,
) -> Result<Option<HeaderValue>, NtlmLoginError> {
    for scheme in SCHEMES {
        let negotiate = format!(
            "{scheme} {}",
            BASE64_STANDARD.encode(ntlm::negotiate_message())
        );
        let mut request = Request::head(head.uri.clone()).body(full_body(""))?;
        if was_refused {
            *request.method_mut() = head.method.clone();
            request
                .headers_mut()
                .insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
        }

        let headers = request.headers_mut();
        for (name, value) in &head.headers {
            // A header such as `SOAPAction` may be what makes the server require a login.
            if *name == header::HOST || was_refused && !is_reserved_header(name) {
                headers.append(name, value.clone());
            }
        }
        remove_header_all_spellings(headers, &header::AUTHORIZATION);
        headers.insert(header::AUTHORIZATION, HeaderValue::from_str(&negotiate)?);

        let mut response = connection.send(request).await?;
        match response.status() {
            StatusCode::UNAUTHORIZED => {}
            _ if was_refused => break,
            _ => return Ok(None),
        }

        // The login belongs to this connection, which takes no other request until the body is read.
        while response.body_mut().frame().await.transpose()?.is_some() {}
        let Some(challenge) = find_challenge(response.headers(), scheme) else {
            continue;
        };

        let login = NtlmLogin {
            user: &account.user,
            password: &account.password,
            host: &account.host,
            channel_binding: connection.tls_info().channel_binding.as_deref(),
        };
        let time = (now_ms() / 1_000 + FILETIME_EPOCH_OFFSET_S) * FILETIME_TICKS_PER_SECOND;
        let proof = ntlm::authenticate_message(login, &challenge, rand::random(), time)?;

        let mut value =
            HeaderValue::from_str(&format!("{scheme} {}", BASE64_STANDARD.encode(proof)))?;
        value.set_sensitive(true);
        return Ok(Some(value));
    }

    Err(NtlmLoginError::NotAvailable)
}

/// Returns whether a response has an NTLM challenge, which SPNEGO may wrap.
pub(super) fn has_challenge(headers: &HeaderMap) -> bool {
    let mut tokens = SCHEMES
        .into_iter()
        .filter_map(|scheme| find_challenge(headers, scheme));
    tokens.any(|token| token.windows(8).any(|part| part == b"NTLMSSP\0"))
}

fn find_challenge(headers: &HeaderMap, scheme: &str) -> Option<Vec<u8>> {
    headers
        .get_all(header::WWW_AUTHENTICATE)
        .iter()
        .find_map(|value| {
            let (offered, challenge) = value.to_str().ok()?.split_once(' ')?;
            let is_match = offered.eq_ignore_ascii_case(scheme);
            is_match.then(|| BASE64_STANDARD.decode(challenge.trim()).ok())?
        })
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Starts a server that sends `responses` in order. Its task returns the request heads that it
    /// received.
    async fn start_server(
        responses: Vec<String>,
    ) -> (UpstreamConnection, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let served = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut heads = Vec::new();
            for reply in responses {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(socket.read_u8().await.unwrap());
                }
                heads.push(String::from_utf8(head).unwrap());
                socket.write_all(reply.as_bytes()).await.unwrap();
            }
            heads
        });
        (
            UpstreamConnection::handshake(socket, false, None)
                .await
                .unwrap(),
            served,
        )
    }

    fn unauthorized_response(offer: &str) -> String {
        format!(
            "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {offer}\r\nContent-Length: 2\r\n\r\n"
        )
    }

    async fn login(
        connection: &mut UpstreamConnection,
    ) -> Result<Option<HeaderValue>, NtlmLoginError> {
        let password = Arc::new(Zeroizing::new(b"hunter2".to_vec()));
        let account = NtlmAccount {
            user: "CORP\\etl".to_owned(),
            password,
            host: "erp.corp".to_owned(),
        };
        let (head, ()) = Request::post("/orders")
            .header("host", "erp.corp")
            .body(())
            .unwrap()
            .into_parts();
        log_in(connection, &head, &account, false).await
    }

    #[tokio::test]
    async fn negotiation_uses_head_requests_and_the_offered_scheme() {
        let challenge = [&b"NTLMSSP\0\x02\0\0\0"[..], &[0; 44]].concat();
        let challenge = format!("Negotiate {}", BASE64_STANDARD.encode(challenge));
        let (mut connection, served) = start_server(vec![
            unauthorized_response("Negotiate"),
            unauthorized_response(&challenge),
        ])
        .await;
        let value = login(&mut connection).await.unwrap().unwrap();
        assert!(
            value
                .to_str()
                .unwrap()
                .starts_with("Negotiate TlRMTVNTUAAD"),
            "{value:?}"
        );
        assert!(value.is_sensitive());
        let heads = served.await.unwrap();
        assert!(
            heads
                .iter()
                .all(|head| head.starts_with("HEAD /orders HTTP/1.1\r\n")),
            "{heads:?}"
        );
        assert!(
            heads[0].contains("NTLM TlRM") && heads[1].contains("Negotiate TlRM"),
            "{heads:?}"
        );
    }

    #[tokio::test]
    async fn open_server_needs_no_header_and_basic_only_server_fails() {
        let open = "HTTP/1.1 204 No Content\r\n\r\n".to_owned();
        assert_eq!(
            login(&mut start_server(vec![open]).await.0).await.unwrap(),
            None
        );
        let basic = vec![unauthorized_response("Basic realm=\"erp\""); 2];
        assert_eq!(
            login(&mut start_server(basic).await.0)
                .await
                .unwrap_err()
                .to_string(),
            "the server does not offer NTLM authentication"
        );
    }
}
