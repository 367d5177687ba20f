//! Evaluates each hop on the path to a gateway.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use hyper::StatusCode;
use warren_agent::{gateway_tls, identity::enrollment_client::error_chain};
use warren_agent_config::GatewayUrl;
use warren_identity::{Validity, ca};
use warren_net::{
    dial::{DialError, MiddleboxResponse, Proxy, ProxyFailure},
    tls::TlsFailure,
};
use warren_tunnel::dial::GatewayResponse;

use super::format_duration;
use crate::check_result::{CheckKind, CheckResult};

/// Clock skew above this triggers a warning, because log timestamps on the two hosts no longer line
/// up.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);
/// The resolution of the `Date` header.
const DATE_RESOLUTION: Duration = Duration::from_secs(1);

/// What to try if a direct connection to a gateway fails.
const PROXY_HINT: &str = "if this network requires a proxy, test one with --proxy URL";

/// Reports the proxy in use. `source` is the flag, variable or file that set it, and `ignored`
/// lists unsupported `NO_PROXY` entries.
pub(crate) fn proxy_settings_check(
    proxy: Option<&Proxy>,
    source: Option<&str>,
    ignored: &[String],
) -> CheckResult {
    let message = match (proxy, source) {
        (Some(proxy), Some(source)) => format!("{proxy} (from {source})"),
        (Some(proxy), None) => proxy.to_string(),
        (None, Some(_)) => "disabled or bypassed for this gateway".to_owned(),
        (None, None) => "none configured".to_owned(),
    };
    match ignored {
        [] => CheckKind::Proxy.passed(message),
        ignored => {
            let hint = format!(
                "these NO_PROXY entries are not supported and were ignored: {}",
                ignored.join(", ")
            );
            CheckKind::Proxy.warning(message, hint)
        }
    }
}

/// Adds the possibility of a missing proxy to a failed check of a direct connection.
pub(crate) fn suggest_proxy(mut check: CheckResult) -> CheckResult {
    let is_first_hop = matches!(check.name, CheckKind::Dns | CheckKind::Tcp);
    if is_first_hop && let Some(hint) = &mut check.hint {
        *hint = format!("{hint}; {PROXY_HINT}");
    }
    check
}

pub(crate) fn dns_check(host: &str, resolved: &io::Result<Vec<IpAddr>>) -> CheckResult {
    let hint = "check that the hostname is correct and that the DNS servers in /etc/resolv.conf are reachable";
    match resolved {
        Ok(resolved) if resolved.is_empty() => {
            CheckKind::Dns.failed(format!("{host} has no IP addresses"), hint)
        }
        Ok(resolved) => {
            let resolved = resolved
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(", ");
            CheckKind::Dns.passed(format!("{host} resolves to {resolved}"))
        }
        Err(error) => CheckKind::Dns.failed(format!("failed to resolve {host}: {error}"), hint),
    }
    .mark_gateway_unreachable()
}

/// Evaluates the TCP connection to the first hop, which is the gateway or a proxy.
pub(crate) fn tcp_check(
    address: &str,
    connected: Result<(), &DialError>,
    proxy: Option<&Proxy>,
) -> CheckResult {
    let first_hop = if proxy.is_some() {
        "the proxy"
    } else {
        "the gateway"
    };
    let Err(error) = connected else {
        return CheckKind::Tcp.passed(format!("connected to {address}"));
    };

    let hint = match error {
        DialError::Refused { .. } => {
            format!(
                "check that {first_hop} is running, that the address and port are correct, and that no firewall rejects the connection"
            )
        }
        DialError::Timeout { .. } => {
            format!(
                "check that {first_hop} is up and that the firewall allows outbound connections to {address}"
            )
        }
        _ => {
            format!("check that this host has a route to {address} and that no firewall blocks it")
        }
    };

    CheckKind::Tcp
        .failed(error_chain(error), hint)
        .mark_gateway_unreachable()
}

