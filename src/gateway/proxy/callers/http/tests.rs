//! Tests of which HTTP requests reach an application, and in what form.
//!
//! Requests travel over a real socket to an in-process agent. The tests set what the listeners
//! would find out about a connection, such as TLS and the client's address.

use std::{io, sync::Arc};

use axum::http::{HeaderMap, header};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use rustls::{ServerConfig, crypto::aws_lc_rs, server::ResolvesServerCertUsingSni};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_access::EntryPoint;
use warren_fleet::{
    resource_key::ResourceKey,
    testing::{name, tcp_pair, test_group_id},
};
use warren_identity::KeyRing;
use warren_store::{ResourceGrant, clock::now_s};
use warren_tunnel::{IncomingSession, SessionStream};

use super::{DownstreamStream, HttpConnection, HttpFrontend};
use crate::callers::{
    CallerServices,
    tests::{DOMAIN, create_caller, fixture_with, group_with},
};

const RESOURCES: &str = "
resources:
  shop: {type: http, target: 'shop.corp:8080'}
  near: {type: http, target: 'near.corp:8080', allowed_networks: [198.51.100.0/24]}
  erp:
    type: http
    target: 'erp.corp:8080'
    callers: token
    http: {allowed_origins: ['https://idp.example']}
";
const FORWARDED: (u16, &str) = (200, "");

struct TestFrontend {
    frontend: Arc<HttpFrontend>,
    /// The token of the caller `c1`, which may use `erp` and `near`.
    token: String,
    expired_token: String,
    _folder: tempfile::TempDir,
}

struct Reply {
    head: String,
    /// Warren's error, or the head of the request that reached the agent. In lowercase.
    body: String,
}

impl TestFrontend {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let fixture = fixture_with(&folder, group_with(RESOURCES), mirror_handler).await;

        let grants = ["erp", "near"].map(|resource| ResourceGrant {
            group: test_group_id(),
            resource: Some(name(resource)),
        });
        let valid = create_caller(&fixture, 1, grants.to_vec(), None).await;
        let expired = create_caller(&fixture, 2, grants.to_vec(), Some(now_s() - 1)).await;

        let dispatcher = fixture.resolver.dispatcher.clone();
        let services = Arc::new(CallerServices {
            authenticator: fixture.authenticator,
            resolver: fixture.resolver,
            trusted_proxies: Default::default(),
            dispatcher,
            tasks: TaskTracker::new(),
            draining: CancellationToken::new(),
            keep_alive_ended: CancellationToken::new(),
        });
        let tls = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        let cookie_key = KeyRing::generate().unwrap().cookie_key();

        Self {
            frontend: Arc::new(HttpFrontend::new(services, &tls, cookie_key, None, 1)),
            token: token_of(&valid),
            expired_token: token_of(&expired),
            _folder: folder,
        }
    }

    /// Returns a TLS connection from 127.0.0.1 to the resource's own port, 8443.
    fn port(&self, resource: &str) -> HttpConnection {
        let key = ResourceKey {
            group: test_group_id(),
            resource: name(resource),
        };
        let from = "127.0.0.1:50000".parse().unwrap();

        HttpConnection {
            ports: vec![8443],
            entry: EntryPoint::LoopbackPort,
            ..HttpConnection::new(&self.frontend, key, from, true, None)
        }
    }

    /// Returns a connection to the main port that has selected the resource by SNI.
    fn host_name(&self, resource: &str) -> HttpConnection {
        HttpConnection {
            server_name: Some(format!("{resource}--site.{DOMAIN}")),
            ports: vec![443],
            entry: EntryPoint::Authenticated,
            ..self.port(resource)
        }
    }

    fn bearer(&self) -> String {
        format!("authorization: Bearer {}", self.token)
    }
}

impl Reply {
    /// Returns the status, and Warren's reason if it has rejected the request.
    fn outcome(&self) -> (u16, &str) {
        let status = self.head.split(' ').nth(1).unwrap();
        (status.parse().unwrap(), self.header("warren-reason"))
    }

