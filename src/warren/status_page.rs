//! The agent's read-only status page, which shows its view of the group even when no gateway is reachable.
//!
//! The page is served over plain HTTP on the metrics address, and reuses the console's scripts and styles.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

use axum::{
    Extension, Json, Router,
    extract::{Request, State},
    http::{StatusCode, header, uri::Authority},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use warren_agent::{Sight, StatusPage};
use warren_gateway::console::{file, part};

const PAGE: &str = include_str!("status_page/index.html");
const SCRIPT: &str = include_str!("status_page/site.js");

/// The source of the page's data, set once the agent has started.
pub(crate) type Site = Arc<OnceLock<Sight>>;

/// The remote address of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer(pub(crate) SocketAddr);

pub(crate) fn router(site: Site) -> Router {
    Router::new()
        .route("/", get(async || file("index.html", PAGE, "no-cache")))
        .route("/site.js", get(async || file("site.js", SCRIPT, "no-cache")))
        .route("/dom.js", get(async || part("dom.js")))
        .route("/tables.js", get(async || part("tables.js")))
        .route("/i18n.js", get(async || part("i18n.js")))
        .route("/languages.js", get(async || part("languages.js")))
        .route("/style.css", get(async || part("style.css")))
        .route("/icon.svg", get(async || part("icon.svg")))
        .route("/group", get(async |Extension(sight): Extension<Sight>| Json(sight.group())))
        .route("/config", get(async |Extension(sight): Extension<Sight>| Json(sight.config())))
        .layer(from_fn_with_state(site, guard))
}

async fn guard(
    State(site): State<Site>,
    Extension(Peer(peer)): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(sight) = site.get().cloned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "the agent is starting\n").into_response();
    };
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    if let Some(why) = refusal(sight.page(), peer.ip(), host.unwrap_or_default()) {
        let is_off = matches!(sight.page(), StatusPage::Off);
        let status = if is_off { StatusCode::NOT_FOUND } else { StatusCode::FORBIDDEN };
        return (status, why).into_response();
    }
    request.extensions_mut().insert(sight);
    next.run(request).await
}

fn refusal(page: StatusPage, peer: IpAddr, host: &str) -> Option<&'static str> {
    match page {
        StatusPage::Off => Some(
            "the status page is disabled; set `status_page: local` in the agent's config file to enable it\n",
        ),
        StatusPage::Local if !peer.to_canonical().is_loopback() => Some(
            "the status page is only available on the agent's host; set `status_page: public` in the \
             agent's config file to allow remote access\n",
        ),
        StatusPage::Local if !is_loopback(host) => Some("invalid Host header; use localhost or 127.0.0.1\n"),
        StatusPage::Public if !is_own_name(host) => {
            Some("invalid Host header; use an IP address or an unqualified hostname\n")
        }
        StatusPage::Local | StatusPage::Public => None,
    }
}

/// Guards against DNS rebinding, which on some networks also works with unqualified names.
fn is_loopback(host: &str) -> bool {
    name_in(host).is_some_and(|name| {
        name.eq_ignore_ascii_case("localhost")
            || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    })
}

fn is_own_name(host: &str) -> bool {
    name_in(host).is_some_and(|name| !name.contains('.') || name.parse::<IpAddr>().is_ok())
}

fn name_in(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok()?;
    Some(authority.host().trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_machine_itself_may_look_unless_the_site_says_more() {
        let (near, far): (IpAddr, IpAddr) =
            ("::ffff:127.0.0.1".parse().unwrap(), "10.0.0.7".parse().unwrap());
        let may = |page, peer, host| refusal(page, peer, host).is_none();
        for host in ["localhost:9100", "127.0.0.1:9100", "[::1]:9100"] {
            assert!(may(StatusPage::Local, near, host), "{host}");
            assert!(may(StatusPage::Public, far, host), "{host}");
            assert!(!may(StatusPage::Local, far, host), "{host}");
            assert!(!may(StatusPage::Off, near, host), "{host}");
        }
        for host in ["agent-1:9100", "10.0.0.7:9100"] {
            assert!(may(StatusPage::Public, far, host), "{host}");
            assert!(!may(StatusPage::Local, near, host), "{host}");
        }
        for host in ["evil.example.com", "127.0.0.1.evil.example.com:9100", "", "a b"] {
            assert!(!may(StatusPage::Local, near, host), "{host}");
            assert!(!may(StatusPage::Public, far, host), "{host}");
        }
    }
}