pub(crate) fn proxy_connect_check(
    gateway: &GatewayUrl,
    result: Result<(), &DialError>,
) -> CheckResult {
    let Err(error) = result else {
        return CheckKind::ProxyConnect.passed(format!("connected to {gateway} through the proxy"));
    };
    let hint = match error {
        DialError::Proxy(error) => proxy_failure_hint(&error.failure),
        _ => "see docs/guides/proxies.md",
    };
    CheckKind::ProxyConnect
        .failed(error_chain(error), hint)
        .mark_gateway_unreachable()
}

pub(crate) fn websocket_check(result: Result<(), &DialError>) -> CheckResult {
    let Err(error) = result else {
        return CheckKind::Websocket.passed("opened the WebSocket transport");
    };
    let hint = "check the load balancer's configuration; see docs/guides/load-balancers.md";
    CheckKind::Websocket
        .failed(error_chain(error), hint)
        .mark_gateway_unreachable()
}

pub(super) fn proxy_failure_hint(failure: &ProxyFailure) -> &'static str {
    match failure {
        ProxyFailure::Unreachable => {
            "check that the proxy is running and that its address and port are correct"
        }
        ProxyFailure::Tls(_) => {
            "check the proxy's certificate, and that this port uses TLS (if not, use http://)"
        }
        ProxyFailure::PasswordFile { .. } => {
            "make `proxy.password_file` readable by the agent's user"
        }
        ProxyFailure::BadCredentials { .. } | ProxyFailure::Suspended(_) => {
            "check the proxy username and password (store the password in `proxy.password_file`)"
        }
        ProxyFailure::NoCredentials { .. } => {
            "add a username to the proxy URL (http://USER@HOST:PORT) and set `proxy.password_file`"
        }
        ProxyFailure::UnsupportedAuthScheme { .. } => {
            "run px or cntlm on this host and use it as the proxy (see docs/guides/proxies.md), or have the proxy allow this host without authentication"
        }
        ProxyFailure::Forbidden { .. } => {
            "configure the proxy to allow CONNECT to the gateway's host and port"
        }
        ProxyFailure::UpstreamUnreachable { .. } => {
            "the proxy cannot reach the gateway; check DNS and firewall rules on the proxy host"
        }
        ProxyFailure::NotAProxy { .. } => {
            "check the proxy's port and URL scheme (http://, https:// or socks5://)"
        }
        ProxyFailure::UnexpectedResponse { .. }
        | ProxyFailure::HeadTooLarge { .. }
        | ProxyFailure::Closed
        | ProxyFailure::Broken
        | ProxyFailure::Timeout { .. }
        | ProxyFailure::InvalidHost { .. } => {
            "check the proxy's log; for help, see docs/guides/proxies.md"
        }
    }
}

/// What was observed about the server's certificate during the TLS handshake.
#[derive(Debug, Default)]
pub(crate) struct TlsObservation {
    /// The certificate's issuer, or `None` if no certificate was received.
    pub(crate) issuer: Option<String>,
    pub(crate) validity: Option<Validity>,
    /// A description of the local CA that verified the server's certificate.
    pub(crate) verified_by: Option<String>,
    /// Whether a proxy or load balancer with a trusted certificate terminates TLS.
    pub(crate) is_terminated: bool,
    /// The configured CA certificate file, if any.
    pub(crate) ca_file: Option<PathBuf>,
}

pub(crate) fn tls_check(
    gateway: &GatewayUrl,
    handshake: Result<(), &DialError>,
    observed: &TlsObservation,
    now: SystemTime,
) -> CheckResult {
    match handshake {
        Ok(()) => completed_handshake_check(gateway, observed, now),
        Err(error) => {
            failed_handshake_check(gateway, error, observed, now).mark_gateway_unreachable()
        }
    }
}

impl TlsObservation {
    fn issuer_name(&self) -> &str {
        self.issuer.as_deref().unwrap_or("an unknown CA")
    }
}