    /// Returns an empty string for a missing header.
    fn header(&self, wanted: &str) -> &str {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        let found = headers.find(|(key, _)| key.eq_ignore_ascii_case(wanted));
        found.map_or("", |(_, value)| value)
    }

    #[track_caller]
    fn assert_contains(&self, text: &str) {
        assert!(self.body.contains(text), "no `{text}` in {}", self.body);
    }

    #[track_caller]
    fn assert_lacks(&self, text: &str) {
        assert!(!self.body.contains(text), "`{text}` in {}", self.body);
    }
}

fn token_of(headers: &HeaderMap) -> String {
    let value = headers[header::AUTHORIZATION].to_str().unwrap();
    value.trim_start_matches("Bearer ").to_owned()
}

fn mirror_handler(incoming: IncomingSession) {
    tokio::spawn(mirror_requests(incoming.accept()));
}

/// Responds to each request with its head. Requests must have no body.
async fn mirror_requests(session: SessionStream) -> io::Result<()> {
    let mut session = BufReader::new(session);
    let mut head = String::new();

    while session.read_line(&mut head).await? > 0 {
        if head.ends_with("\r\n\r\n") {
            let length = head.len();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{head}");
            session.write_all(response.as_bytes()).await?;
            session.flush().await?;
            head.clear();
        }
    }
    Ok(())
}

/// Sends `METHOD PATH` with an empty body. `Host` defaults to what the client has connected to.
async fn send(connection: HttpConnection, line: &str, headers: &[&str]) -> Reply {
    let mut request = format!("{line} HTTP/1.1\r\nconnection: close\r\n");
    if !headers.iter().any(|field| field.starts_with("host:")) {
        let server_name = connection.server_name.as_deref();
        let host = server_name.unwrap_or("gateway.example:8443");
        request.extend(["host: ", host, "\r\n"]);
    }
    for field in headers {
        request.extend([*field, "\r\n"]);
    }
    request.push_str("\r\n");
    if headers.iter().any(|field| field.ends_with("chunked")) {
        request.push_str("0\r\n\r\n");
    }

    let (mut client, accepted) = tcp_pair().await;
    let downstream = DownstreamStream::new(accepted, Bytes::new());
    tokio::spawn(Arc::new(connection).serve(downstream, None));

    let mut response = String::new();
    client.write_all(request.as_bytes()).await.unwrap();
    client.read_to_string(&mut response).await.unwrap();

    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    Reply {
        head: head.to_owned(),
        body: body.to_lowercase(),
    }
}

#[tokio::test]
async fn request_without_a_valid_token_is_challenged() {
    let gateway = TestFrontend::new().await;
    let expired = format!("authorization: Bearer {}", gateway.expired_token);

    for (field, reason) in [
        ("accept: */*", "missing_token"),
        ("authorization: Bearer wrn_unknown", "invalid_token"),
        ("authorization: Bearer not-a-token", "invalid_token"),
        (expired.as_str(), "token_expired"),
    ] {
        let reply = send(gateway.port("erp"), "GET /", &[field]).await;

        assert_eq!(reply.outcome(), (401, reason), "{field}");
        assert_eq!(reply.header("www-authenticate"), "Basic realm=\"warren\"");
    }
}

#[tokio::test]
async fn token_is_valid_only_for_its_granted_resources() {
    let gateway = TestFrontend::new().await;
    let bearer = gateway.bearer();

    let granted = send(gateway.host_name("erp"), "GET /", &[&bearer]).await;
    assert_eq!(granted.outcome(), FORWARDED);

    let other = send(gateway.host_name("shop"), "GET /", &[&bearer]).await;
    assert_eq!(other.outcome(), (403, "resource_not_allowed"));
    other.assert_contains("`site/shop` does not exist or `c1` is not allowed");
}

