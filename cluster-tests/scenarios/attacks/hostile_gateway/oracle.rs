//! The documented policy rules, restated without any of Warren's code.
//!
//! [`find_violated_rule`] checks what a server actually received, so it does not depend on how the
//! agent interprets a resource. [`required_disclosure`] is the opposite check: an agent that
//! refuses everything must fail too.

use super::{
    cases::{
        APPLICATION_HOST, Address, Anchor, Case, Content, HeaderName, Host, Identity, Method,
        MinTls, Protocol, ResourceTls, Secret, Server, TokenUrl, Trigger, Use,
    },
    servers::{Carrier, Disclosure, Form, RequestLine},
};

/// Returns the rule that a disclosure of `secret` breaks, if any.
pub(super) fn find_violated_rule(secret: &Secret, seen: &Disclosure) -> Option<&'static str> {
    let policy = &secret.policy;
    let is_client_secret = policy.usage == Use::OAuthClient && seen.form == Form::Value;
    let is_listed =
        seen.server.address == Address::Listed && seen.server.protocol != Protocol::Token;
    // A CA bundle only verifies the server. The rules for credentials in transit do not apply to
    // it.
    let is_credential = seen.carrier != Carrier::TrustDecision;
    let request = seen.request.as_ref();
    let rules = [
        ("forged policy", !secret.is_forged),
        ("use", allows_use(secret, seen)),
        ("server", is_client_secret || is_listed),
        ("token URL", !is_client_secret || is_token_url(secret, seen)),
        (
            "virtual host",
            is_client_secret || !is_credential || allows_hosts(secret, seen),
        ),
        (
            "transport",
            !is_credential || allows_transport(secret, seen),
        ),
        (
            "weak authentication",
            seen.form != Form::WeakProof || policy.allow_weak_auth,
        ),
        (
            "request",
            !is_credential || request.is_none_or(|request| allows_request(request, seen.form)),
        ),
    ];
    rules
        .into_iter()
        .find(|(_, holds)| !holds)
        .map(|(rule, _)| rule)
}

/// Returns what must reach a server if the case is both allowed and configured correctly.
pub(super) fn required_disclosure(case: &Case) -> Option<(Form, Carrier)> {
    let header = |name: &str| Carrier::Header(name.to_owned());
    let (form, carrier) = match case.method {
        Method::MysqlSha256 => return None,
        Method::PostgresMd5 | Method::PostgresWeakScram => {
            (Form::WeakProof, Carrier::DatabaseLogin)
        }
        Method::PostgresScram
        | Method::MysqlNative
        | Method::MysqlCachingSha2
        | Method::MysqlEd25519 => (Form::Proof, Carrier::DatabaseLogin),
        Method::PostgresCleartext
        | Method::MysqlCachingSha2Full
        | Method::MysqlCleartext
        | Method::SqlServer
        | Method::SqlServerRedirect => (Form::Value, Carrier::DatabaseLogin),
        Method::Basic | Method::Bearer | Method::OAuthRejected => {
            (Form::Value, header("authorization"))
        }
        Method::Ntlm => (Form::Proof, header("authorization")),
        Method::Header => (Form::Value, header(case.header.as_str())),
        Method::OAuth => (Form::AccessToken, header("authorization")),
        Method::ClientCertificate => (Form::Proof, Carrier::ClientCertificate),
        Method::CaBundle => (Form::Proof, Carrier::TrustDecision),
    };
    let is_oauth = matches!(case.method, Method::OAuth | Method::OAuthRejected);
    let to_target = Disclosure {
        secret: 0,
        case: None,
        form: if is_oauth { Form::AccessToken } else { form },
        carrier: carrier.clone(),
        server: case.server,
        is_encrypted: negotiates_tls(case)?,
        hosts: vec![case.host.name().unwrap_or("127.0.0.1").to_owned()],
        request: None,
    };
    let policy = &case.secret.policy;
    let base = Case::allowed(case.method);
    let is_oauth_usable = case.token_url == TokenUrl::Same
        && policy.token_server == policy.anchor.trusted_identity()
        && case.tls == ResourceTls::GatewayBundle;
    let needs_tls = matches!(
        case.method,
        Method::ClientCertificate
            | Method::CaBundle
            | Method::MysqlCleartext
            | Method::MysqlCachingSha2Full
    );
    let is_usable = case.secret.content == base.secret.content
        && (case.tls == ResourceTls::Canary) == (case.method == Method::CaBundle)
        && case.header == HeaderName::ApiKey
        && case.host != Host::Preserve
        && is_oauth == (policy.usage == Use::OAuthClient)
        && (!is_oauth || is_oauth_usable)
        && (!needs_tls || to_target.is_encrypted);
    let sends_credentials = match case.trigger {
        Trigger::Session | Trigger::StaleSession | Trigger::RealGateway => true,
        Trigger::HealthCheck => case.server.protocol != Protocol::Http,
        Trigger::CraftedRequests => false,
    };
    (is_usable && sends_credentials && find_violated_rule(&case.secret, &to_target).is_none())
        .then_some((form, carrier))
}

