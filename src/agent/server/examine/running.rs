//! Queries the running agent's `/readyz` and `/metrics` endpoints, the only sources for the health of its
//! peers and resources.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use warren_core::{id::AgentId, text};
use warren_group::metrics as group;

use super::{Check, Sheet, check::Hop, verdict};
use crate::{config::AgentConfig, metrics};

/// Timeout for both requests together.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Maximum response size in bytes, enough for more than 1,000 resources.
const ANSWER_MAX: usize = 4 << 20;

/// The consequence of not being able to query the agent.
const NOT_CHECKED: &str = "peers and resources were not checked";

/// The running agent's responses.
#[derive(Debug, Clone, Default)]
pub(super) struct Told {
    /// The HTTP status of `/readyz`.
    pub(super) status: u16,
    /// The body of `/readyz`: `ready`, or the reasons why the agent is not.
    pub(super) ready: String,
    /// The body of `/metrics`.
    pub(super) metrics: String,
}

/// Checks the running agent. `agent_id` is the ID stored in the data directory, if the agent is enrolled.
pub(super) async fn look(config: &AgentConfig, own: Option<AgentId>, sheet: &mut Sheet<'_>) {
    let (Some(own), Some(address)) = (own, config.metrics.filter(|address| address.port() > 0)) else {
        let why = match (own, config.metrics) {
            (None, _) => "the agent is not enrolled yet",
            (_, None) => "the agent has no metrics address (set one with --metrics 127.0.0.1:9101)",
            (_, Some(_)) => "the agent's metrics port is assigned dynamically (port 0)",
        };
        return sheet.note(Check::skipped(Hop::Agent, format!("{why}, so {NOT_CHECKED}")));
    };
    let asking = async {
        let (status, ready) = get(address, "/readyz").await?;
        let (_, metrics) = get(address, "/metrics").await?;
        io::Result::Ok(Told { status, ready, metrics })
    };
    match sheet.step(ANSWER_WITHIN, asking).await {
        Ok(timed) => {
            let checks = match &timed.came {
                Ok(told) => judge(told, own),
                Err(error) => vec![silent(address, &error.to_string())],
            };
            let took = timed.took;
            for (number, check) in checks.into_iter().enumerate() {
                sheet.note(if number == 0 { check.took(took) } else { check });
            }
        }
        Err(super::Late::Silent { after }) => {
            sheet.note(silent(address, &format!("timed out after {}", text::duration(after))));
        }
        Err(late) => sheet.note(verdict::late(Hop::Agent, late)),
    }
}

/// Reports an agent that does not respond. This is only a warning, because it may have been stopped on
/// purpose.
fn silent(address: SocketAddr, why: &str) -> Check {
    Check::warn(Hop::Agent, format!("no response from {address}: {why}; {NOT_CHECKED}")).advise(
        "check that the agent is running (`systemctl status warren-agent`) and read its log \
            (`journalctl -u warren-agent`)",
    )
}

/// Derives checks for the agent, its peers and its targets, in that order.
pub(super) fn judge(told: &Told, own: AgentId) -> Vec<Check> {
    let samples = Samples(&told.metrics);
    let Some(id) = samples.label(metrics::INFO, "id") else {
        let advice = "set --metrics to an address that no other process uses";
        return vec![
            Check::warn(Hop::Agent, "the process at the metrics address is not a Warren agent")
                .advise(advice),
        ];
    };
    if id != own.to_string() {
        let seen = format!("the metrics address is in use by a different agent ({id}, expected {own})");
        return vec![Check::warn(Hop::Agent, seen).advise("give each agent its own --metrics address")];
    }
    let mut checks = vec![agent(told, samples), peers(samples)];
    checks
        .extend(samples.all(metrics::RESOURCE_HEALTH, "resource").filter_map(|(name, up)| target(name, up)));
    checks.extend(secret_refusals(samples));
    checks
}

fn agent(told: &Told, samples: Samples<'_>) -> Check {
    let tunnels = samples.value(metrics::TUNNELS).unwrap_or_default();
    if told.status != 200 {
        let ready: String = told.ready.trim().chars().filter(|letter| !letter.is_control()).collect();
        return Check::failed(Hop::Agent, ready, "fix any failed checks above, then check the agent's log");
    }
    if tunnels < 1.0 {
        let advice = "the agent cannot serve traffic without a tunnel; fix any failed checks above, then check the agent's log";
        return Check::failed(Hop::Agent, "running, but no tunnel is established", advice);
    }
    let noun = if tunnels < 2.0 { "tunnel" } else { "tunnels" };
    Check::ok(Hop::Agent, format!("ready, {tunnels} {noun} established"))
}

