//! Decides whether a policy allows one use of a secret.

use thiserror::Error;

use super::{MinTls, SecretPolicy, SecretUse, ValueKind, VirtualHost};
use crate::{config::TokenUrl, net::destination::Target};

/// Describes how the agent is about to use a secret, so that it can be checked against the secret's
/// policy.
#[derive(Debug, Clone, Copy)]
pub struct IntendedUse<'a> {
    pub recipient: Recipient<'a>,
    pub usage: &'a SecretUse,
    /// Every `Host` header and TLS server name that will be sent to the server. Unless the policy
    /// lists virtual hosts, each must match the target's host, and its port if one is given.
    pub virtual_hosts: &'a [&'a str],
    pub method: AuthMethod,
    pub transport: Transport,
}

/// Who receives the secret, or something derived from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipient<'a> {
    /// A resource's target. With [`SecretUse::OAuthClient`], it receives an access token, never the
    /// secret.
    Server(&'a Target),
    /// An OAuth token endpoint, which receives the client secret.
    TokenEndpoint(&'a TokenUrl),
}

/// How much an authentication method reveals to the server and to the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// Sends the value itself, or something replayable or reversible.
    Cleartext,
    /// Proves knowledge of the value without sending it.
    ChallengeResponse,
    /// A challenge-response method that makes offline guessing cheap, such as PostgreSQL's MD5.
    Weak,
}

/// The security of the connection that carries the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// No TLS.
    Plain,
    /// TLS that was not verified against the policy's trust anchors. A resource's own CA or pin
    /// does not count.
    UnverifiedTls,
    /// TLS that was verified against the policy's trust anchors.
    VerifiedTls,
}

/// Why a secret's policy refused a use of the secret. Each message is fixed text that names the
/// setting to change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum PolicyRefusal {
    #[error("its policy does not list this server; the site can add the server to `for`")]
    Server,
    #[error("its policy does not allow this use; the site can add the use to `use`")]
    Use,
    #[error("it contains a private key, which can only be used as a client certificate")]
    PrivateKey,
    #[error(
        "its policy does not list this virtual host; the site can add the name to `virtual_hosts`"
    )]
    VirtualHost,
    #[error("its policy does not name this token endpoint; the site can set `token_url`")]
    TokenUrl,
    #[error(
        "the server asked for a weak authentication method; upgrade the server's method, or the site can set \
         `allow_weak_auth`"
    )]
    WeakAuth,
    #[error(
        "its policy requires TLS for this authentication method; enable TLS, or the site can lower `min_tls`"
    )]
    TlsRequired,
    #[error(
        "its policy requires a verified server certificate for this authentication method; the site can set \
         `server_ca` or `server_pin`, or lower `min_tls`"
    )]
    TlsUnverified,
    #[error("its policy does not list this user; the site can add the name to `users`")]
    User,
    #[error("its policy is `read_only`, which only LDAP resources can enforce")]
    ReadOnly,
    #[error("its policy does not allow this HTTP method; the site can add the method to `methods`")]
    Method,
    #[error("its policy does not allow this path; the site can add a prefix to `paths`")]
    Path,
    #[error("its policy limits methods or paths, and the request could make the server use others")]
    RequestOverride,
    #[error(
        "its policy limits methods, and a form can make the server use another; send a different `Content-Type`, \
         or the site can add PUT, PATCH and DELETE to `methods`"
    )]
    FormBody,
}

impl SecretPolicy {
    /// Decides whether a secret with this policy and a value of kind `value` may be used as
    /// `intended`.
    ///
    /// # Errors
    ///
    /// Returns the first rule that refuses the use.
    pub fn check(&self, intended: &IntendedUse<'_>, value: ValueKind) -> Result<(), PolicyRefusal> {
        let (target, listed_hosts) = match intended.recipient {
            Recipient::Server(target) if self.allows_server(target) => {
                (target, self.virtual_hosts.as_slice())
            }
            Recipient::Server(_) => return Err(PolicyRefusal::Server),
            Recipient::TokenEndpoint(_) if *intended.usage != SecretUse::OAuthClient => {
                return Err(PolicyRefusal::Use);
            }
            Recipient::TokenEndpoint(url) if self.token_url.as_ref() == Some(url) => {
                (&url.target, &[][..])
            }
            Recipient::TokenEndpoint(_) => return Err(PolicyRefusal::TokenUrl),
        };

        if value == ValueKind::PrivateKey && *intended.usage != SecretUse::ClientCertificate {
            return Err(PolicyRefusal::PrivateKey);
        }
        if !self.uses.contains(intended.usage) {
            return Err(PolicyRefusal::Use);
        }

        // A CA bundle never leaves the agent.
        if *intended.usage == SecretUse::CaBundle {
            return Ok(());
        }

        if !intended
            .virtual_hosts
            .iter()
            .all(|name| allows_virtual_host(name, target, listed_hosts))
        {
            return Err(PolicyRefusal::VirtualHost);
        }

        if intended.method == AuthMethod::Weak && !self.allow_weak_auth {
            return Err(PolicyRefusal::WeakAuth);
        }

        match (self.required_tls(intended.method), intended.transport) {
            (MinTls::Require | MinTls::Verify, Transport::Plain) => Err(PolicyRefusal::TlsRequired),
            (MinTls::Verify, Transport::UnverifiedTls) => Err(PolicyRefusal::TlsUnverified),
            _ => Ok(()),
        }
    }

