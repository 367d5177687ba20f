//! Serves the web console, a set of static files that call the REST API with the user's token.

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
            REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{IntoResponse, Redirect, Response},
    routing::{MethodRouter, any, get},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::bearer_secret;

use crate::AdminContext;

/// The `Content-Security-Policy` header, which allows no third-party content and no framing.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        [$(($name, include_str!(concat!("console/", $name)))),+]
    };
}

const INDEX: &str = "index.html";

/// The name and content of each file. The index page comes first.
const FILES: &[(&str, &str)] = &files![
    "index.html",
    "api.js",
    "browser-session.js",
    "dom.js",
    "help.js",
    "i18n.js",
    "icon.svg",
    "languages.js",
    "live.js",
    "main.js",
    "overview.js",
    "router.js",
    "search.js",
    "sidebar.js",
    "sign-in.js",
    "style.css",
    "tables.js",
    "user.js",
    "access/availability.js",
    "access/caller-form.js",
    "access/callers.js",
    "access/credentials.js",
    "access/customer.js",
    "access/customers.js",
    "access/lock-actions.js",
    "access/locks.js",
    "access/resource-picker.js",
    "access/scopes.js",
    "access/tokens.js",
    "access/users.js",
    "agents/add-agent.js",
    "agents/agent-actions.js",
    "agents/agent.js",
    "agents/agents.js",
    "agents/log.js",
    "groups/config-history.js",
    "groups/config.js",
    "groups/events.js",
    "groups/group-agents.js",
    "groups/group-data.js",
    "groups/group-resources.js",
    "groups/group-settings.js",
    "groups/group-table.js",
    "groups/group.js",
    "groups/groups.js",
    "groups/peer-links.js",
    "groups/problems.js",
    "groups/topology.js",
    "groups/traffic.js",
    "operations/audit-text.js",
    "operations/audit.js",
    "operations/gateways.js",
    "operations/notifications.js",
    "operations/updates.js",
    "operations/webhook-actions.js",
    "operations/webhook.js",
    "operations/webhooks.js",
    "resources/client-commands.js",
    "resources/connect.js",
    "resources/resource-actions.js",
    "resources/resource-fields.js",
    "resources/resource-form.js",
    "resources/resource-health.js",
    "resources/resource-request.js",
    "resources/resource.js",
    "resources/resources.js",
    "secrets/hpke.js",
    "secrets/seal.js",
    "secrets/sealing-key.js",
    "secrets/secret-form.js",
    "secrets/secrets.js",
    "secrets/site-key-pins.js",
    "sessions/session-chart.js",
    "sessions/session-path.js",
    "sessions/session-table.js",
    "sessions/session-timeline.js",
    "sessions/session.js",
    "sessions/sessions.js",
    "ui/chart.js",
    "ui/dialog.js",
    "ui/diff-view.js",
    "ui/export.js",
    "ui/form-parts.js",
    "ui/forms.js",
    "ui/icons.js",
    "ui/layout.js",
    "ui/line-diff.js",
    "ui/menu.js",
    "ui/metadata.js",
    "ui/paged-list.js",
    "ui/rates.js",
    "ui/state-filter.js",
    "ui/time-range.js",
    "ui/yaml-editor.js",
];

pub(super) fn router(sign_in_url: Option<&str>) -> Router {
    let index = render_index(sign_in_url.map(|url| ("login", url)).as_slice());
    let mut router = Router::new()
        .route("/console/", file_route(INDEX, index))
        .route(
            "/console/{*path}",
            any(async || (StatusCode::NOT_FOUND, "not found\n")),
        );
    for path in ["/", "/console", "/console/index.html"] {
        router = router.route(path, get(async || Redirect::temporary("/console/")));
    }
    for &(name, content) in FILES.iter().filter(|(name, _)| *name != INDEX) {
        router = router.route(&format!("/console/{name}"), file_route(name, content));
    }
    router
}

/// Serves what sample commands need: the gateway's URL and, unless callers get a public
/// certificate, its CA certificate. Neither is secret.
pub(super) fn gateway_router(context: &AdminContext) -> Router {
    Router::new()
        .route("/console/gateway", get(describe_gateway))
        .with_state(context.clone())
}

async fn describe_gateway(State(context): State<AdminContext>) -> impl IntoResponse {
    let config = &context.config;
    let ca = if config.has_public_certificate() {
        None
    } else {
        Some(context.ca.current().bundle_pem())
    };

    let body = serde_json::json!({"url": config.url().to_string(), "ca": ca});
    ([(CONTENT_TYPE, "application/json")], body.to_string())
}