fn completed_handshake_check(
    gateway: &GatewayUrl,
    observed: &TlsObservation,
    now: SystemTime,
) -> CheckResult {
    let issuer = observed.issuer_name();
    let verified_by = observed.verified_by.as_deref().unwrap_or("a configured CA");
    let expiry = match observed.validity {
        Some(validity) => format!(", expires in {}", format_duration(validity.remaining(now))),
        None => String::new(),
    };
    let message = format!("certificate issued by {issuer}, trusted via {verified_by}{expiry}");

    if observed.is_terminated {
        let message = format!("{}: {message}", gateway_tls::TLS_TERMINATED_MESSAGE);
        return CheckKind::Tls.failed(message, gateway_tls::termination_hint(gateway));
    }
    CheckKind::Tls.passed(message)
}

fn failed_handshake_check(
    gateway: &GatewayUrl,
    error: &DialError,
    observed: &TlsObservation,
    now: SystemTime,
) -> CheckResult {
    let issuer = observed.issuer_name();
    let host = gateway.host();

    match error {
        DialError::Tls {
            failure: TlsFailure::UnknownIssuer,
            ..
        } => CheckKind::Tls.failed(
            format!("untrusted certificate issued by {issuer}"),
            untrusted_issuer_hint(gateway, issuer, observed.ca_file.as_deref()),
        ),
        DialError::Tls {
            failure: TlsFailure::Expired(_) | TlsFailure::NotYetValid(_),
            ..
        } => CheckKind::Tls.failed(
            format!(
                "{}; {}",
                error_chain(error),
                describe_validity(observed.validity, now)
            ),
            "check the clocks on this host and the gateway; if both are correct, renew the \
             gateway's certificate",
        ),
        DialError::Tls {
            failure: TlsFailure::WrongName { presented, .. },
            ..
        } => CheckKind::Tls.failed(
            format!(
                "certificate issued by {issuer} is not valid for {host} (it is valid for \
                 {presented})"
            ),
            "check that the hostname in --gateway matches the gateway's --public-url",
        ),
        DialError::Tls {
            failure: TlsFailure::Closed,
            ..
        } => CheckKind::Tls.failed(
            "the connection was closed before any TLS response",
            format!(
                "if there is a load balancer, check that it has a healthy backend and an SNI \
                 route for {host}; otherwise, check the port and any firewall"
            ),
        ),
        DialError::Timeout { .. } => CheckKind::Tls.failed(
            error_chain(error),
            "the TCP connection succeeded but the TLS handshake stalled; check that the port is \
             correct and that no firewall filters TLS",
        ),
        _ => CheckKind::Tls.failed(
            error_chain(error),
            "the server did not complete a TLS 1.3 handshake; check the port and any proxy or load \
             balancer in front of the gateway",
        ),
    }
}

/// Returns the hint for an untrusted issuer. A gateway's private CA has a recognizable name. Any
/// other issuer is a TLS inspection proxy or a third-party CA.
fn untrusted_issuer_hint(gateway: &GatewayUrl, issuer: &str, ca_file: Option<&Path>) -> String {
    if gateway.is_websocket() || issuer.contains(ca::ROOT_NAME_PREFIX) {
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
        "if a proxy or load balancer terminates TLS, {}; if the issuer is the gateway's CA, pass its \
         certificate with --ca",
        gateway_tls::termination_hint(gateway)
    )
}

fn describe_validity(validity: Option<Validity>, now: SystemTime) -> String {
    let Some(Validity {
        not_before,
        not_after,
    }) = validity
    else {
        return "its validity period is unknown".to_owned();
    };
    match (
        not_before.duration_since(now),
        now.duration_since(not_after),
    ) {
        (Ok(wait), _) if !wait.is_zero() => {
            format!(
                "according to this host's clock, it becomes valid in {}",
                format_duration(wait)
            )
        }
        (_, Ok(ago)) => format!(
            "according to this host's clock, it expired {} ago",
            format_duration(ago)
        ),
        _ => "according to this host's clock, it is valid".to_owned(),
    }
}

