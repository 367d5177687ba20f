//! A gRPC channel that reports a middlebox's response as an outage, and not as the gateway's
//! decision.

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::{HeaderMap, Request, Response, StatusCode, header::CONTENT_TYPE};
use tonic::{
    Code, Status,
    body::Body,
    codegen::Service,
    transport::{Channel, Error},
};
use warren_net::dial::MiddleboxResponse;

use super::response::{REASON_HEADER, read_body_text};

/// A channel to a gateway. A response that the gateway cannot have sent becomes the status
/// `UNAVAILABLE`, with the HTTP status and the page's title in its message.
#[derive(Debug, Clone)]
pub struct GatewayChannel(pub Channel);

impl Service<Request<Body>> for GatewayChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            let response = response.await?;
            let Some(status) = middlebox_status(response.status(), response.headers()) else {
                return Ok(response);
            };
            let summary =
                MiddleboxResponse::new(status, &read_body_text(response.into_body()).await);
            Ok(Status::unavailable(summary.to_string()).into_http())
        })
    }
}

/// Returns the HTTP status that a middlebox meant, or `None` if the response can be the gateway's.
fn middlebox_status(status: StatusCode, headers: &HeaderMap) -> Option<StatusCode> {
    let is_grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
    if status != StatusCode::OK || !is_grpc {
        return Some(status);
    }
    // Envoy translates its own errors to gRPC. The gateway gives a reason whenever it denies a
    // request.
    if headers.contains_key(REASON_HEADER) {
        return None;
    }

    let code = headers.get("grpc-status")?;
    match Code::from_bytes(code.as_bytes()) {
        Code::Unauthenticated => Some(StatusCode::UNAUTHORIZED),
        Code::PermissionDenied => Some(StatusCode::FORBIDDEN),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn only_grpc_responses_and_denials_with_a_reason_are_from_the_gateway() {
        let grpc = ("content-type", "application/grpc");
        for (status, headers, expected) in [
            (200, vec![grpc], None),
            (
                200,
                vec![grpc, ("grpc-status", "7"), (REASON_HEADER, "revoked")],
                None,
            ),
            (200, vec![grpc, ("grpc-status", "7")], Some(403)),
            (200, vec![("content-type", "text/html")], Some(200)),
            (403, vec![], Some(403)),
            (502, vec![grpc], Some(502)),
        ] {
            let pairs = headers.iter().map(|&(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            });
            let found = middlebox_status(
                StatusCode::from_u16(status).unwrap(),
                &pairs.collect::<HeaderMap>(),
            );
            assert_eq!(
                found.map(|status| status.as_u16()),
                expected,
                "{status} {headers:?}"
            );
        }
    }
}