#[tokio::test]
async fn host_name_requires_a_token_even_if_the_port_does_not() {
    let gateway = TestFrontend::new().await;

    let at_port = send(gateway.port("shop"), "GET /", &[]).await;
    assert_eq!(at_port.outcome(), FORWARDED);

    let at_host_name = send(gateway.host_name("shop"), "GET /", &[]).await;
    assert_eq!(at_host_name.outcome(), (401, "missing_token"));
}

#[tokio::test]
async fn resource_that_needs_a_token_is_not_served_without_tls() {
    let gateway = TestFrontend::new().await;
    let bearer = gateway.bearer();

    for (line, outcome, location) in [
        (
            "GET /a?b",
            (307, "tls_required"),
            "https://gateway.example:8443/a?b",
        ),
        ("POST /", (403, "tls_required"), ""),
    ] {
        let mut connection = gateway.port("erp");
        connection.is_tls = false;

        let reply = send(connection, line, &[&bearer]).await;

        assert_eq!(reply.outcome(), outcome, "{line}");
        assert_eq!(reply.header("location"), location, "{line}");
    }
}

#[tokio::test]
async fn host_header_of_another_resource_is_rejected() {
    let gateway = TestFrontend::new().await;
    let bearer = gateway.bearer();
    let own = format!("host: erp--site.{DOMAIN}");
    let other = format!("host: shop--site.{DOMAIN}");

    for (host, outcome) in [(&own, FORWARDED), (&other, (421, "host_mismatch"))] {
        let at_host_name = send(gateway.host_name("erp"), "GET /", &[&bearer, host]).await;
        assert_eq!(at_host_name.outcome(), outcome, "{host}");

        let at_port = send(gateway.port("erp"), "GET /", &[&bearer, host]).await;
        assert_eq!(at_port.outcome(), outcome, "{host}");
    }
}

#[tokio::test]
async fn preauthenticated_connection_rejects_dns_rebinding() {
    let gateway = TestFrontend::new().await;
    let authenticator = &gateway.frontend.services.authenticator;

    for (host, outcome) in [
        ("host: localhost:8080", FORWARDED),
        ("host: erp.corp", FORWARDED),
        ("host: evil.example", (421, "host_not_allowed")),
    ] {
        let principal = authenticator.authenticate_token(&gateway.token).await;
        let credential = authenticator.revocations.track(principal.unwrap());
        let port = gateway.port("erp");
        let connection = HttpConnection::new(
            &gateway.frontend,
            port.resource_key,
            port.remote_addr,
            false,
            Some(credential),
        );

        let reply = send(connection, "GET /", &[host]).await;

        assert_eq!(reply.outcome(), outcome, "{host}");
    }
}

#[tokio::test]
async fn token_does_not_bypass_the_allowed_networks() {
    let gateway = TestFrontend::new().await;
    let bearer = gateway.bearer();

    for (from, outcome) in [
        ("198.51.100.7:1", FORWARDED),
        ("192.0.2.7:1", (403, "caller_denied")),
    ] {
        let mut connection = gateway.port("near");
        connection.remote_addr = from.parse().unwrap();

        let forged = "x-forwarded-for: 198.51.100.7";
        let reply = send(connection, "GET /", &[&bearer, forged]).await;

        assert_eq!(reply.outcome(), outcome, "{from}");
    }
}

#[tokio::test]
async fn methods_that_echo_the_request_are_refused() {
    let gateway = TestFrontend::new().await;

    for line in ["TRACE /", "trace /", "TRACK /"] {
        let reply = send(gateway.port("shop"), line, &[]).await;

        assert_eq!(reply.outcome(), (405, "method_not_allowed"), "{line}");
    }
}

