//! Serves the web console, a set of static files that call the REST API with the user's token.

use axum::{
    Router,
    body::Bytes,
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY,
            X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{IntoResponse, Redirect, Response},
    routing::{MethodRouter, any, get},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::bearer_secret;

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
    "add-agent.js",
    "agent-actions.js",
    "agent.js",
    "api.js",
    "audit-text.js",
    "audit.js",
    "browser-session.js",
    "caller-form.js",
    "callers.js",
    "chart.js",
    "client-commands.js",
    "config-history.js",
    "config.js",
    "connect.js",
    "credentials.js",
    "customers.js",
    "diagnosis.js",
    "dialog.js",
    "diff-view.js",
    "dom.js",
    "drill.js",
    "events.js",
    "export.js",
    "fixes.js",
    "form-parts.js",
    "forms.js",
    "gateways.js",
    "group-agents.js",
    "group-data.js",
    "group-resources.js",
    "group-settings.js",
    "group-table.js",
    "group.js",
    "groups.js",
    "help.js",
    "hpke.js",
    "i18n.js",
    "icon.svg",
    "icons.js",
    "languages.js",
    "layout.js",
    "line-diff.js",
    "live.js",
    "log.js",
    "main.js",
    "menu.js",
    "metadata.js",
    "notifications.js",
    "overview.js",
    "paged-list.js",
    "peer-links.js",
    "problems.js",
    "rates.js",
    "resource-actions.js",
    "resource-fields.js",
    "resource-form.js",
    "resource-health.js",
    "resource-picker.js",
    "resource-request.js",
    "resource.js",
    "router.js",
    "scopes.js",
    "seal.js",
    "sealing-key.js",
    "secret-form.js",
    "secrets.js",
    "session-chart.js",
    "session-path.js",
    "session-table.js",
    "session-timeline.js",
    "session.js",
    "sessions.js",
    "sidebar.js",
    "sign-in.js",
    "site-key-pins.js",
    "style.css",
    "tables.js",
    "time-range.js",
    "tokens.js",
    "topology.js",
    "traffic.js",
    "user.js",
    "users.js",
    "webhook-actions.js",
    "webhook.js",
    "webhooks.js",
    "yaml-editor.js",
];

pub(super) fn router(sign_in_url: Option<&str>) -> Router {
    let index = render_index(sign_in_url.map(|url| ("login", url)).as_slice());
    let mut router = Router::new()
        .route("/console/", file_route(INDEX, index))
        .route("/console/{*path}", any(async || (StatusCode::NOT_FOUND, "not found\n")));
    for path in ["/", "/console", "/console/index.html"] {
        router = router.route(path, get(async || Redirect::temporary("/console/")));
    }
    for &(name, content) in FILES.iter().filter(|(name, _)| *name != INDEX) {
        router = router.route(&format!("/console/{name}"), file_route(name, content));
    }
    router
}

/// Renders the index page with a `<meta name="warren-NAME">` element for each name and value in `meta`.
pub(super) fn index_page_response(meta: &[(&str, &str)]) -> Response {
    static_response(INDEX, render_index(meta), "no-store")
}

fn render_index(meta: &[(&str, &str)]) -> String {
    let escape = |text: &str| text.replace('&', "&amp;").replace('"', "&quot;").replace('<', "&lt;");
    let meta = meta.iter().map(|(name, content)| {
        format!("  <meta name=\"warren-{name}\" content=\"{}\">\n</head>", escape(content))
    });
    let (_, index) = FILES[0];
    meta.fold(index.to_owned(), |page, meta| page.replacen("</head>", &meta, 1))
}

/// Serves one of the console's files by name, for other pages that reuse it. An unknown name has no content.
pub fn asset_route(name: &'static str) -> MethodRouter {
    let file = FILES.iter().find(|(file_name, _)| *file_name == name);
    file_route(name, file.map_or("", |&(_, content)| content))
}

/// Serves a static file with an entity tag. Browsers must revalidate it, because an upgrade changes it.
pub fn file_route(name: &'static str, content: impl AsRef<str> + Into<Bytes>) -> MethodRouter {
    let tag = format!("\"{:.22}\"", URL_SAFE_NO_PAD.encode(bearer_secret::hash_secret(content.as_ref())));
    let content: Bytes = content.into();
    get(move |headers: HeaderMap| async move {
        // A proxy that compresses the file makes the tag weak, which still matches (RFC 9110, section 13.1.2).
        let mut lists = headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
        let (status, body) = match lists.any(|list| list.contains(tag.as_str())) {
            true => (StatusCode::NOT_MODIFIED, Bytes::new()),
            false => (StatusCode::OK, content),
        };
        (status, [(ETAG, tag)], static_response(name, body, "no-cache"))
    })
}

/// Builds the response for a static file, with its content type and security headers.
fn static_response(name: &str, content: impl IntoResponse, cache_control: &'static str) -> Response {
    let content_type = match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "json")) => "application/json",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let header = |name: HeaderName, value| (name, HeaderValue::from_static(value));
    let headers = [
        header(CONTENT_TYPE, content_type),
        header(CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        header(X_CONTENT_TYPE_OPTIONS, "nosniff"),
        header(REFERRER_POLICY, "no-referrer"),
        header(CACHE_CONTROL, cache_control),
    ];
    (headers, content).into_response()
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use axum::{
        body::{Body, to_bytes},
        http::{Request, header::LOCATION},
    };
    use tower::ServiceExt;

    use super::*;

    async fn fetch(path: &str, tag: &str) -> Response {
        let request = Request::get(path).header(IF_NONE_MATCH, tag).body(Body::empty()).unwrap();
        router(None).oneshot(request).await.unwrap()
    }

    #[tokio::test]
    async fn unchanged_file_is_not_sent_again() {
        let tag = fetch("/console/api.js", "").await.headers()[ETAG].to_str().unwrap().to_owned();
        let unchanged = fetch("/console/api.js", &format!("\"other\", W/{tag}")).await;
        assert_eq!(unchanged.status(), StatusCode::NOT_MODIFIED);
        assert!(to_bytes(unchanged.into_body(), usize::MAX).await.unwrap().is_empty());
        assert_eq!(fetch("/console/main.js", &tag).await.status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn other_spellings_of_the_address_redirect() {
        for path in ["/", "/console", "/console/index.html"] {
            assert_eq!(fetch(path, "").await.headers()[LOCATION], "/console/");
        }
    }

    #[test]
    fn every_file_is_served() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let mut on_disk: Vec<_> =
            fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        let mut served: Vec<_> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
        on_disk.sort();
        served.sort();
        assert_eq!(served, on_disk);
    }

    #[test]
    fn meta_values_are_html_escaped() {
        let page = render_index(&[("problem", "\"><script>&"), ("login", "https://a/b")]);
        assert!(page.contains(r#"<meta name="warren-problem" content="&quot;>&lt;script>&amp;">"#), "{page}");
        assert!(page.contains(r#"<meta name="warren-login" content="https://a/b">"#), "{page}");
        assert_eq!(FILES[0].0, INDEX);
    }
}
