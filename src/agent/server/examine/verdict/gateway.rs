//! Evaluates each hop on the path to a gateway.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use warren_identity::{Validity, authority};
use warren_net::{
    dial::{DialError, Proxy, ProxyFailure},
    tls::TlsFailure,
};
use warren_tunnel::dial::Greeting;

use super::span;
use crate::{
    cloud::causes,
    config::GatewayUrl,
    examine::check::{Check, Hop},
    inspection,
};

/// Clock skew above this triggers a warning, because log timestamps on the two hosts no longer line up.
const CLOCK_OFF: Duration = Duration::from_secs(5);
/// The resolution of the `Date` header.
const DATE_STEP: Duration = Duration::from_secs(1);

/// Reports the proxy in use. `source` is the flag, variable or file that set it, and `ignored` lists
/// unsupported `NO_PROXY` entries.
pub(in crate::examine) fn way(proxy: Option<&Proxy>, from: Option<&str>, ignored: &[String]) -> Check {
    let seen = match (proxy, from) {
        (Some(proxy), Some(from)) => format!("{proxy} (from {from})"),
        (Some(proxy), None) => proxy.to_string(),
        (None, Some(_)) => "disabled or bypassed for this gateway".to_owned(),
        (None, None) => "none configured".to_owned(),
    };
    match ignored {
        [] => Check::ok(Hop::Proxy, seen),
        ignored => {
            let advice =
                format!("these NO_PROXY entries are not supported and were ignored: {}", ignored.join(", "));
            Check::warn(Hop::Proxy, seen).advise(advice)
        }
    }
}

pub(in crate::examine) fn name(host: &str, found: &io::Result<Vec<IpAddr>>) -> Check {
    let advice =
        "check that the hostname is correct and that the DNS servers in /etc/resolv.conf are reachable";
    match found {
        Ok(found) if found.is_empty() => {
            Check::failed(Hop::Dns, format!("{host} has no IP addresses"), advice)
        }
        Ok(found) => {
            let found = found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Check::ok(Hop::Dns, format!("{host} resolves to {found}"))
        }
        Err(error) => Check::failed(Hop::Dns, format!("failed to resolve {host}: {error}"), advice),
    }
    .away()
}

/// Evaluates the TCP connection to the first hop, which is the gateway or a proxy.
pub(in crate::examine) fn tcp(
    place: &str,
    connected: Result<(), &DialError>,
    proxy: Option<&Proxy>,
) -> Check {
    let who = if proxy.is_some() { "the proxy" } else { "the gateway" };
    let error = match connected {
        Ok(()) => return Check::ok(Hop::Tcp, format!("connected to {place}")),
        Err(error) => error,
    };
    let advice = match error {
        DialError::Refused { .. } => {
            format!("check that {who} is running and that the address and port are correct")
        }
        DialError::Timeout { .. } => {
            format!("check that {who} is up and that the firewall allows outbound connections to {place}")
        }
        _ => format!("check that this host has a route to {place} and that no firewall blocks it"),
    };
    Check::failed(Hop::Tcp, causes(error), advice).away()
}

pub(in crate::examine) fn proxy(gateway: &GatewayUrl, reached: Result<(), &DialError>) -> Check {
    let error = match reached {
        Ok(()) => return Check::ok(Hop::ProxyConnect, format!("connected to {gateway} through the proxy")),
        Err(error) => error,
    };
    let advice = match error {
        DialError::Proxy(error) => of_proxy(&error.failure),
        _ => "see docs/guides/proxies.md",
    };
    Check::failed(Hop::ProxyConnect, causes(error), advice).away()
}

