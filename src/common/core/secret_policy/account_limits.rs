//! The part of a secret's policy that limits what may be done with its account.

use serde::{Deserialize, Serialize};

use super::{MAX_POLICY_LIST_LEN, PolicyError, PolicyRefusal};

/// Headers that make some servers use another method or path than the request line has, with `_`
/// written as `-`.
const OVERRIDE_HEADERS: [&str; 5] = [
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];

/// An empty list allows everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AccountLimits {
    /// The user names that a resource may log in with. They are compared exactly.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// The HTTP methods that requests may have, in upper case.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// The paths that HTTP requests may have or be below, such as `/api/orders`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Allows only LDAP operations that do not change the directory. No other protocol may use such
    /// a secret.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// The parts of an HTTP request that [`AccountLimits`] apply to.
#[derive(Debug, Clone, Copy)]
pub struct RequestLine<'a> {
    pub method: &'a str,
    /// As sent, with any percent-encoding.
    pub path: &'a str,
    pub query: &'a str,
    /// The value of the `Upgrade` header, if there is one.
    pub upgrade: Option<&'a [u8]>,
    /// Whether a server may parse the body as an HTML form. See [`is_form_type`].
    pub has_form_body: bool,
}

/// Returns whether a `Content-Type` value names an HTML form. Rack also takes an empty one for that.
pub fn is_form_type(value: &[u8]) -> bool {
    let value = value.trim_ascii().to_ascii_lowercase();
    matches!(value.first(), None | Some(b';' | b','))
        || value.starts_with(b"application/x-www-form-urlencoded")
        || value.starts_with(b"multipart/")
}

impl AccountLimits {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn validate(&self) -> Result<(), PolicyError> {
        let lists = [&self.users, &self.methods, &self.paths];
        if lists.iter().any(|list| list.len() > MAX_POLICY_LIST_LEN) {
            return Err(PolicyError::TooManyEntries);
        }

        for method in &self.methods {
            if method.is_empty()
                || !method
                    .bytes()
                    .all(|byte| byte.is_ascii_uppercase() || byte == b'-')
            {
                return Err(PolicyError::Method);
            }
        }

        for path in &self.paths {
            if !is_plain_path(path) || path.contains(['?', '*', ' ']) {
                return Err(PolicyError::Path);
            }
        }

        Ok(())
    }

    /// Decides whether the secret may be used to log in as `user`, which is `None` if the login
    /// names nobody, or the site has chosen the name. `enforces_read_only` says whether the
    /// protocol can refuse writes.
    ///
    /// # Errors
    ///
    /// Returns the limit that refuses the login.
    pub fn check_login(
        &self,
        user: Option<&str>,
        enforces_read_only: bool,
    ) -> Result<(), PolicyRefusal> {
        if user.is_some_and(|user| !allows(&self.users, |listed| listed == user)) {
            return Err(PolicyRefusal::User);
        }
        if self.read_only && !enforces_read_only {
            Err(PolicyRefusal::ReadOnly)
        } else {
            Ok(())
        }
    }

    /// Decides whether a request with these header names may be sent with the secret. Anything that
    /// a server might read as another method or path is refused.
    ///
    /// # Errors
    ///
    /// Returns the limit that refuses the request.
    pub fn check_request<'a>(
        &self,
        request: RequestLine<'_>,
        mut header_names: impl Iterator<Item = &'a str>,
    ) -> Result<(), PolicyRefusal> {
        if self.methods.is_empty() && self.paths.is_empty() {
            return Ok(());
        }

        // Rails, Laravel and Symfony take the method of a `POST` from this parameter. PHP reads `.`
        // as `_`.
        let has_method_parameter = request.query.split(['&', ';']).any(|pair| {
            let name = pair.split('=').next().unwrap_or_default();
            request.method == "POST"
                && matches!(
                    percent_decode(&name.replace('+', " "))
                        .to_ascii_lowercase()
                        .trim_ascii_start(),
                    b"_method" | b".method"
                )
        });

        // Any other protocol could carry further requests.
        let has_other_upgrade = request
            .upgrade
            .is_some_and(|protocol| !protocol.eq_ignore_ascii_case(b"websocket"));
        if has_method_parameter
            || has_other_upgrade
            || header_names.any(|name| OVERRIDE_HEADERS.contains(&&*name.replace('_', "-")))
        {
            return Err(PolicyRefusal::RequestOverride);
        }

        if !allows(&self.methods, |listed| listed == request.method) {
            return Err(PolicyRefusal::Method);
        }

        // They read that parameter from a form too. Bodies are streamed, and so cannot be checked.
        if request.method == "POST"
            && request.has_form_body
            && !["PUT", "PATCH", "DELETE"]
                .into_iter()
                .all(|method| allows(&self.methods, |listed| listed == method))
        {
            return Err(PolicyRefusal::FormBody);
        }

        let is_allowed = allows(&self.paths, |prefix| {
            is_below(request.path, prefix) && is_plain_path(request.path)
        });
        if is_allowed {
            Ok(())
        } else {
            Err(PolicyRefusal::Path)
        }
    }

    /// Returns whether these limits allow everything that `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        covers(&self.users, &other.users, str::eq)
            && covers(&self.methods, &other.methods, str::eq)
            && covers(&self.paths, &other.paths, is_below)
            && (other.read_only || !self.read_only)
    }
}