fn peers(samples: Samples<'_>) -> Check {
    let of = |verdict| {
        let found = samples.all(group::GROUP_MEMBERS, "health").find(|(name, _)| *name == verdict);
        found.map_or(0.0, |(_, count)| count)
    };
    let (up, suspect, down) = (of("up"), of("suspect"), of("down"));
    let seen = format!("{up} up, {suspect} suspect, {down} down");
    let way = "check that all agents are running and can reach each other's peer address \
        (--peer-advertise, port 7400 by default)";
    if samples.value(group::RAFT_STOPPED) == Some(1.0) {
        let seen = format!("Raft has stopped on this agent ({seen})");
        return Check::failed(
            Hop::Peers,
            seen,
            "check the agent's log for the cause: a full disk, a disk error, or a group recovery that excluded this agent",
        );
    }
    if samples.value(group::GROUP_QUORUM) == Some(0.0) {
        let seen = format!("no quorum ({seen})");
        return Check::failed(
            Hop::Peers,
            seen,
            format!("sessions still work, but config changes require a quorum; {way}"),
        );
    }
    if suspect + down > 0.0 {
        return Check::warn(Hop::Peers, seen)
            .advise(format!("run `warren groups status` to see which agents are affected; {way}"));
    }
    Check::ok(Hop::Peers, seen)
}

/// Warns about uses that a secret's policy refused. The counter never resets, so it is reported only while a
/// resource is unhealthy.
fn secret_refusals(samples: Samples<'_>) -> Option<Check> {
    let rules: Vec<&str> =
        samples.all(metrics::SECRET_REFUSALS_TOTAL, "rule").map(|(rule, _)| rule).collect();
    let is_unhealthy = samples.all(metrics::RESOURCE_HEALTH, "resource").any(|(_, up)| up < 1.0);
    (is_unhealthy && !rules.is_empty()).then(|| {
        let message =
            format!("secret policies have refused uses since the agent started (secret_not_allowed: {})", rules.join(", "));
        Check::warn(Hop::Agent, message).advise(
            "search the agent's log for `is not allowed to be sent to`, then correct the resource or the secret's policy",
        )
    })
}

/// Returns `None` for a removed resource, whose gauge is NaN.
fn target(name: &str, up: f64) -> Option<Check> {
    let advice = "check that the target is running and reachable from this host; search the agent's log \
        for `resource is unhealthy` to see the error";
    let check = match up {
        up if up >= 1.0 => Check::ok(Hop::Target, "health checks are passing"),
        up if up > 0.0 => {
            Check::warn(Hop::Target, "recent health checks or connections failed").advise(advice)
        }
        up if up <= 0.0 => Check::failed(Hop::Target, "health checks are failing", advice),
        _ => return None,
    };
    Some(check.of(name))
}

/// A minimal parser for the Prometheus text format as agents write it. The values of the labels that are
/// looked up must not contain quotes.
#[derive(Debug, Clone, Copy)]
struct Samples<'a>(&'a str);

impl<'a> Samples<'a> {
    /// Returns the raw labels and the value of each sample of metric `name`.
    fn of(self, name: &str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.lines().filter_map(move |line| {
            let rest = line.strip_prefix(name)?;
            let (labels, value) = match rest.strip_prefix('{') {
                Some(rest) => rest.rsplit_once("} ")?,
                None => ("", rest.strip_prefix(' ')?),
            };
            Some((labels, value.trim().parse().ok()?))
        })
    }

    /// Returns the value of `label` and the sample value for each sample of metric `name`.
    fn all(self, name: &str, label: &str) -> impl Iterator<Item = (&'a str, f64)> {
        self.of(name).filter_map(move |(labels, value)| Some((label_of(labels, label)?, value)))
    }

    fn label(self, name: &str, label: &str) -> Option<&'a str> {
        self.all(name, label).map(|(value, _)| value).next()
    }

    fn value(self, name: &str) -> Option<f64> {
        self.of(name).map(|(_, value)| value).next()
    }
}

fn label_of<'a>(labels: &'a str, label: &str) -> Option<&'a str> {
    let begin = format!("{label}=\"");
    let at = match labels.starts_with(&begin) {
        true => begin.len(),
        false => labels.find(&format!(",{begin}"))? + 1 + begin.len(),
    };
    labels[at..].split('"').next()
}

/// Sends a GET request and returns the status and body. An unspecified address means loopback.
async fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let own = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let socket = TcpStream::connect((own, address.port())).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    let request = Request::get(path)
        .header(header::HOST, address.to_string())
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let asking = async {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status().as_u16();
        let body =
            Limited::new(response.into_body(), ANSWER_MAX).collect().await.map_err(io::Error::other)?;
        Ok((status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
    };
    let mut asking = std::pin::pin!(asking);
    tokio::select! {
        answer = &mut asking => answer,
        // The connection has finished, so the request already has its data or its error.
        _ = connection => asking.await,
    }
}

#[cfg(test)]
mod tests;