pub(super) fn of_proxy(failure: &ProxyFailure) -> &'static str {
    match failure {
        ProxyFailure::Unreachable => {
            "check that the proxy is running and that its address and port are correct"
        }
        ProxyFailure::PasswordFile { .. } => "make `proxy.password_file` readable by the agent's user",
        ProxyFailure::Credentials { .. } => {
            "check the proxy username and password (store the password in `proxy.password_file`)"
        }
        ProxyFailure::NoCredentials { .. } => {
            "add a username to the proxy URL (http://USER@HOST:PORT) and set `proxy.password_file`"
        }
        ProxyFailure::Scheme { .. } => {
            "configure the proxy to accept Basic authentication, or to allow this host without authentication"
        }
        ProxyFailure::Forbidden { .. } => {
            "configure the proxy to allow CONNECT to the gateway's host and port"
        }
        ProxyFailure::Target { .. } => {
            "the proxy cannot reach the gateway; check DNS and firewall rules on the proxy host"
        }
        ProxyFailure::NotAProxy { .. } => "check the proxy's port and URL scheme (http:// or socks5://)",
        ProxyFailure::Answer { .. }
        | ProxyFailure::TooLong { .. }
        | ProxyFailure::Closed
        | ProxyFailure::Broken
        | ProxyFailure::Silent { .. }
        | ProxyFailure::Unspeakable { .. } => "check the proxy's log; for help, see docs/guides/proxies.md",
    }
}

/// What was observed about the server's certificate during the TLS handshake.
#[derive(Debug, Default)]
pub(in crate::examine) struct TlsSeen {
    /// The certificate's issuer, or `None` if no certificate was received.
    pub(in crate::examine) issuer: Option<String>,
    pub(in crate::examine) validity: Option<Validity>,
    /// A description of the local CA that verified it.
    pub(in crate::examine) vouched: Option<String>,
    /// Only a CA from `extra_ca` verified it, so a proxy is inspecting TLS.
    pub(in crate::examine) is_opened: bool,
    /// The configured CA certificate file, if any.
    pub(in crate::examine) ca_file: Option<PathBuf>,
}

pub(in crate::examine) fn tls(
    gateway: &GatewayUrl,
    shaken: Result<(), &DialError>,
    seen: &TlsSeen,
    now: SystemTime,
) -> Check {
    let issuer = seen.issuer.as_deref().unwrap_or("an unknown CA");
    let error = match shaken {
        Ok(()) => {
            let vouched = seen.vouched.as_deref().unwrap_or("a configured CA");
            let holds = seen.validity.map(|validity| span(validity.remaining(now)));
            let holds = holds.map(|left| format!(", expires in {left}")).unwrap_or_default();
            let told = format!("certificate issued by {issuer}, trusted via {vouched}{holds}");
            if seen.is_opened {
                let advice = format!(
                    "a proxy is inspecting TLS, which blocks the agent's mTLS tunnels; exempt {} from TLS inspection",
                    gateway.host()
                );
                return Check::failed(Hop::Tls, told, advice);
            }
            return Check::ok(Hop::Tls, told);
        }
        Err(error) => error,
    };
    let (told, advice) = match error {
        DialError::Tls { failure: TlsFailure::UnknownIssuer, .. } => {
            (format!("untrusted certificate issued by {issuer}"), of_issuer(gateway, issuer, seen.ca_file.as_deref()))
        }
        DialError::Tls { failure: TlsFailure::Expired | TlsFailure::NotYetValid, .. } => (
            format!("{}; {}", causes(error), told_validity(seen.validity, now)),
            "check the clocks on this host and the gateway; if both are correct, renew the gateway's certificate"
                .to_owned(),
        ),
        DialError::Tls { failure: TlsFailure::WrongName, .. } => (
            format!("certificate issued by {issuer} is not valid for {}", gateway.host()),
            "check that the hostname in --gateway matches the gateway's --public-url".to_owned(),
        ),
        DialError::Timeout { .. } => (
            causes(error),
            "the TCP connection succeeded but the TLS handshake stalled; check that the port is correct and that no firewall filters TLS".to_owned(),
        ),
        _ => (
            causes(error),
            "the server did not complete a TLS 1.3 handshake; check the port and any proxy or load \
             balancer in front of the gateway"
                .to_owned(),
        ),
    };
    Check::failed(Hop::Tls, told, advice).away()
}

/// Returns the hint for an untrusted issuer. A gateway's private CA has a recognizable name. Any other issuer
/// is a TLS inspection proxy or a third-party CA.
fn of_issuer(gateway: &GatewayUrl, issuer: &str, ca_file: Option<&Path>) -> String {
    if issuer.contains(authority::ROOT_NAME) {
        let fix = "--ca (to print the certificate, run `warren ca` on the gateway host)";
        return match ca_file {
            None => format!("the gateway uses a private CA; pass its certificate with {fix}"),
            Some(path) => format!(
                "`{}` does not contain this gateway's CA certificate; pass the correct one with {fix}",
                path.display()
            ),
        };
    }
    format!(
        "if the issuer is a TLS inspection proxy, exempt {} from inspection (see docs/guides/proxies.md); \
         if it is the gateway's CA, pass its certificate with --ca",
        gateway.host()
    )
}

