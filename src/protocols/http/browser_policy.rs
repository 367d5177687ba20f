//! Decides which requests from browsers may reach a resource.
//!
//! A browser attaches cookies and cached Basic credentials to requests that any page triggers, and
//! the pages of all customers are the same site to it, so `SameSite` does not help. The checks use
//! `Origin` (RFC 6454, section 7) and the W3C Fetch Metadata headers, which pages cannot forge.

use hyper::{
    HeaderMap, Method, StatusCode,
    header::{self, HeaderName},
    http::HeaderValue,
};
use thiserror::Error;

use super::OriginRewriter;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// How a request authenticates its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CredentialKind {
    /// The request has no credential.
    Missing,
    /// A cookie or Basic authentication, which browsers attach automatically.
    Ambient,
    /// A bearer token or a signature, which the sender had to know.
    Explicit,
}

/// What browsers may do at one endpoint of a resource.
#[derive(Debug, Clone, Copy)]
pub struct BrowserPolicy<'a> {
    /// The ports that `Host` may name. Empty if the gateway cannot know them.
    pub ports: &'a [u16],
    /// Whether a request must be authenticated, so that its response is private.
    pub is_protected: bool,
    /// Whether the endpoint serves an application on a host name that other customers' applications
    /// also use.
    pub shares_host_with_customers: bool,
}

/// Why a request that a browser may have sent is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum BrowserRefusal {
    #[error(
        "the port in the Host header is not this resource's port; connect to the resource directly, or send a bearer token"
    )]
    PortMismatch,
    #[error(
        "this gateway serves several customers, and browsers cannot keep its ports apart; open the resource at its own hostname, \
         or use `warren connect`"
    )]
    #[strum(serialize = "hostname_required")]
    HostNameRequired,
    #[error(
        "cross-origin request rejected; add the page's origin to the resource's allowed origins, or send a bearer token"
    )]
    #[strum(serialize = "origin_not_allowed")]
    CrossOrigin,
}

impl BrowserRefusal {
    /// Returns a stable identifier for metrics and the `Warren-Reason` header.
    pub fn reason(self) -> &'static str {
        self.into()
    }

    /// Returns the status of the response.
    pub const fn status(self) -> StatusCode {
        match self {
            Self::PortMismatch => StatusCode::MISDIRECTED_REQUEST,
            Self::HostNameRequired | Self::CrossOrigin => StatusCode::FORBIDDEN,
        }
    }
}

impl OriginRewriter {
    /// Checks a request before its caller is authenticated, so that a refused request never prompts
    /// for a token.
    ///
    /// # Errors
    ///
    /// Returns the first rule that the request violates.
    pub fn check_browser(
        &self,
        method: &Method,
        headers: &HeaderMap,
        credential: CredentialKind,
        policy: BrowserPolicy<'_>,
    ) -> Result<(), BrowserRefusal> {
        if credential == CredentialKind::Explicit {
            return Ok(());
        }

        // Browsers omit Fetch Metadata over plain HTTP, but mark navigations with
        // `Upgrade-Insecure-Requests`.
        let is_browser = headers.contains_key(FETCH_SITE)
            || headers.contains_key(header::UPGRADE_INSECURE_REQUESTS);
        if is_browser && policy.shares_host_with_customers {
            return Err(BrowserRefusal::HostNameRequired);
        }

        // An attacker who controls another port can serve a page there and then forward the port
        // here. The page would be same-origin.
        let is_ambient = credential == CredentialKind::Ambient;
        let is_own_port =
            policy.ports.is_empty() || policy.ports.iter().any(|port| self.public.has_port(*port));
        if !is_own_port && (is_ambient || is_browser && policy.is_protected) {
            return Err(BrowserRefusal::PortMismatch);
        }

        let changes_state = !method.is_safe() || headers.contains_key(header::UPGRADE);
        // Other pages may link to a private response, but not embed it or read it through the
        // application's CORS headers.
        let is_link = is_top_level_navigation(headers);
        let is_private_read = (is_ambient || policy.is_protected) && !is_link;
        if (changes_state || is_private_read) && self.is_cross_origin(headers) {
            return Err(BrowserRefusal::CrossOrigin);
        }

        Ok(())
    }

    /// Returns whether a page of another origin triggered the request.
    pub fn is_cross_origin(&self, headers: &HeaderMap) -> bool {
        let own = self.public.url();
        let is_same_origin = headers
            .get(FETCH_SITE)
            .is_some_and(|site| site == "same-origin");

        let has_other_origin = headers.get_all(header::ORIGIN).iter().any(|origin| {
            // `Referrer-Policy: no-referrer` makes a page's own forms send `Origin: null`.
            let is_own_form = is_same_origin && origin == "null";
            !is_own_form && !origin.as_bytes().eq_ignore_ascii_case(own.as_bytes())
        });
        let has_other_site = headers
            .get_all(FETCH_SITE)
            .iter()
            .any(|site| site != "same-origin" && site != "none");

        has_other_origin || has_other_site
    }
}

/// Returns whether the response replaces the page that triggered the request, as with a link.
pub(super) fn is_top_level_navigation(headers: &HeaderMap) -> bool {
    headers
        .get(FETCH_DEST)
        .is_some_and(|destination| destination == "document")
}

