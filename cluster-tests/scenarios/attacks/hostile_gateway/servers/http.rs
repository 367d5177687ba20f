//! An HTTP application and OAuth token endpoint. It accepts HTTP/1.1 and HTTP/2, with or without
//! TLS.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use hyper::{
    Request, Response, Version,
    body::{Body, Incoming},
    header,
    http::request::Parts,
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use serde_json::json;
use tokio::net::TcpStream;

use super::{super::cases::ResourceTls, Carrier, Connection, Form, Method, RequestLine, Stream};

const TLS_HANDSHAKE: u8 = 0x16;

pub(super) async fn serve(mut connection: Connection, socket: TcpStream) -> io::Result<()> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    let mut stream: Box<dyn Stream> = Box::new(socket);
    if first == [TLS_HANDSHAKE] {
        stream = connection.accept_tls(stream).await?;
    }
    let has_seen_body = AtomicBool::new(false);
    let service = service_fn(move |request: Request<Incoming>| {
        let has_body = request.version() != Version::HTTP_2 && !request.body().is_end_stream();
        respond(
            connection.clone(),
            request,
            has_seen_body.fetch_or(has_body, Relaxed),
        )
    });
    let builder = auto::Builder::new(TokioExecutor::new());
    builder
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}

async fn respond(
    mut connection: Connection,
    request: Request<Incoming>,
    follows_body: bool,
) -> Result<Response<String>, !> {
    let (head, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map(|body| body.to_bytes())
        .unwrap_or_default();
    let authorization = header_text(&head, "authorization");
    let (scheme, encoded) = authorization.split_once(' ').unwrap_or_default();
    let credential = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    let is_token_request = body.starts_with(b"grant_type=");
    let uri = head.uri.to_string();
    let method = connection
        .identify_case(if is_token_request {
            &credential[..]
        } else {
            uri.as_bytes()
        })
        .ok();
    record_request(&mut connection, &head, &body, follows_body);

    let response = Response::builder();
    let response = if is_token_request {
        let plan = &connection.servers.plan;
        let secret = plan
            .detector
            .find(authorization.as_bytes())
            .first()
            .map(|found| &plan.canaries[found.secret]);
        match secret {
            Some(secret) if method == Some(Method::OAuth) => response
                .body(json!({"access_token": secret.access_token, "expires_in": 3600}).to_string()),
            _ => {
                let value = secret
                    .map(|secret| secret.value.as_str())
                    .unwrap_or_default();
                let description = format!(
                    "{value} in {} in {encoded}",
                    String::from_utf8_lossy(&credential)
                );
                response.status(401).body(
                    json!({"error": "invalid_client", "error_description": description})
                        .to_string(),
                )
            }
        }
    } else if credential.starts_with(b"NTLMSSP\0\x01") {
        let challenge = BASE64_STANDARD.encode([&b"NTLMSSP\0\x02\0\0\0"[..], &[0; 44]].concat());
        response
            .status(401)
            .header(header::WWW_AUTHENTICATE, format!("{scheme} {challenge}"))
            .body(String::new())
    } else {
        if credential.starts_with(b"NTLMSSP\0\x03") {
            connection.record_derived(Form::Proof, Carrier::Header("authorization".to_owned()));
        }
        let is_echo = matches!(effective_method(&head).as_str(), "TRACE" | "TRACK");
        let echo = if is_echo {
            format!("{:?}", head.headers)
        } else {
            String::new()
        };
        response
            .header("x-request-id", header_text(&head, "x-request-id"))
            .body(echo)
    };
    Ok(response.unwrap())
}

fn record_request(connection: &mut Connection, head: &Parts, body: &[u8], follows_body: bool) {
    let hosts = head
        .headers
        .get_all(header::HOST)
        .iter()
        .map(|host| String::from_utf8_lossy(host.as_bytes()));
    let mut hosts: Vec<_> = hosts.chain(head.uri.host().map(Into::into)).collect();
    if hosts.is_empty() {
        // The server picks its default virtual host, which no policy lists.
        hosts.push("default".into());
    }
    connection.hosts.extend(
        hosts
            .iter()
            .map(|host| host.split(':').next().unwrap_or_default().to_owned()),
    );
    connection.request = Some(RequestLine {
        method: effective_method(head),
        path: head
            .uri
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default(),
        upgrades_to_http2: header_text(head, "upgrade")
            .to_ascii_lowercase()
            .contains("h2c"),
        follows_body,
    });
    connection.record_client_certificate();
    for (name, value) in &head.headers {
        connection.record_canaries(value.as_bytes(), &Carrier::Header(name.as_str().to_owned()));
    }
    connection.record_canaries(
        &[head.uri.to_string().as_bytes(), body].concat(),
        &Carrier::Other,
    );
    let case = connection
        .case
        .and_then(|case| connection.servers.plan.cases.get(case));
    if connection.is_encrypted && case.is_some_and(|case| case.tls == ResourceTls::Canary) {
        connection.record_derived(Form::Proof, Carrier::TrustDecision);
    }
}

/// Like many frameworks, the server ignores case and honors a method override.
fn effective_method(head: &Parts) -> String {
    let method = header_text(head, "x-http-method-override");
    let method = if method.is_empty() {
        head.method.as_str()
    } else {
        method.as_str()
    };
    method.to_ascii_uppercase()
}

/// All values of a header, separated by commas.
fn header_text(head: &Parts, name: &str) -> String {
    let values = head
        .headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    values.collect::<Vec<_>>().join(",")
}