    /// The transport security that `method` needs: `min_tls` if it is set. Otherwise cleartext
    /// methods need verified TLS, and so do the others if the policy has a CA or a pin.
    pub fn required_tls(&self, method: AuthMethod) -> MinTls {
        let has_anchor = self.server_ca.is_some() || !self.server_pins.is_empty();
        match self.min_tls {
            Some(min_tls) => min_tls,
            None if has_anchor || method == AuthMethod::Cleartext => MinTls::Verify,
            None => MinTls::None,
        }
    }
}

/// Whether `authority` is among `listed_hosts`, or names `target` itself if none are listed.
fn allows_virtual_host(authority: &str, target: &Target, listed_hosts: &[VirtualHost]) -> bool {
    match VirtualHost::split_authority(authority) {
        // Some proxies route by the port in `Host`.
        Some((host, port)) if listed_hosts.is_empty() => {
            host == VirtualHost::from_target(target)
                && port.is_none_or(|port| port == target.port())
        }
        Some((host, _)) => listed_hosts.contains(&host),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(fields: &str) -> SecretPolicy {
        SecretPolicy::from_json(
            format!(r#"{{"for":["app.corp:443","10.0.0.0/24:443"],{fields}}}"#).as_bytes(),
        )
        .unwrap()
    }

    /// Checks a cleartext use over verified TLS.
    #[allow(
        clippy::unwrap_in_result,
        reason = "a malformed test input should panic"
    )]
    fn check(
        policy: &SecretPolicy,
        to: &str,
        usage: &str,
        hosts: &[&str],
    ) -> Result<(), PolicyRefusal> {
        let target = to.parse::<Target>();
        let url = to.parse::<TokenUrl>();
        let recipient = match &url {
            Ok(url) => Recipient::TokenEndpoint(url),
            Err(_) => Recipient::Server(target.as_ref().unwrap()),
        };
        let intended = IntendedUse {
            recipient,
            usage: &usage.parse().unwrap(),
            virtual_hosts: hosts,
            method: AuthMethod::Cleartext,
            transport: Transport::VerifiedTls,
        };
        policy.check(&intended, ValueKind::Opaque)
    }

    #[test]
    fn server_and_use_must_be_listed() {
        let policy = policy(r#""use":["header:x-key"]"#);
        assert_eq!(check(&policy, "app.corp:443", "header:X-Key", &[]), Ok(()));
        assert_eq!(check(&policy, "10.0.0.7:443", "header:x-key", &[]), Ok(()));
        for server in ["app.corp:444", "evil.corp:443", "10.0.1.7:443"] {
            assert_eq!(
                check(&policy, server, "header:x-key", &[]),
                Err(PolicyRefusal::Server)
            );
        }
        for usage in [
            "header:x-request-id",
            "authorization",
            "database",
            "ca-bundle",
        ] {
            assert_eq!(
                check(&policy, "app.corp:443", usage, &[]),
                Err(PolicyRefusal::Use)
            );
        }
    }

    #[test]
    fn listed_virtual_hosts_replace_the_targets_own() {
        let own = policy(r#""use":["authorization"]"#);
        let listed = policy(r#""use":["authorization"],"virtual_hosts":["shop.corp"]"#);
        let allows =
            |policy, hosts: &[&str]| check(policy, "app.corp:443", "authorization", hosts).is_ok();
        assert!(allows(&own, &["app.corp", "APP.corp:443"]));
        assert!(!allows(&own, &["app.corp", "shop.corp"]) && !allows(&own, &[""]));
        assert!(allows(&listed, &["shop.corp"]) && !allows(&listed, &["app.corp"]));
    }

    #[test]
    fn other_spellings_of_a_virtual_host_are_refused() {
        let own = policy(r#""use":["authorization"]"#);
        let listed = policy(r#""use":["authorization"],"virtual_hosts":["app.corp"]"#);
        for host in [
            "app.corp.",
            "app.corp...:443",
            "[app.corp]:443",
            "app.corp:+443",
            "app.corp:0443",
        ] {
            for policy in [&own, &listed] {
                let checked = check(policy, "app.corp:443", "authorization", &[host]);
                assert_eq!(checked, Err(PolicyRefusal::VirtualHost), "{host}");
            }
        }
        let other_port = ["app.corp:1"];
        assert_eq!(
            check(&own, "app.corp:443", "authorization", &other_port),
            Err(PolicyRefusal::VirtualHost)
        );
        assert_eq!(
            check(&listed, "app.corp:443", "authorization", &other_port),
            Ok(())
        );
    }

    #[test]
    fn an_ipv4_server_does_not_cover_ipv6_addresses_that_embed_it() {
        let policy = policy(r#""use":["database"]"#);
        for prefix in ["64:ff9b::", "::", "::ffff:", "::ffff:0:"] {
            let server = format!("[{prefix}10.0.0.7]:443");
            assert_eq!(
                check(&policy, &server, "database", &[]),
                Err(PolicyRefusal::Server),
                "{server}"
            );
        }
    }

    #[test]
    fn client_secret_goes_only_to_the_token_url() {
        let url = "https://login.corp/token";
        let policy = policy(&format!(r#""use":["oauth-client"],"token_url":"{url}""#));
        assert_eq!(check(&policy, url, "oauth-client", &["login.corp"]), Ok(()));
        assert_eq!(
            check(&policy, url, "oauth-client", &["app.corp"]),
            Err(PolicyRefusal::VirtualHost)
        );
        for other in [
            "https://login.corp/echo",
            "http://login.corp:443/token",
            "https://app.corp/token",
        ] {
            assert_eq!(
                check(&policy, other, "oauth-client", &[]),
                Err(PolicyRefusal::TokenUrl)
            );
        }
        assert_eq!(check(&policy, "app.corp:443", "oauth-client", &[]), Ok(()));
        assert_eq!(
            check(&policy, "app.corp:443", "authorization", &[]),
            Err(PolicyRefusal::Use)
        );
        assert_eq!(
            check(&policy, "login.corp:443", "oauth-client", &[]),
            Err(PolicyRefusal::Server)
        );
    }

    #[test]
    fn ca_or_pin_requires_verification_unless_the_policy_says_otherwise() {
        let pin = format!(r#""server_pin":["sha256:{}"]"#, "ab".repeat(32));
        let ca = r#""server_ca":"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n""#;
        for anchor in [&pin, ca] {
            let mut policy = policy(&format!(r#""use":["database"],{anchor}"#));
            let method = AuthMethod::ChallengeResponse;
            assert_eq!(policy.required_tls(method), MinTls::Verify);
            policy.min_tls = Some(MinTls::None);
            assert_eq!(policy.required_tls(method), MinTls::None);
        }
    }

    #[test]
    fn tls_requirement_depends_on_method_and_private_keys_are_refused() {
        use AuthMethod::{ChallengeResponse, Cleartext, Weak};
        use PolicyRefusal::{PrivateKey, TlsRequired, TlsUnverified, WeakAuth};
        let target: Target = "app.corp:443".parse().unwrap();
        let decide = |extra: &str, method, value| {
            let policy = policy(&format!(r#""use":["database"]{extra}"#));
            [
                Transport::Plain,
                Transport::UnverifiedTls,
                Transport::VerifiedTls,
            ]
            .map(|transport| {
                let recipient = Recipient::Server(&target);
                let usage = &SecretUse::Database;
                policy
                    .check(
                        &IntendedUse {
                            recipient,
                            usage,
                            virtual_hosts: &[],
                            method,
                            transport,
                        },
                        value,
                    )
                    .err()
            })
        };
        for (extra, method, expected) in [
            (
                "",
                Cleartext,
                [Some(TlsRequired), Some(TlsUnverified), None],
            ),
            ("", ChallengeResponse, [None; 3]),
            ("", Weak, [Some(WeakAuth); 3]),
            (r#","allow_weak_auth":true"#, Weak, [None; 3]),
            (r#","min_tls":"none""#, Cleartext, [None; 3]),
            (
                r#","min_tls":"require""#,
                Cleartext,
                [Some(TlsRequired), None, None],
            ),
            (
                r#","min_tls":"verify""#,
                ChallengeResponse,
                [Some(TlsRequired), Some(TlsUnverified), None],
            ),
        ] {
            assert_eq!(
                decide(extra, method, ValueKind::Opaque),
                expected,
                "{extra} {method:?}"
            );
        }
        assert_eq!(
            decide("", ChallengeResponse, ValueKind::PrivateKey),
            [Some(PrivateKey); 3]
        );
    }
}