fn told_validity(validity: Option<Validity>, now: SystemTime) -> String {
    let Some(Validity { not_before, not_after }) = validity else {
        return "its validity period is unknown".to_owned();
    };
    match (not_before.duration_since(now), now.duration_since(not_after)) {
        (Ok(wait), _) if !wait.is_zero() => {
            format!("according to this host's clock, it becomes valid in {}", span(wait))
        }
        (_, Ok(ago)) => format!("according to this host's clock, it expired {} ago", span(ago)),
        _ => "according to this host's clock, it is valid".to_owned(),
    }
}

/// Evaluates the gateway's HTTP response. `enrolled` says whether the agent presented a certificate.
pub(in crate::examine) fn answer(
    gateway: &GatewayUrl,
    greeted: Result<&Greeting, &DialError>,
    enrolled: bool,
) -> Check {
    let greeting = match greeted {
        Ok(greeting) => greeting,
        Err(DialError::Tls { failure: failure @ TlsFailure::OurCertificate(_), .. }) => {
            return Check::failed(
                Hop::Auth,
                failure.to_string(),
                "the agent's certificate has expired or was issued by a different gateway; clear the data \
                 directory and enroll with a new token",
            );
        }
        Err(error) => {
            let advice = "TLS works but the HTTP request failed; check the gateway's log and any proxy or load balancer in front of the gateway";
            return Check::failed(Hop::Auth, causes(error), advice).away();
        }
    };
    let Greeting { status, reason, text, .. } = greeting;
    let told = format!("HTTP {status}: {}", printable(text));
    if reason.is_none() {
        let advice = "this response did not come from a Warren gateway; check the host and port, and make \
                      sure that a load balancer is not responding in place of the gateway";
        return Check::failed(Hop::Auth, told, advice);
    }
    match (status, enrolled) {
        (400, true) => Check::ok(Hop::Auth, "the gateway accepted this agent's certificate"),
        (401, false) => Check::ok(
            Hop::Auth,
            "the gateway responded (authentication was not tested because this agent has no certificate yet)",
        ),
        (401, true) => Check::failed(Hop::Auth, told, inspection::advice(gateway)),
        (403, _) => Check::failed(
            Hop::Auth,
            told,
            "the gateway rejected this agent; stop the agent, clear its data directory, and enroll with a new token",
        ),
        (503, _) => Check::failed(
            Hop::Auth,
            told,
            "the gateway is not accepting tunnels right now and may be restarting; try again, or check the gateway's log",
        ),
        _ => Check::failed(Hop::Auth, told, "check the gateway's log"),
    }
}

/// Evaluates clock skew. `date` is the gateway's `Date` header. `start` and `end` are the local times before
/// the request and after the response. Skew that latency or rounding can explain is ignored.
pub(in crate::examine) fn clock(date: SystemTime, begun: SystemTime, ended: SystemTime) -> Check {
    let ahead = begun.duration_since(date + DATE_STEP).unwrap_or_default();
    let behind = date.duration_since(ended).unwrap_or_default();
    let advice = "synchronize this host and the gateway with NTP";
    if behind > authority::SKEW {
        let seen = format!("{} behind the gateway", span(behind));
        let why = format!("a skew of more than {}", span(authority::SKEW));
        return Check::failed(
            Hop::Clock,
            seen,
            format!("{advice}, because this host rejects newly issued certificates when there is {why}"),
        );
    }
    let off = ahead.max(behind);
    if off > CLOCK_OFF {
        let way = if ahead > behind { "ahead of" } else { "behind" };
        let seen = format!("{} {way} the gateway", span(off));
        return Check::warn(Hop::Clock, seen)
            .advise(format!("{advice}; clock skew affects certificate validation and log timestamps"));
    }
    let within = if off.is_zero() { DATE_STEP } else { off };
    Check::ok(Hop::Clock, format!("within {} of the gateway", span(within.max(DATE_STEP))))
}

/// Truncates untrusted text and replaces its control characters with spaces.
fn printable(text: &str) -> String {
    const MAX: usize = 200;
    text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).take(MAX).collect()
}
