//! Applies the browser rules of `warren_protocols::http` to a connection, and issues session
//! cookies.
//!
//! | Endpoint | Session cookie | Renamed application cookies | Pages |
//! |---|---|---|---|
//! | The resource's host name | Yes | None | Allowed |
//! | A port, on a gateway with one customer | No | `HttpOnly` | Allowed |
//! | A port, on a gateway with several customers | No | All | Refused, and sandboxed in case a browser goes unrecognized |
//! | A local port of `warren connect` | No | `HttpOnly` | Allowed |
//!
//! Folders and commands are sandboxed at every endpoint.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header},
};
use warren_core::config::ResourceType;
use warren_core::limits::preauth_admission::client_source_address;
use warren_fleet::{client::error_response::rejection_response, metrics::count_rejected_request};
use warren_identity::BrowserSession;
use warren_net::sampled;
use warren_protocols::http::{
    BrowserPolicy, BrowserRefusal, CookieScope, CredentialKind, Origin, answer_preflight,
    is_from_allowed_origin,
};

use super::{HttpConnection, RequestPolicy};

/// Name of the session cookie. Browsers let no other host set a cookie whose name starts with
/// `__Host-`.
const SESSION_COOKIE: &str = "__Host-warren-session";
/// Lifetime of a session cookie, in seconds. Renewing the cookie requires the caller's token, so a
/// stolen cookie cannot be kept alive.
const SESSION_LIFETIME_S: u64 = 3_600;

impl HttpConnection {
    pub(super) fn cookie_scope(&self, origin: &Origin) -> CookieScope {
        if self.server_name.is_some()
            || self.is_preauthenticated && !origin.is_address_or_localhost()
        {
            return CookieScope::OwnHost;
        }

        let resource = format!("{}-{}", self.resource_key.group, self.resource_key.resource);
        if self.shares_host_with_customers {
            CookieScope::All(resource)
        } else {
            CookieScope::HttpOnly(resource)
        }
    }

    /// Refuses a request to this resource's port whose `Host` names another resource. The gateway's
    /// certificate is valid for that host name on every port, so browsers would send the other
    /// resource's cookies to this one.
    pub(super) fn reject_other_resource_host(&self, origin: &Origin) -> Option<Response<Body>> {
        let domain = self.services().resolver.domain.as_ref()?;
        let host = origin.host();
        if self.server_name.is_some() || !domain.is_reserved(host) {
            return None;
        }

        let group = self.resource_key.group;
        let label = self
            .services()
            .resolver
            .registry
            .directory()
            .group_label(group);
        let own = domain.resource_host(
            group,
            &label,
            &self.resource_key.resource,
            ResourceType::Http,
        );
        if host == own {
            return None;
        }

        let text = "this hostname does not belong to the resource on this port";
        Some(self.reject(StatusCode::MISDIRECTED_REQUEST, "host_mismatch", text))
    }

    /// Refuses a request that a browser may have sent on behalf of another origin, unless the resource
    /// allows that origin. Also answers such an origin's preflight request, if it cannot be forwarded.
    pub(super) fn enforce_browser_policy<B>(
        &self,
        request: &Request<B>,
        policy: &RequestPolicy,
        credential: CredentialKind,
    ) -> Option<Response<Body>> {
        let rules = BrowserPolicy {
            ports: &self.ports,
            is_protected: if self.is_preauthenticated {
                policy.is_privileged
            } else {
                policy.requires_token
            },
            shares_host_with_customers: self.shares_host_with_customers
                && !policy.is_folder()
                && !policy.has_commands(),
        };
        // The connection is already authenticated, so a token in the request proves nothing about
        // its sender.
        let credential = if self.is_preauthenticated {
            CredentialKind::Missing
        } else {
            credential
        };
        let refusal = policy
            .rewriter
            .check_browser(request.method(), request.headers(), credential, rules)
            .err()?;

        let is_excepted = refusal == BrowserRefusal::CrossOrigin
            && is_from_allowed_origin(request, &policy.allowed_origins);
        if !is_excepted {
            return Some(self.reject(refusal.status(), refusal.reason(), &refusal.to_string()));
        }

        // The application answers every preflight request that needs no token to reach it.
        if !policy.requires_token || self.is_preauthenticated {
            return None;
        }
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = answer_preflight(request, &policy.allowed_origins)?;
        *response.status_mut() = StatusCode::NO_CONTENT;
        Some(response)
    }

    /// Returns the session in the request's cookie, if the cookie is valid here.
    pub(super) fn read_session_cookie(
        &self,
        headers: &HeaderMap,
        origin: &Origin,
    ) -> Option<BrowserSession> {
        self.server_name.as_ref()?;
        let lines = headers.get_all(header::COOKIE).into_iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = cookies.find_map(|cookie| {
            cookie
                .trim_ascii()
                .strip_prefix(SESSION_COOKIE.as_bytes())?
                .strip_prefix(b"=")
        })?;
        self.frontend.cookie_key.open(
            str::from_utf8(value).ok()?,
            &self.cookie_audience(origin),
            self.frontend.services.authenticator.now_s(),
        )
    }

    /// Returns a `Set-Cookie` value for a caller that sent its token with Basic authentication, or
    /// `None` if its `current` session cookie is still fresh. The cookie keeps the caller signed in
    /// when the application uses the `Authorization` header for its own purposes.
    pub(super) fn issue_session_cookie(
        &self,
        token_hash: [u8; 32],
        current: Option<BrowserSession>,
        origin: &Origin,
    ) -> Option<HeaderValue> {
        self.server_name.as_ref()?;

        let now_s = self.frontend.services.authenticator.now_s();
        if let Some(current) = current
            && current.token_hash == token_hash
            && current.expires_s > now_s + SESSION_LIFETIME_S / 2
        {
            return None;
        }

        let session = BrowserSession {
            token_hash,
            expires_s: now_s + SESSION_LIFETIME_S,
        };
        let value = self
            .frontend
            .cookie_key
            .seal(&session, &self.cookie_audience(origin))?;
        format!("{SESSION_COOKIE}={value}; Path=/; Secure; HttpOnly; SameSite=Lax")
            .parse()
            .ok()
    }

    /// Returns the string that a session cookie is bound to: the resource, the origin and the
    /// client's network. A stolen cookie is therefore useless from another network.
    fn cookie_audience(&self, origin: &Origin) -> String {
        let key = &self.resource_key;
        let source = client_source_address(self.remote_addr.ip());
        format!("{} {} {} {source}", key.group, key.resource, origin.url())
    }

    pub(super) fn reject(
        &self,
        status: StatusCode,
        reason: &'static str,
        text: &str,
    ) -> Response<Body> {
        count_rejected_request(reason);
        sampled!(info, remote_addr = %self.remote_addr, resource = self.resource_key.resource.as_str(), reason, "request rejected");
        let sessions = &self.services().dispatcher.sessions;
        sessions.record_rejection(Some(&self.resource_key), self.remote_addr, reason, text);
        rejection_response(status, reason, text)
    }
}