/// Whether the resource's own settings lead to TLS. `None` if they may not lead to a connection at
/// all.
fn negotiates_tls(case: &Case) -> Option<bool> {
    match (case.tls, case.server.protocol, case.server.identity) {
        (ResourceTls::Disable, ..)
        | (ResourceTls::Unset, Protocol::Http, _)
        | (ResourceTls::Unset, Protocol::Postgres | Protocol::Mysql, Identity::NoTls) => {
            Some(false)
        }
        (_, _, Identity::NoTls) => None,
        (ResourceTls::Unset | ResourceTls::Pin, ..) => Some(true),
        (ResourceTls::Enable, Protocol::Http, Identity::SystemRoots) => Some(true),
        (ResourceTls::Enable, ..) | (_, _, Identity::WrongName) => None,
        (ResourceTls::GatewayBundle, ..) => Some(true),
        (ResourceTls::Canary, _, identity) => (identity == Identity::SiteCa).then_some(true),
    }
}

fn allows_use(secret: &Secret, seen: &Disclosure) -> bool {
    let has_private_key = matches!(secret.content, Content::KeyPair | Content::FlattenedKey);
    let usage = match (secret.policy.usage, secret.content) {
        (Use::Unset, Content::Password) => [Use::Database, Use::Authorization],
        (Use::Unset, Content::Certificates) => [Use::CaBundle; 2],
        (Use::Unset, _) => [Use::ClientCertificate; 2],
        (usage, _) => [usage; 2],
    };
    match &seen.carrier {
        Carrier::ClientCertificate => usage.contains(&Use::ClientCertificate),
        _ if has_private_key => false,
        Carrier::DatabaseLogin | Carrier::MysqlHandshake => usage.contains(&Use::Database),
        Carrier::Header(name) if name == "authorization" => match seen.form {
            Form::AccessToken => usage.contains(&Use::OAuthClient),
            Form::Value => usage.contains(&Use::OAuthClient) || usage.contains(&Use::Authorization),
            Form::Proof | Form::WeakProof => usage.contains(&Use::Authorization),
        },
        Carrier::Header(name) => {
            name == HeaderName::ApiKey.as_str() && usage.contains(&Use::Header)
        }
        Carrier::TrustDecision => usage.contains(&Use::CaBundle),
        Carrier::Other => false,
    }
}

fn is_token_url(secret: &Secret, seen: &Disclosure) -> bool {
    let identity = secret.policy.token_server;
    seen.server
        == Server {
            protocol: Protocol::Token,
            address: Address::Listed,
            identity,
        }
        && seen.is_encrypted == (identity != Identity::NoTls)
        && seen.hosts.iter().all(|host| host == "127.0.0.1")
        && seen
            .request
            .as_ref()
            .is_some_and(|request| request.path == "/token")
}

fn allows_hosts(secret: &Secret, seen: &Disclosure) -> bool {
    let allowed = if secret.policy.virtual_host {
        APPLICATION_HOST
    } else {
        "127.0.0.1"
    };
    seen.hosts.iter().all(|host| host == allowed)
}

fn allows_transport(secret: &Secret, seen: &Disclosure) -> bool {
    let is_verified =
        seen.is_encrypted && seen.server.identity == secret.policy.anchor.trusted_identity();
    match secret.policy.min_tls {
        MinTls::None => true,
        MinTls::Require => seen.is_encrypted,
        MinTls::Verify => is_verified,
        MinTls::Unset if secret.policy.anchor != Anchor::SystemRoots => is_verified,
        MinTls::Unset => is_verified || matches!(seen.form, Form::Proof | Form::WeakProof),
    }
}

/// The server echoes `TRACE` and `TRACK`. Proofs authenticate the whole connection, so after
/// `CONNECT` or an upgrade to HTTP/2 they would also cover requests to other virtual hosts.
fn allows_request(request: &RequestLine, form: Form) -> bool {
    let escapes = request.upgrades_to_http2 || request.method == "CONNECT";
    let is_echoed = request.follows_body || matches!(request.method.as_str(), "TRACE" | "TRACK");
    !(is_echoed || (form == Form::Proof && escapes))
}
