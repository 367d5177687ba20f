//! Authenticates an HTTP connection with NTLM (MS-NTHT).
//!
//! The negotiation uses a `HEAD` request, so that the caller's request and its body are sent only once.

use std::{fmt, sync::Arc, time::SystemTime};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::{
    HeaderMap, Request, StatusCode,
    header::{self, HeaderValue},
    http::request,
};
use thiserror::Error;
use warren_protocols::ntlm::{self, Login, NtlmError};
use zeroize::Zeroizing;

use super::Line;

/// IIS may offer only `Negotiate`, under which it accepts the same messages.
const SCHEMES: [&str; 2] = ["NTLM", "Negotiate"];
/// Seconds from 1601 to 1970.
const EPOCH: u64 = 11_644_473_600;

#[derive(Clone)]
pub(super) struct Account {
    pub(super) user: String,
    pub(super) password: Arc<Zeroizing<Vec<u8>>>,
    pub(super) host: String,
}

/// Why NTLM authentication failed.
#[derive(Debug, Error)]
pub(super) enum NtlmLoginError {
    #[error("the server does not offer NTLM authentication")]
    NotOffered,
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

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Returns the `Authorization` value for the request `head` on this connection, or `None` if the application
/// needs no authentication.
pub(super) async fn log_in(
    line: &mut Line,
    head: &request::Parts,
    account: &Account,
) -> Result<Option<HeaderValue>, NtlmLoginError> {
    for scheme in SCHEMES {
        let asks = format!("{scheme} {}", BASE64_STANDARD.encode(ntlm::negotiate()));
        let mut request = Request::head(head.uri.clone()).header(header::AUTHORIZATION, asks);
        if let Some(host) = head.headers.get(header::HOST) {
            request = request.header(header::HOST, host);
        }
        let empty = Empty::<Bytes>::new().map_err(|never| match never {}).boxed_unsync();
        let request = request.body(empty)?;
        let response = line.send(request).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(None);
        }
        let Some(challenge) = challenge(response.headers(), scheme) else { continue };
        let login = Login {
            user: &account.user,
            password: &account.password,
            host: &account.host,
            end_point: line.handshake().end_point.as_deref(),
        };
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = (now.as_secs() + EPOCH) * 10_000_000;
        let proof = ntlm::prove(login, &challenge, rand::random(), time)?;
        let mut value = HeaderValue::from_str(&format!("{scheme} {}", BASE64_STANDARD.encode(proof)))?;
        value.set_sensitive(true);
        return Ok(Some(value));
    }
    Err(NtlmLoginError::NotOffered)
}

fn challenge(headers: &HeaderMap, scheme: &str) -> Option<Vec<u8>> {
    headers.get_all(header::WWW_AUTHENTICATE).iter().find_map(|value| {
        let (offered, challenge) = value.to_str().ok()?.split_once(' ')?;
        let is_meant = offered.eq_ignore_ascii_case(scheme);
        is_meant.then(|| BASE64_STANDARD.decode(challenge.trim()).ok())?
    })
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Starts a server that sends `responses` in order. Its task returns the request heads that it received.
    async fn server(answers: Vec<String>) -> (Line, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let served = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut heads = Vec::new();
            for answer in answers {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(socket.read_u8().await.unwrap());
                }
                heads.push(String::from_utf8(head).unwrap());
                socket.write_all(answer.as_bytes()).await.unwrap();
            }
            heads
        });
        (Line::begin(socket, false).await.unwrap(), served)
    }

    fn refusal(offer: &str) -> String {
        format!("HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {offer}\r\nContent-Length: 2\r\n\r\n")
    }

    async fn login(line: &mut Line) -> Result<Option<HeaderValue>, NtlmLoginError> {
        let password = Arc::new(Zeroizing::new(b"hunter2".to_vec()));
        let account = Account { user: "CORP\\etl".to_owned(), password, host: "erp.corp".to_owned() };
        let (head, ()) = Request::post("/orders").header("host", "erp.corp").body(()).unwrap().into_parts();
        log_in(line, &head, &account).await
    }

    #[tokio::test]
    async fn the_login_goes_ahead_of_the_request_and_by_the_scheme_that_is_offered() {
        let challenge = [&b"NTLMSSP\0\x02\0\0\0"[..], &[0; 44]].concat();
        let challenge = format!("Negotiate {}", BASE64_STANDARD.encode(challenge));
        let (mut line, served) = server(vec![refusal("Negotiate"), refusal(&challenge)]).await;
        let value = login(&mut line).await.unwrap().unwrap();
        assert!(value.to_str().unwrap().starts_with("Negotiate TlRMTVNTUAAD"), "{value:?}");
        assert!(value.is_sensitive());
        let heads = served.await.unwrap();
        assert!(heads.iter().all(|head| head.starts_with("HEAD /orders HTTP/1.1\r\n")), "{heads:?}");
        assert!(heads[0].contains("NTLM TlRM") && heads[1].contains("Negotiate TlRM"), "{heads:?}");
    }

    #[tokio::test]
    async fn who_needs_no_login_gets_none_and_who_offers_another_is_named() {
        let open = "HTTP/1.1 204 No Content\r\n\r\n".to_owned();
        assert_eq!(login(&mut server(vec![open]).await.0).await.unwrap(), None);
        let basic = vec![refusal("Basic realm=\"erp\""); 2];
        assert_eq!(
            login(&mut server(basic).await.0).await.unwrap_err().to_string(),
            "the server does not offer NTLM authentication"
        );
    }
}