/// Evaluates the gateway's HTTP response. `enrolled` says whether the agent presented a
/// certificate.
pub(crate) fn auth_check(
    gateway: &GatewayUrl,
    response: Result<&GatewayResponse, &DialError>,
    enrolled: bool,
) -> CheckResult {
    let response = match response {
        Ok(response) => response,
        Err(DialError::Tls {
            failure: failure @ TlsFailure::ClientCertificateRejected(_),
            ..
        }) => {
            return CheckKind::Auth.failed(
                failure.to_string(),
                "the agent's certificate has expired or was issued by a different CA; start the agent, which \
                 renews it, and check the agent's log if that fails",
            );
        }
        Err(error) => {
            let hint = "TLS works but the HTTP request failed; check the gateway's log and any proxy or load balancer in front of the gateway";
            return CheckKind::Auth
                .failed(error_chain(error), hint)
                .mark_gateway_unreachable();
        }
    };

    let GatewayResponse {
        status,
        reason,
        text,
        ..
    } = response;
    if reason.is_none() {
        let message =
            MiddleboxResponse::new(StatusCode::from_u16(*status).unwrap_or_default(), text)
                .to_string();
        let hint = "this response did not come from a Warren gateway; check the host and port, and make \
                      sure that a load balancer is not responding in place of the gateway";
        return CheckKind::Auth.failed(message, hint);
    }

    let message = format!("HTTP {status}: {}", sanitize_untrusted_text(text));
    let hint: &str = match (status, enrolled) {
        // The probe does not ask to open a tunnel, so a gateway that accepts the certificate
        // answers 400.
        (400, true) => {
            return CheckKind::Auth.passed("the gateway accepted this agent's certificate");
        }
        (401, false) => {
            let message = "the gateway responded (authentication was not tested because this agent has no certificate yet)";
            return CheckKind::Auth.passed(message);
        }
        (401, true) => &gateway_tls::missing_client_cert_hint(gateway),
        (403, _) => {
            "the gateway no longer accepts this agent; to enroll it again, get a new install command and add --re-enroll to it"
        }
        (503, _) => {
            "the gateway is not accepting tunnels right now and may be restarting; try again, or check the gateway's log"
        }
        _ => "check the gateway's log",
    };

    CheckKind::Auth.failed(message, hint)
}

/// Evaluates clock skew. `date` is the gateway's `Date` header. `start` and `end` are the local
/// times before the request and after the response. Skew that latency or rounding can explain is
/// ignored.
pub(crate) fn clock_skew_check(
    date: SystemTime,
    start: SystemTime,
    end: SystemTime,
) -> CheckResult {
    let ahead = start
        .duration_since(date + DATE_RESOLUTION)
        .unwrap_or_default();
    let behind = date.duration_since(end).unwrap_or_default();
    let hint = "synchronize this host and the gateway with NTP";

    if behind > ca::CLOCK_SKEW_ALLOWANCE {
        let message = format!("{} behind the gateway", format_duration(behind));
        let threshold = format!(
            "a skew of more than {}",
            format_duration(ca::CLOCK_SKEW_ALLOWANCE)
        );
        return CheckKind::Clock.failed(
            message,
            format!("{hint}, because this host rejects newly issued certificates when there is {threshold}"),
        );
    }

    let skew = ahead.max(behind);
    if skew > MAX_CLOCK_SKEW {
        let direction = if ahead > behind { "ahead of" } else { "behind" };
        let message = format!("{} {direction} the gateway", format_duration(skew));
        return CheckKind::Clock.warning(
            message,
            format!("{hint}; clock skew affects certificate validation and log timestamps"),
        );
    }

    let accuracy = skew.max(DATE_RESOLUTION);
    CheckKind::Clock.passed(format!(
        "within {} of the gateway",
        format_duration(accuracy)
    ))
}

/// Truncates untrusted text and replaces its control characters with spaces.
fn sanitize_untrusted_text(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(MAX_CHARS)
        .collect()
}
