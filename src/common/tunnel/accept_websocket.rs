//! The server side of establishing a tunnel: the WebSocket upgrade (RFC 6455, section 4.2).

use bytes::Bytes;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode, Version,
    header::{self, HeaderName, HeaderValue},
    upgrade::OnUpgrade,
};
use hyper_util::{rt::TokioIo, server::conn::auto};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use warren_core::timeouts;

use crate::websocket::accept_key;

/// The URL path of the tunnel endpoint.
pub const PATH: &str = "/tunnel";

/// Why a request could not be upgraded.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error("invalid WebSocket upgrade request: {0}")]
    NotWebSocket(&'static str),
    #[error("connection lost during the WebSocket upgrade")]
    ConnectionLost(#[source] hyper::Error),
    #[error("WebSocket upgrade timed out after {}s", timeouts::HANDSHAKE.as_secs())]
    Timeout,
    #[error("the upgraded connection has an unexpected stream type")]
    UnexpectedStreamType,
}

/// The raw stream of an upgraded request, with the bytes already read from it.
#[derive(Debug)]
pub struct Upgraded<S> {
    pub stream: S,
    pub read_buf: Bytes,
}

/// A connection that becomes available once the response has been sent.
#[derive(Debug)]
pub struct PendingUpgrade(OnUpgrade);

impl PendingUpgrade {
    /// Prepares to take over the connection of a request that is about to be accepted.
    pub fn from_request<T>(request: &mut Request<T>) -> Self {
        Self(hyper::upgrade::on(request))
    }

    /// Takes the stream back from hyper. This completes only after the response is sent, so await
    /// it in a separate task.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost or is not an `S`, or after 5 s.
    pub async fn into_stream<S>(self) -> Result<Upgraded<S>, UpgradeError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let upgraded = timeout(timeouts::HANDSHAKE, self.0)
            .await
            .map_err(|_| UpgradeError::Timeout)?
            .map_err(UpgradeError::ConnectionLost)?;

        // hyper-util's auto server adds a wrapper around the stream, and a plain HTTP/1 server does
        // not.
        let (io, read_buf) = match auto::upgrade::downcast::<TokioIo<S>>(upgraded) {
            Ok(parts) => (parts.io, parts.read_buf),
            Err(upgraded) => {
                let parts = upgraded
                    .downcast::<TokioIo<S>>()
                    .map_err(|_| UpgradeError::UnexpectedStreamType)?;
                (parts.io, parts.read_buf)
            }
        };
        Ok(Upgraded {
            stream: io.into_inner(),
            read_buf,
        })
    }
}

/// Accepts a WebSocket upgrade of [`PATH`]. Returns the 101 response and the pending stream.
/// Authenticate the request before calling this.
///
/// # Errors
///
/// Fails if the request is not a valid HTTP/1.1 WebSocket handshake.
pub fn upgrade<In, Out: Default>(
    request: &mut Request<In>,
) -> Result<(Response<Out>, PendingUpgrade), UpgradeError> {
    let headers = request.headers();
    if request.method() != Method::GET || request.version() != Version::HTTP_11 {
        return Err(UpgradeError::NotWebSocket("expected an HTTP/1.1 GET"));
    }
    if !header_contains_token(headers, header::CONNECTION, "upgrade")
        || !header_contains_token(headers, header::UPGRADE, "websocket")
    {
        return Err(UpgradeError::NotWebSocket(
            "missing `Connection: upgrade` or `Upgrade: websocket` header",
        ));
    }
    if !header_contains_token(headers, header::SEC_WEBSOCKET_VERSION, "13") {
        return Err(UpgradeError::NotWebSocket(
            "Sec-WebSocket-Version must be 13",
        ));
    }
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else {
        return Err(UpgradeError::NotWebSocket(
            "missing Sec-WebSocket-Key header",
        ));
    };

    let accept = accept_key(key.as_bytes());
    let mut response = Response::new(Out::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    Ok((response, PendingUpgrade(hyper::upgrade::on(request))))
}

fn header_contains_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|item| item.trim().eq_ignore_ascii_case(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> Request<()> {
        Request::get(PATH)
            .header("connection", "keep-alive, Upgrade")
            .header("upgrade", "WebSocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
            .body(())
            .unwrap()
    }

    #[test]
    fn valid_request_gets_101_with_accept_key() {
        let (response, _) = upgrade::<_, String>(&mut request()).unwrap();
        assert_eq!(response.status(), 101);
        assert_eq!(
            response.headers()["sec-websocket-accept"],
            "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        );
    }

    #[test]
    fn invalid_upgrade_requests_are_rejected() {
        let cases: [fn(&mut Request<()>); 5] = [
            |request| *request.method_mut() = Method::POST,
            |request| *request.version_mut() = Version::HTTP_2,
            |request| drop(request.headers_mut().remove("upgrade")),
            |request| {
                drop(
                    request
                        .headers_mut()
                        .insert("sec-websocket-version", HeaderValue::from_static("8")),
                )
            },
            |request| drop(request.headers_mut().remove("sec-websocket-key")),
        ];
        for damage in cases {
            let mut request = request();
            damage(&mut request);
            assert!(matches!(
                upgrade::<_, String>(&mut request),
                Err(UpgradeError::NotWebSocket(_))
            ));
        }
    }
}
