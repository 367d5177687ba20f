//! The agent's read-only status page, which shows its view of the group even when no gateway is
//! reachable.
//!
//! The page is served over plain HTTP on the metrics address, and reuses the console's scripts and
//! styles.

use std::net::{IpAddr, SocketAddr};

use axum::{
    Extension, Json, Router,
    extract::{Request, State},
    http::{StatusCode, header, uri::Authority},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use warren_agent::StatusSource;
use warren_agent_config::StatusPageAccess;
use warren_gateway::console::{asset_route, file_route};

const PAGE: &str = include_str!("status_page/index.html");
const SCRIPT: &str = include_str!("status_page/site.js");
const STARTING: (StatusCode, &str) = (StatusCode::SERVICE_UNAVAILABLE, "the agent is starting\n");

/// The remote address of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientAddr(pub(crate) SocketAddr);

pub(crate) fn router(site: StatusSource) -> Router {
    Router::new()
        .route("/", file_route("index.html", PAGE))
        .route("/index.html", file_route("index.html", PAGE))
        .route("/site.js", file_route("site.js", SCRIPT))
        .route("/dom.js", asset_route("dom.js"))
        .route("/tables.js", asset_route("tables.js"))
        .route("/i18n.js", asset_route("i18n.js"))
        .route("/languages.js", asset_route("languages.js"))
        .route("/style.css", asset_route("style.css"))
        .route("/icon.svg", asset_route("icon.svg"))
        .merge(data_router(site.clone()))
        .layer(from_fn_with_state(site, check_access))
}

/// Returns the routes for the agent's status as JSON. They do not check access.
pub(crate) fn data_router(site: StatusSource) -> Router {
    Router::new()
        .route("/status", get(serve_status))
        .route("/group", get(serve_group))
        .route("/config", get(serve_config))
        .with_state(site)
}

async fn serve_status(State(site): State<StatusSource>) -> Response {
    Json(site.status()).into_response()
}

async fn serve_group(State(site): State<StatusSource>) -> Response {
    match site.reader() {
        Some(agent) => Json(agent.group_status()).into_response(),
        None => STARTING.into_response(),
    }
}

async fn serve_config(State(site): State<StatusSource>) -> Response {
    match site.reader() {
        Some(agent) => Json(agent.config_status()).into_response(),
        None => STARTING.into_response(),
    }
}

async fn check_access(
    State(site): State<StatusSource>,
    Extension(ClientAddr(peer)): Extension<ClientAddr>,
    request: Request,
    next: Next,
) -> Response {
    let access = site.page_access();
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());

    match denial_reason(access, peer.ip(), host.unwrap_or_default()) {
        None => next.run(request).await,
        Some(reason) if access == StatusPageAccess::Off => {
            (StatusCode::NOT_FOUND, reason).into_response()
        }
        Some(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
    }
}

fn denial_reason(page: StatusPageAccess, peer: IpAddr, host: &str) -> Option<&'static str> {
    match page {
        StatusPageAccess::Off => Some(
            "the status page is disabled; set `status_page: local` in the agent's config file to enable it\n",
        ),
        StatusPageAccess::Local if !peer.to_canonical().is_loopback() => Some(
            "the status page is only available on the agent's host; set `status_page: public` in the \
             agent's config file to allow remote access\n",
        ),
        StatusPageAccess::Local if !is_loopback_host(host) => {
            Some("invalid Host header; use localhost or 127.0.0.1\n")
        }
        StatusPageAccess::Public if !is_ip_or_unqualified_host(host) => {
            Some("invalid Host header; use an IP address or an unqualified hostname\n")
        }
        StatusPageAccess::Local | StatusPageAccess::Public => None,
    }
}

/// Returns whether a `Host` header names this machine by `localhost` or a loopback address. This
/// guards against DNS rebinding, which on some networks also works with unqualified names.
fn is_loopback_host(host: &str) -> bool {
    host_name(host).is_some_and(|name| {
        name.eq_ignore_ascii_case("localhost")
            || name
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
    })
}

fn is_ip_or_unqualified_host(host: &str) -> bool {
    host_name(host).is_some_and(|name| !name.contains('.') || name.parse::<IpAddr>().is_ok())
}

fn host_name(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok()?;
    Some(authority.host().trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_depends_on_setting_peer_and_host_header() {
        let local: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
        let remote: IpAddr = "10.0.0.7".parse().unwrap();
        let is_allowed = |page, peer, host| denial_reason(page, peer, host).is_none();
        for host in ["localhost:9100", "127.0.0.1:9100", "[::1]:9100"] {
            assert!(is_allowed(StatusPageAccess::Local, local, host), "{host}");
            assert!(is_allowed(StatusPageAccess::Public, remote, host), "{host}");
            assert!(!is_allowed(StatusPageAccess::Local, remote, host), "{host}");
            assert!(!is_allowed(StatusPageAccess::Off, local, host), "{host}");
        }
        for host in ["agent-1:9100", "10.0.0.7:9100"] {
            assert!(is_allowed(StatusPageAccess::Public, remote, host), "{host}");
            assert!(!is_allowed(StatusPageAccess::Local, local, host), "{host}");
        }
        for host in [
            "evil.example.com",
            "127.0.0.1.evil.example.com:9100",
            "",
            "a b",
        ] {
            assert!(!is_allowed(StatusPageAccess::Local, local, host), "{host}");
            assert!(
                !is_allowed(StatusPageAccess::Public, remote, host),
                "{host}"
            );
        }
    }
}
