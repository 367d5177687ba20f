//! Serves the web console, a set of static files that call the REST API with the user's token.

use std::sync::Arc;

use axum::{
    Router,
    http::{
        HeaderName, HeaderValue, StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{IntoResponse, Redirect, Response},
    routing::{any, get},
};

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
    "audit.js",
    "callers.js",
    "config.js",
    "connect.js",
    "dialog.js",
    "dom.js",
    "forms.js",
    "group.js",
    "groups.js",
    "help.js",
    "hpke.js",
    "i18n.js",
    "icon.svg",
    "icons.js",
    "languages.js",
    "layout.js",
    "live.js",
    "log.js",
    "main.js",
    "menu.js",
    "metadata.js",
    "notifications.js",
    "overview.js",
    "router.js",
    "seal.js",
    "secrets.js",
    "sessions.js",
    "sidebar.js",
    "sign-in.js",
    "style.css",
    "tables.js",
    "user.js",
];

pub(super) fn router(sign_in_url: Option<&str>) -> Router {
    let index: Arc<str> = render_index(sign_in_url.map(|url| ("login", url)).as_slice()).into();
    let mut router = Router::new()
        .route("/", get(async || Redirect::temporary("/console/")))
        .route("/console/", get(async move || static_response("index.html", index.to_string(), "no-cache")))
        .route("/console/{*path}", any(async || (StatusCode::NOT_FOUND, "not found\n")));
    for (name, content) in FILES.iter().copied().filter(|(name, _)| *name != INDEX) {
        // Browsers must revalidate, because the files change when the gateway is upgraded.
        let handler = get(async move || static_response(name, content, "no-cache"));
        router = router.route(&format!("/console/{name}"), handler);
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
pub fn serve_asset(name: &str) -> Response {
    let content =
        FILES.iter().copied().find(|(file_name, _)| *file_name == name).map_or("", |(_, content)| content);
    static_response(name, content, "no-cache")
}

/// Builds the response for a static file, with its content type and security headers.
pub fn static_response(name: &str, content: impl IntoResponse, cache_control: &'static str) -> Response {
    let content_type = match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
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

    use super::*;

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