/// Whether the list `own` allows everything that `others` does. An empty list allows everything.
fn covers(own: &[String], others: &[String], matches: fn(&str, &str) -> bool) -> bool {
    if own.is_empty() {
        return true;
    }

    !others.is_empty()
        && others
            .iter()
            .all(|other| allows(own, |listed| matches(other, listed)))
}

fn allows(list: &[String], matches: impl Fn(&str) -> bool) -> bool {
    list.is_empty() || list.iter().any(|listed| matches(listed))
}

fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/'))
}

/// Returns whether no server can resolve `path` to one that is higher up (RFC 3986, section 5.2.4).
/// Servers differ in what they decode and ignore first, so this errs on the side of refusing.
fn is_plain_path(path: &str) -> bool {
    let decoded = percent_decode(path);
    let Ok(decoded) = std::str::from_utf8(&decoded) else {
        return false;
    };

    path.starts_with('/')
        && !decoded.contains(|c: char| c == '%' || c.is_control())
        && !decoded.split(['/', '\\']).any(is_dot_segment)
}

/// Whether a server might read `segment` as `..`.
fn is_dot_segment(segment: &str) -> bool {
    let name = segment.split([';', '?', '#']).next().unwrap_or_default();
    name.starts_with("..") && name.trim_matches(['.', ' ']).is_empty()
}

fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(methods: &[&str], paths: &[&str]) -> AccountLimits {
        let list = |items: &[&str]| items.iter().map(ToString::to_string).collect();
        AccountLimits {
            methods: list(methods),
            paths: list(paths),
            ..AccountLimits::default()
        }
    }

    fn check(
        limits: &AccountLimits,
        method: &str,
        target: &str,
        header: &str,
    ) -> Result<(), PolicyRefusal> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        limits.check_request(
            RequestLine {
                method,
                path,
                query,
                upgrade: None,
                has_form_body: header == "content-type",
            },
            ["host", header].into_iter(),
        )
    }

    #[test]
    fn paths_match_whole_segments_and_cannot_climb() {
        let limits = limits(&[], &["/api/orders", "/public/"]);
        for path in [
            "/api/orders",
            "/api/orders/7?a=/../b",
            "/public/a%20b..c",
            "/public/",
        ] {
            assert_eq!(check(&limits, "DELETE", path, ""), Ok(()), "{path}");
        }
        for path in [
            "/",
            "/api/orders2",
            "/public",
            "/API/orders",
            "*",
            "/public/../a",
            "/public/%2e%2e/a",
            "/public/%252e",
        ] {
            assert_eq!(
                check(&limits, "GET", path, ""),
                Err(PolicyRefusal::Path),
                "{path}"
            );
        }
    }

    #[test]
    fn form_is_refused_if_it_could_name_a_forbidden_method() {
        let post = |methods| check(&limits(methods, &["/a"]), "POST", "/a", "content-type");
        assert_eq!(post(&["POST", "PUT"]), Err(PolicyRefusal::FormBody));
        assert_eq!(post(&["POST", "PUT", "PATCH", "DELETE"]), Ok(()));
        assert_eq!(post(&[]), Ok(()));
        assert!(is_form_type(b"Multipart/Form-Data; boundary=x") && is_form_type(b""));
        assert!(!is_form_type(b"application/json"));
    }

    #[test]
    fn methods_cannot_be_overridden() {
        let limits = limits(&["GET", "POST"], &[]);
        assert_eq!(check(&limits, "POST", "/a?method=x", "accept"), Ok(()));
        assert_eq!(
            check(&limits, "DELETE", "/a", ""),
            Err(PolicyRefusal::Method)
        );
        assert_eq!(
            check(&limits, "POST", "/a?_method=DELETE", ""),
            Err(PolicyRefusal::RequestOverride)
        );
        assert_eq!(
            check(&limits, "POST", "/a", "x-http-method-override"),
            Err(PolicyRefusal::RequestOverride)
        );
        assert_eq!(
            check(
                &AccountLimits::default(),
                "POST",
                "/../a",
                "x-http-method-override"
            ),
            Ok(())
        );
    }

    #[test]
    fn login_needs_a_listed_user_and_a_protocol_that_can_be_read_only() {
        let limits = AccountLimits {
            users: vec!["app".into()],
            read_only: true,
            ..AccountLimits::default()
        };
        assert_eq!(limits.check_login(Some("app"), true), Ok(()));
        assert_eq!(
            limits.check_login(Some("dba"), true),
            Err(PolicyRefusal::User)
        );
        assert_eq!(
            limits.check_login(Some("app"), false),
            Err(PolicyRefusal::ReadOnly)
        );
    }

    #[test]
    fn only_wider_limits_include_others() {
        let narrow = limits(&["GET"], &["/api/orders"]);
        for wider in [
            AccountLimits::default(),
            limits(&["GET", "PUT"], &["/api"]),
            limits(&["GET"], &[]),
        ] {
            assert!(
                wider.includes(&narrow) && !narrow.includes(&wider),
                "{wider:?}"
            );
        }
        assert!(
            !AccountLimits {
                read_only: true,
                ..narrow.clone()
            }
            .includes(&narrow)
        );
    }
}