/// Renders the index page with a `<meta name="warren-NAME">` element for each name and value in
/// `meta`.
pub(super) fn index_page_response(meta: &[(&str, &str)]) -> Response {
    static_response(INDEX, render_index(meta), "no-store")
}

fn render_index(meta: &[(&str, &str)]) -> String {
    let (_, index) = FILES[0];
    let mut page = index.to_owned();
    for (name, content) in meta {
        let content = escape_attribute(content);
        let tag = format!("  <meta name=\"warren-{name}\" content=\"{content}\">\n</head>");
        page = page.replacen("</head>", &tag, 1);
    }
    page
}

/// Escapes `text` for a double-quoted HTML attribute.
fn escape_attribute(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('"', "&quot;")
        .replace('<', "&lt;")
}

/// Serves one of the console's files by name, for other pages that reuse it. An unknown name has no
/// content.
pub fn asset_route(name: &'static str) -> MethodRouter {
    let file = FILES.iter().find(|(file_name, _)| *file_name == name);
    file_route(name, file.map_or("", |&(_, content)| content))
}

/// Serves a static file with an entity tag. Browsers must revalidate it, because an upgrade changes
/// it.
pub fn file_route(name: &'static str, content: impl AsRef<str> + Into<Bytes>) -> MethodRouter {
    let tag = format!(
        "\"{:.22}\"",
        URL_SAFE_NO_PAD.encode(bearer_secret::hash_secret(content.as_ref()))
    );
    let content: Bytes = content.into();

    get(move |headers: HeaderMap| async move {
        // A proxy that compresses the file makes the tag weak, which still matches (RFC 9110,
        // section 13.1.2).
        let is_cached = headers
            .get_all(IF_NONE_MATCH)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .any(|list| list.contains(tag.as_str()));
        let (status, body) = if is_cached {
            (StatusCode::NOT_MODIFIED, Bytes::new())
        } else {
            (StatusCode::OK, content)
        };

        (
            status,
            [(ETAG, tag)],
            static_response(name, body, "no-cache"),
        )
    })
}

/// Builds the response for a static file, with its content type and security headers.
fn static_response(
    name: &str,
    content: impl IntoResponse,
    cache_control: &'static str,
) -> Response {
    let content_type = match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "json")) => "application/json",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };

    let headers: [(HeaderName, _); 5] = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, cache_control),
    ]
    .map(|(name, value)| (name, HeaderValue::from_static(value)));
    (headers, content).into_response()
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        path::{Path, PathBuf},
    };

    use axum::{
        body::{Body, to_bytes},
        http::{Request, header::LOCATION},
    };
    use tower::ServiceExt;

    use super::*;

    async fn fetch(path: &str, tag: &str) -> Response {
        let request = Request::get(path)
            .header(IF_NONE_MATCH, tag)
            .body(Body::empty())
            .unwrap();
        router(None).oneshot(request).await.unwrap()
    }

    #[tokio::test]
    async fn unchanged_file_is_not_sent_again() {
        let tag = fetch("/console/api.js", "").await.headers()[ETAG]
            .to_str()
            .unwrap()
            .to_owned();
        let unchanged = fetch("/console/api.js", &format!("\"other\", W/{tag}")).await;
        assert_eq!(unchanged.status(), StatusCode::NOT_MODIFIED);
        assert!(
            to_bytes(unchanged.into_body(), usize::MAX)
                .await
                .unwrap()
                .is_empty()
        );
        assert_eq!(
            fetch("/console/main.js", &tag).await.status(),
            StatusCode::OK
        );
    }

    #[tokio::test]
    async fn other_spellings_of_the_address_redirect() {
        for path in ["/", "/console", "/console/index.html"] {
            assert_eq!(fetch(path, "").await.headers()[LOCATION], "/console/");
        }
    }

    fn list_files(dir: &Path) -> Vec<PathBuf> {
        let paths = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .flat_map(|path| {
                if path.is_dir() {
                    list_files(&path)
                } else {
                    vec![path]
                }
            })
            .collect()
    }

    #[test]
    fn every_file_is_served() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let mut on_disk = list_files(&dir);
        let mut served: Vec<_> = FILES.iter().map(|(name, _)| dir.join(name)).collect();
        on_disk.sort();
        served.sort();
        assert_eq!(served, on_disk);
    }

    #[test]
    fn meta_values_are_html_escaped() {
        let page = render_index(&[("problem", "\"><script>&"), ("login", "https://a/b")]);
        assert!(
            page.contains(r#"<meta name="warren-problem" content="&quot;>&lt;script>&amp;">"#),
            "{page}"
        );
        assert!(
            page.contains(r#"<meta name="warren-login" content="https://a/b">"#),
            "{page}"
        );
        assert_eq!(FILES[0].0, INDEX);
    }
}