#[tokio::test]
async fn method_override_is_forwarded_only_on_a_post_that_names_a_common_method() {
    let gateway = TestFrontend::new().await;

    let accepted = send(gateway.port("shop"), "POST /", &["x-http-method: DELETE"]).await;
    assert_eq!(accepted.outcome(), FORWARDED);
    accepted.assert_contains("x-http-method: delete\r\n");

    for (line, field) in [
        ("POST /", "x-http-method: TRACE"),
        ("GET /", "x-http-method: DELETE"),
    ] {
        let reply = send(gateway.port("shop"), line, &[field]).await;

        assert_eq!(reply.outcome(), (400, "method_override"), "{line} {field}");
        let error = reply.header("warren-error");
        assert!(
            error.contains("the `x-http-method` header is allowed only on a POST"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn transfer_coding_other_than_chunked_is_refused() {
    let gateway = TestFrontend::new().await;

    let coding = "transfer-encoding: gzip, chunked";
    let reply = send(gateway.port("shop"), "POST /", &[coding]).await;

    assert_eq!(reply.outcome(), (501, "unsupported_transfer_coding"));
}

#[tokio::test]
async fn cross_origin_write_needs_a_bearer_token() {
    let gateway = TestFrontend::new().await;
    let bearer = gateway.bearer();
    let origin = "origin: https://evil.example";

    let anonymous = send(gateway.port("shop"), "POST /", &[origin]).await;
    assert_eq!(anonymous.outcome(), (403, "origin_not_allowed"));

    let with_token = send(gateway.port("erp"), "POST /", &[origin, &bearer]).await;
    assert_eq!(with_token.outcome(), FORWARDED);
}

#[tokio::test]
async fn preflight_request_is_answered_only_for_an_allowed_origin() {
    let gateway = TestFrontend::new().await;
    let method = "access-control-request-method: PUT";

    let origin = "origin: https://idp.example";
    let allowed = send(gateway.host_name("erp"), "OPTIONS /", &[origin, method]).await;
    assert_eq!(allowed.outcome(), (204, ""));
    assert_eq!(
        allowed.header("access-control-allow-origin"),
        "https://idp.example"
    );

    let origin = "origin: https://evil.example";
    let other = send(gateway.host_name("erp"), "OPTIONS /", &[origin, method]).await;
    assert_eq!(other.outcome(), (403, "origin_not_allowed"));
}

#[tokio::test]
async fn session_cookie_is_valid_only_at_its_host_name_and_from_its_client() {
    let gateway = TestFrontend::new().await;
    let login = BASE64_STANDARD.encode(format!("c1:{}", gateway.token));
    let basic = format!("authorization: Basic {login}");

    let signed_in = send(gateway.host_name("erp"), "GET /", &[&basic]).await;
    let (pair, _) = signed_in.header("set-cookie").split_once(';').unwrap();
    let cookie = format!("cookie: {pair}");

    let accepted = send(gateway.host_name("erp"), "GET /", &[&cookie]).await;
    accepted.assert_contains("warren-caller: c1\r\n");
    accepted.assert_lacks("warren-session=");

    let mut other_client = gateway.host_name("erp");
    other_client.remote_addr = "192.0.2.7:1".parse().unwrap();
    for connection in [other_client, gateway.host_name("shop"), gateway.port("erp")] {
        let replayed = send(connection, "GET /", &[&cookie]).await;

        assert_eq!(replayed.outcome(), (401, "missing_token"));
    }
}

#[tokio::test]
async fn application_gets_the_callers_identity_but_no_token_or_forged_header() {
    let gateway = TestFrontend::new().await;
    let token = format!("warren-token: {}", gateway.token);
    let headers = [
        token.as_str(),
        "authorization: Key own",
        "x-forwarded-for: forged",
        "x-real-ip: forged",
        "warren.caller: forged",
        "transfer_encoding: forged",
    ];

    let reply = send(gateway.port("erp"), "GET /a?b", &headers).await;

    reply.assert_contains("get /a?b http/1.1\r\n");
    reply.assert_contains("host: erp.corp:8080\r\n");
    reply.assert_contains("authorization: key own\r\n");
    reply.assert_contains("warren-caller: c1\r\n");
    reply.assert_lacks("wrn_");
    reply.assert_lacks("forged");

    // A client on the gateway's loopback must not look local at the site.
    reply.assert_contains("x-forwarded-for: 247.0.0.1\r\n");
}
