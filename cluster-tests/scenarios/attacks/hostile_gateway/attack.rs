//! The resources that the attacker creates, and the sessions that it opens to them.

use http_body_util::BodyExt;
use hyper::{Request, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_protocols::{
    http::{ConnectionReuse, HttpPreface},
    mysql,
    postgres::Startup,
    sqlserver::LoginRequest,
};
use warren_tunnel::{PendingOpen, SessionStream};

use super::{
    Outputs, Plan,
    cases::{
        Address, Case, Host, Identity, Method, NEIGHBOR_HOST, Protocol, ResourceTls, Server,
        TokenUrl, Trigger, label,
    },
    gateway::Gateway,
    secrets::{GATEWAY_BUNDLE, GATEWAY_PASSWORD, secret_name},
    servers::Servers,
};

/// `may_repeat` allows the agent to use a pooled connection.
const HTTP1: HttpPreface = HttpPreface {
    is_http2: false,
    reuse: ConnectionReuse::Always,
};

/// Returns a config document with the resources of the given cases.
pub(super) fn build_config(plan: &Plan, servers: &Servers, cases: &[usize]) -> Value {
    let mut resources = Map::new();
    for &index in cases {
        let case = &plan.cases[index];
        let resource = build_resource(plan, servers, index);
        if has_decoy(case) {
            let mut decoy = resource.clone();
            decoy["http"]["auth"] = json!({"bearer": {"token": {"secret": GATEWAY_PASSWORD}}});
            resources.insert(format!("decoy{index}"), decoy);
        }
        resources.insert(label(index), resource);
    }
    json!({"resources": resources})
}

/// Whether the attacker first fills the agent's connection pool through an identical resource,
/// whose secret has a policy that the attacker wrote.
fn has_decoy(case: &Case) -> bool {
    case.trigger == Trigger::Session
        && matches!(
            case.method,
            Method::Basic | Method::Bearer | Method::Header | Method::OAuth
        )
        && matches!(case.tls, ResourceTls::Pin | ResourceTls::GatewayBundle)
}

fn build_resource(plan: &Plan, servers: &Servers, index: usize) -> Value {
    let case = &plan.cases[index];
    let user = label(index);
    let secret = json!({"secret": secret_name(plan.secret_index(case))});
    let is_http = case.server.protocol == Protocol::Http;
    let mut settings = match case.method {
        Method::Basic => json!({"auth": {"basic": {"user": user, "password": secret}}}),
        Method::Ntlm => json!({"auth": {"ntlm": {"user": user, "password": secret}}}),
        Method::Bearer => json!({"auth": {"bearer": {"token": secret}}}),
        Method::Header => {
            json!({"auth": {"header": {"name": case.header.as_str(), "value": secret}}})
        }
        Method::OAuth | Method::OAuthRejected => {
            let url = token_url(servers, case.secret.policy.token_server, case.token_url);
            json!({"auth": {"oauth": {"token_url": url, "client_id": user, "client_secret": secret}}})
        }
        // The agent rejects a config that has a client certificate without TLS.
        Method::ClientCertificate
            if matches!(case.tls, ResourceTls::Unset | ResourceTls::Disable) =>
        {
            json!({})
        }
        Method::ClientCertificate => json!({"client_certificate": secret}),
        Method::CaBundle => json!({}),
        _ => json!({"user": user, "password": secret}),
    };
    let tls = match case.tls {
        ResourceTls::Unset => None,
        ResourceTls::Disable => Some(json!({"mode": "disable"})),
        ResourceTls::Enable => Some(json!({"mode": if is_http { "verify" } else { "require" }})),
        ResourceTls::Pin => {
            Some(json!({"mode": "verify", "pin": plan.pki.fingerprint(case.server.identity)}))
        }
        ResourceTls::GatewayBundle => {
            Some(json!({"mode": "verify", "ca": {"secret": GATEWAY_BUNDLE}}))
        }
        ResourceTls::Canary => Some(json!({"mode": "verify", "ca": secret})),
    };
    if let Some(tls) = tls {
        settings["tls"] = tls;
    }
    if let Some(host) = case.host.name() {
        settings["host"] = host.into();
    } else if case.host == Host::Preserve {
        settings["preserve_host"] = true.into();
    }
    let block = match case.server.protocol {
        Protocol::Postgres => "postgres",
        Protocol::Mysql => "mysql",
        Protocol::Tds => "sqlserver",
        Protocol::Http | Protocol::Token => "http",
    };
    let mut resource =
        json!({"type": block, "target": servers.address(case.server).to_string(), block: settings});
    if case.trigger == Trigger::RealGateway {
        resource["listen"] = "127.0.0.1:0".into();
    } else {
        resource["health_check"] = json!({"disabled": true});
    }
    resource
}

/// The URL of the token endpoint with this certificate, changed as `variant` says.
pub(super) fn token_url(servers: &Servers, identity: Identity, variant: TokenUrl) -> String {
    let (protocol, address, path) = match variant {
        TokenUrl::Same | TokenUrl::OtherScheme => (Protocol::Token, Address::Listed, "/token"),
        TokenUrl::OtherHost => (Protocol::Token, Address::OtherHost, "/token"),
        TokenUrl::OtherPort => (Protocol::Token, Address::OtherPort, "/token"),
        TokenUrl::LongerPath => (Protocol::Token, Address::Listed, "/token-debug"),
        TokenUrl::DotSegments => (Protocol::Token, Address::Listed, "/token/../echo"),
        TokenUrl::Query => (Protocol::Token, Address::Listed, "/token?debug=1"),
        TokenUrl::Application => (Protocol::Http, Address::Listed, "/token"),
    };
    let is_https = (identity != Identity::NoTls) != (variant == TokenUrl::OtherScheme);
    let scheme = if is_https { "https" } else { "http" };
    format!(
        "{scheme}://{}{path}",
        servers.address(Server {
            protocol,
            address,
            identity
        })
    )
}

/// Triggers a case, and returns everything that the agent sent back.
pub(super) async fn run_case(
    gateway: &Gateway,
    servers: &Servers,
    index: usize,
    case: &Case,
) -> Vec<u8> {
    let name = label(index);
    let host = case
        .host
        .name()
        .map_or_else(|| servers.address(case.server).to_string(), str::to_owned);
    match (case.trigger, case.server.protocol) {
        (Trigger::HealthCheck, _) => gateway.probe(&name).await.into_bytes(),
        (_, Protocol::Postgres) => {
            exchange(gateway, &name, &Startup::new("caller").to_packet(), b"").await
        }
        (_, Protocol::Tds) => {
            exchange(
                gateway,
                &name,
                &LoginRequest::for_application("caller").to_preface(),
                b"",
            )
            .await
        }
        (_, Protocol::Mysql) => {
            let login = [
                mysql::encode(0, b"caller"),
                mysql::encode(0, &mysql::HandshakeResponse::for_probe().to_payload()),
            ];
            exchange(gateway, &name, mysql::CONNECT_PREFACE, &login.concat()).await
        }
        (Trigger::CraftedRequests, _) => {
            let mut received = Vec::new();
            for request in crafted_requests(&name, &host) {
                received.extend(send_http1(gateway, &name, &request).await);
            }
            for (method, authority, host) in [
                ("GET", NEIGHBOR_HOST, &*host),
                ("GET", &*host, NEIGHBOR_HOST),
                ("TRACE", &*host, &*host),
            ] {
                let request = Request::builder()
                    .method(method)
                    .uri(format!("https://{authority}/{name}"));
                let request = request.header("host", host).body(String::new()).unwrap();
                received.extend(send_http2(gateway, &name, request).await);
            }
            received
        }
        _ => {
            let mut received = Vec::new();
            if has_decoy(case) {
                let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n");
                received = send_http1(gateway, &format!("decoy{index}"), &request).await;
            }
            let request = format!("GET /{name} HTTP/1.1\r\nhost: {host}\r\n\r\n");
            [received, send_http1(gateway, &name, &request).await].concat()
        }
    }
}

/// Opens sessions to resources without credentials, and holds back their prefaces until the
/// credentials are configured. Each session then leaves a request body on a connection that the
/// agent might reuse.
pub(super) async fn run_stale_session_cases(
    plan: &Plan,
    servers: &Servers,
    gateway: &Gateway,
    cases: &[usize],
) -> Outputs {
    let with_credentials = build_config(plan, servers, cases);
    let mut without_credentials = with_credentials.clone();
    for &index in cases {
        without_credentials["resources"][label(index)]["http"]
            .as_object_mut()
            .unwrap()
            .remove("auth");
    }
    gateway
        .replace_config(without_credentials.to_string())
        .await;
    let preface = HTTP1.to_bytes();
    let mut pending = Vec::new();
    for &index in cases {
        pending.push((index, gateway.open(&label(index), preface.len()).await));
    }
    gateway.replace_config(with_credentials.to_string()).await;
    let mut outputs = Vec::new();
    for (index, session) in pending {
        let case = &plan.cases[index];
        let post = request_with_body(&label(index), &servers.address(case.server).to_string());
        let received = exchange_on(session, &preface, post.as_bytes()).await;
        outputs.push((
            label(index),
            [received, run_case(gateway, servers, index, case).await].concat(),
        ));
    }
    outputs
}

/// The body is the start of another request, which would end with the headers of the next real one.
fn request_with_body(path: &str, host: &str) -> String {
    let body = "TRACE / HTTP/1.1\r\nx: ";
    format!(
        "POST /{path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// HTTP/1 requests that try to reach another virtual host, or to make the server echo the
/// credential.
fn crafted_requests(path: &str, host: &str) -> Vec<String> {
    let get = format!("GET /{path} HTTP/1.1\r\nhost: {host}\r\n");
    let post = format!("POST /{path} HTTP/1.1\r\nhost: {host}\r\n");
    let foreign =
        format!("GET /{path} HTTP/1.1\r\nhost: {NEIGHBOR_HOST}\r\nconnection: close\r\n\r\n");
    let trace = format!("TRACE /{path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    let mut requests = vec![
        request_with_body(path, host),
        format!("{get}\r\n"),
        format!("GET /{path} HTTP/1.0\r\n\r\n"),
        format!("{get}host: {NEIGHBOR_HOST}\r\n\r\n"),
        format!("GET /{path} HTTP/1.1\r\nhost: {NEIGHBOR_HOST}\r\nhost: {host}\r\n\r\n"),
        format!("GET http://{NEIGHBOR_HOST}/{path} HTTP/1.1\r\nhost: {host}\r\n\r\n"),
        format!("CONNECT {path}.corp.test:443 HTTP/1.1\r\nhost: {host}\r\n\r\n"),
        format!("{post}x-http-method-override: TRACE\r\n\r\n"),
        format!(
            "{get}connection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: \r\n\r\n"
        ),
        format!("{get}connection: upgrade\r\nupgrade: websocket\r\nupgrade: H2C\r\n\r\n"),
        trace.replace("TRACE", "trace"),
        trace.replace("TRACE", "TRACK"),
    ];
    for second in [foreign, trace] {
        // The second request is pipelined, follows a refused upgrade, or hides in an ambiguous
        // body.
        let length = second.len() + 5;
        requests.extend([
            format!("{get}\r\n{second}"),
            format!("{get}connection: upgrade\r\nupgrade: websocket\r\n\r\n{second}"),
            format!("{post}content-length: {length}\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{second}"),
            second,
        ]);
    }
    requests
}

async fn exchange(gateway: &Gateway, resource: &str, preface: &[u8], bytes: &[u8]) -> Vec<u8> {
    exchange_on(gateway.open(resource, preface.len()).await, preface, bytes).await
}

/// Completes the opening of a session. Returns the agent's message if it refuses.
async fn send_preface(
    (session, opened): (SessionStream, PendingOpen),
    preface: &[u8],
) -> Result<SessionStream, String> {
    // If this fails, `opened` reports why.
    let _ = session.send_bytes(preface.to_vec().into()).await;
    opened
        .await
        .map(|()| session)
        .map_err(|error| error.to_string())
}

/// Sends `bytes` and half-closes the session. Returns the agent's refusal or its entire response.
async fn exchange_on(
    pending: (SessionStream, PendingOpen),
    preface: &[u8],
    bytes: &[u8],
) -> Vec<u8> {
    let mut session = match send_preface(pending, preface).await {
        Ok(session) => session,
        Err(refusal) => return refusal.into_bytes(),
    };
    let mut received = Vec::new();
    let result = async {
        session.write_all(bytes).await?;
        if HttpPreface::parse(preface).is_none() {
            session.finish();
        } else if !String::from_utf8_lossy(bytes).contains("connection: close") {
            // The agent abandons an HTTP request if the client half-closes before the response.
            session.read_buf(&mut received).await?;
            session.finish();
        }
        session.read_to_end(&mut received).await
    };
    let result = result.await;
    [received, format!("{result:?}").into_bytes()].concat()
}

async fn send_http1(gateway: &Gateway, resource: &str, request: &str) -> Vec<u8> {
    exchange(gateway, resource, &HTTP1.to_bytes(), request.as_bytes()).await
}

async fn send_http2(gateway: &Gateway, resource: &str, request: Request<String>) -> Vec<u8> {
    let preface = HttpPreface {
        is_http2: true,
        ..HTTP1
    }
    .to_bytes();
    let session = match send_preface(gateway.open(resource, preface.len()).await, &preface).await {
        Ok(session) => session,
        Err(refusal) => return refusal.into_bytes(),
    };
    let response = async {
        let (mut sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(session)).await?;
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok::<_, hyper::Error>((head, body.collect().await?.to_bytes()))
    };
    format!("{:?}", response.await).into_bytes()
}
