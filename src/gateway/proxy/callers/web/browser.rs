//! Applies the browser rules of `warren_protocols::http` to a connection, and issues session cookies.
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
use warren_core::admission::source_of;
use warren_identity::BrowserSession;
use warren_net::sampled;
use warren_protocols::http::{BrowserPolicy, CookieScope, Credential, Origin};
use warren_store::clock::now_s;

use super::{Aim, Visit};
use crate::{ends, metrics::refused_call};

/// Browsers let no other host set a cookie whose name starts with `__Host-`.
const SESSION_COOKIE: &str = "__Host-warren-session";
/// Lifetime of a session cookie, in seconds. Only the token renews it, so a stolen cookie cannot be kept alive.
const SESSION_LIFETIME_S: u64 = 3_600;

impl Visit {
    pub(super) fn cookie_scope(&self, origin: &Origin) -> CookieScope {
        let resource = || format!("{}-{}", self.wanted.group, self.wanted.resource);
        if self.name.is_some() || self.is_known && !origin.is_address_or_localhost() {
            CookieScope::OwnHost
        } else if self.shares_host_with_customers {
            CookieScope::All(resource())
        } else {
            CookieScope::HttpOnly(resource())
        }
    }

    /// Refuses a request that reached this resource's port under another resource's host name. The gateway's certificate is valid
    /// for that name on every port, and browsers would send that resource's cookies.
    pub(super) fn refuse_foreign_host(&self, origin: &Origin) -> Option<Response<Body>> {
        let (domain, host) = (self.services().resolver.domain.as_ref()?, origin.host());
        if self.name.is_some() || !domain.is_reserved(host) {
            return None;
        }
        let group = self.wanted.group;
        let own = domain.host(group, &self.services().resolver.registry.label(group), &self.wanted.resource);
        let text = "this hostname does not belong to the resource on this port";
        (host != own).then(|| self.refuse(StatusCode::MISDIRECTED_REQUEST, "host_mismatch", text))
    }

    /// Refuses a request that a browser may have sent on behalf of another origin.
    pub(super) fn refuse_browser<B>(
        &self,
        request: &Request<B>,
        aim: &Aim,
        credential: Credential,
    ) -> Option<Response<Body>> {
        let policy = BrowserPolicy {
            ports: &self.ports,
            is_protected: if self.is_known { aim.is_privileged } else { aim.wants_token },
            shares_host_with_customers: self.shares_host_with_customers
                && !aim.is_folder
                && !aim.has_commands,
        };
        // The connection is already authenticated, so a token in the request proves nothing about its sender.
        let credential = if self.is_known { Credential::Missing } else { credential };
        let refusal =
            aim.faces.check_browser(request.method(), request.headers(), credential, policy).err()?;
        Some(self.refuse(refusal.status(), refusal.reason(), &refusal.to_string()))
    }

    /// Returns the session in the request's cookie, if the cookie is valid here.
    pub(super) fn read_session(&self, headers: &HeaderMap, origin: &Origin) -> Option<BrowserSession> {
        self.name.as_ref()?;
        let lines = headers.get_all(header::COOKIE).into_iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = cookies.find_map(|cookie| {
            cookie.trim_ascii().strip_prefix(SESSION_COOKIE.as_bytes())?.strip_prefix(b"=")
        })?;
        self.frontend.cookie_key.open(str::from_utf8(value).ok()?, &self.audience(origin), now_s())
    }

    /// Returns a `Set-Cookie` value for a caller that sent its token with Basic authentication, unless `current` is still fresh.
    /// The cookie keeps the caller signed in when the application needs `Authorization` for itself.
    pub(super) fn issue_session(
        &self,
        token_hash: [u8; 32],
        current: Option<BrowserSession>,
        origin: &Origin,
    ) -> Option<HeaderValue> {
        self.name.as_ref()?;
        let now_s = now_s();
        let is_fresh = |session: BrowserSession| {
            session.token_hash == token_hash && session.expires_s > now_s + SESSION_LIFETIME_S / 2
        };
        if current.is_some_and(is_fresh) {
            return None;
        }
        let session = BrowserSession { token_hash, expires_s: now_s + SESSION_LIFETIME_S };
        let value = self.frontend.cookie_key.seal(&session, &self.audience(origin))?;
        format!("{SESSION_COOKIE}={value}; Path=/; Secure; HttpOnly; SameSite=Lax").parse().ok()
    }

    /// The client's network is included so that a stolen cookie is useless elsewhere.
    fn audience(&self, origin: &Origin) -> String {
        format!(
            "{} {} {} {}",
            self.wanted.group,
            self.wanted.resource,
            origin.url(),
            source_of(self.from.ip())
        )
    }

    pub(super) fn refuse(&self, status: StatusCode, reason: &'static str, text: &str) -> Response<Body> {
        refused_call(reason);
        sampled!(info, remote_addr = %self.from, resource = self.wanted.resource.as_str(), reason, "request rejected");
        self.services().dispatcher.sessions().reject(Some(&self.wanted), self.from, reason, text);
        ends::refused(status, reason, text)
    }
}