/// Makes browsers render a response in an opaque origin, without scripts or forms (CSP Level 3,
/// section 6.3.2). A directory index needs `allows_downloads` for its links to work.
pub fn sandbox_response(headers: &mut HeaderMap, allows_downloads: bool) {
    let policy = if allows_downloads {
        "sandbox allow-downloads"
    } else {
        "sandbox"
    };
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(policy),
    );
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
}

#[cfg(test)]
mod tests {
    use super::{BrowserRefusal::*, CredentialKind::*, *};
    use crate::http::Origin;

    const PROTECTED: BrowserPolicy<'static> = BrowserPolicy {
        ports: &[443],
        is_protected: true,
        shares_host_with_customers: false,
    };
    const OPEN: BrowserPolicy<'static> = BrowserPolicy {
        is_protected: false,
        ..PROTECTED
    };

    /// `request` is a method, followed by `name=value` for each header. The result must be the same
    /// in every host mode.
    #[allow(
        clippy::unwrap_in_result,
        reason = "malformed input is a bug in the test"
    )]
    fn check(
        request: &str,
        credential: CredentialKind,
        policy: BrowserPolicy<'_>,
    ) -> Option<BrowserRefusal> {
        let mut words = request.split(' ');
        let method: Method = words.next().unwrap_or_default().parse().unwrap();
        let headers: HeaderMap = words
            .map(|word| word.split_once('=').unwrap())
            .map(|(name, value)| {
                (
                    name.parse::<HeaderName>().unwrap(),
                    value.parse::<HeaderValue>().unwrap(),
                )
            })
            .collect();
        let [rewritten, preserved] = ["on", "preserve_host=on"].map(|http| {
            let outside = Origin::new(true, "erp.example");
            let faces = OriginRewriter::new(
                &"erp.corp:80".parse().unwrap(),
                &http.parse().unwrap(),
                outside,
            );
            faces
                .check_browser(&method, &headers, credential, policy)
                .err()
        });
        assert_eq!(rewritten, preserved, "{request}");
        rewritten
    }

    #[test]
    fn cross_origin_writes_need_an_explicit_credential() {
        for request in [
            "POST origin=https://evil.example",
            "POST origin=https://erp.example:8443",
            "POST origin=http://erp.example",
            "POST origin=null",
            "POST sec-fetch-site=same-site sec-fetch-dest=document",
            "MOVE origin=https://erp.example sec-fetch-site=cross-site",
            "GET upgrade=websocket origin=https://evil.example",
        ] {
            assert_eq!(
                check(request, Ambient, PROTECTED),
                Some(CrossOrigin),
                "{request}"
            );
            assert_eq!(
                check(request, Missing, OPEN),
                Some(CrossOrigin),
                "{request}"
            );
            assert_eq!(check(request, Explicit, PROTECTED), None, "{request}");
        }
    }

    #[test]
    fn private_responses_cannot_be_embedded_or_fetched() {
        for request in [
            "GET origin=https://evil.example",
            "GET sec-fetch-site=same-site sec-fetch-dest=script",
            "GET sec-fetch-site=same-site sec-fetch-dest=iframe",
        ] {
            assert_eq!(
                check(request, Ambient, OPEN),
                Some(CrossOrigin),
                "{request}"
            );
            assert_eq!(
                check(request, Missing, PROTECTED),
                Some(CrossOrigin),
                "{request}"
            );
            assert_eq!(check(request, Missing, OPEN), None, "{request}");
        }
    }

    #[test]
    fn own_pages_links_and_other_clients_are_allowed() {
        for request in [
            "POST",
            "POST origin=https://erp.example sec-fetch-site=same-origin",
            "POST origin=null sec-fetch-site=same-origin",
            "GET sec-fetch-site=none",
            "GET sec-fetch-site=cross-site sec-fetch-dest=document",
        ] {
            assert_eq!(check(request, Ambient, PROTECTED), None, "{request}");
        }
    }

    #[test]
    fn forwarded_port_gets_neither_a_prompt_nor_ambient_access() {
        let forwarded = BrowserPolicy {
            ports: &[8443],
            ..PROTECTED
        };
        assert_eq!(check("GET", Ambient, forwarded), Some(PortMismatch));
        assert_eq!(
            check("GET sec-fetch-site=none", Missing, forwarded),
            Some(PortMismatch)
        );
        assert_eq!(check("GET", Explicit, forwarded), None);
        assert_eq!(
            check(
                "GET",
                Ambient,
                BrowserPolicy {
                    ports: &[8443, 443],
                    ..PROTECTED
                }
            ),
            None
        );
    }

    #[test]
    fn browsers_cannot_use_a_host_that_customers_share() {
        let shared = BrowserPolicy {
            shares_host_with_customers: true,
            ..OPEN
        };
        for request in ["GET sec-fetch-site=none", "GET upgrade-insecure-requests=1"] {
            assert_eq!(
                check(request, Missing, shared),
                Some(HostNameRequired),
                "{request}"
            );
        }
        assert_eq!(check("GET", Ambient, shared), None);
    }
}
