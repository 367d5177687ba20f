//! The result types of `warren doctor`.

use std::{fmt, time::Duration};

use serde::{Serialize, Serializer};

/// The kinds of check, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hop {
    /// The config file, flags and environment are valid.
    Config,
    /// The data directory is usable.
    DataDir,
    /// Free space on the data directory's disk.
    DiskSpace,
    /// The fsync latency of the data directory's disk.
    DiskLatency,
    /// The agent's certificate or, before enrollment, its registration token.
    Identity,
    /// The CA certificates that verify gateways.
    Ca,
    /// Which outbound proxy is used, if any.
    Proxy,
    /// The hostname of the first hop (the proxy or the gateway) resolves.
    Dns,
    /// The first hop accepts TCP connections.
    Tcp,
    /// The proxy allows a connection to the gateway.
    ProxyConnect,
    /// The gateway's certificate, and which CA verifies it.
    Tls,
    /// The gateway accepts this agent's certificate.
    Auth,
    /// The clock skew between this host and the gateway.
    Clock,
    /// A secret defined in the agent's config file.
    Secret,
    /// A folder defined in the agent's config file.
    Folder,
    /// A command set defined in the agent's config file.
    Commands,
    /// The agent's config file has an egress allow list.
    Egress,
    /// The running agent.
    Agent,
    /// The health of the other agents in the group, as the running agent reports it.
    Peers,
    /// The reachability of one target.
    Target,
}

/// Whether a check passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Status {
    Ok,
    /// It works, but needs attention.
    Warn,
    Failed,
    /// Not checked; `message` says why.
    Skipped,
}

/// The result of one check. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub name: Hop,
    /// What was checked: a gateway's URL, a target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    pub status: Status,
    pub message: String,
    /// How long the check took, milliseconds.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_millis")]
    #[serde(rename = "duration_ms")]
    pub duration: Option<Duration>,
    /// The suggested fix. Always present if the check failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The check failed because a gateway is unreachable.
    #[serde(skip)]
    pub(super) is_away: bool,
}

/// The overall result, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// No check failed, though there may be warnings.
    Fine,
    Failed,
    WrongSettings,
    /// A gateway cannot be reached.
    GatewayAway,
}

/// The results of all checks, as `warren doctor` prints them in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    pub checks: Vec<Check>,
    /// No check failed.
    pub ok: bool,
}

impl Report {
    pub(super) fn new(checks: Vec<Check>) -> Self {
        let ok = checks.iter().all(|check| check.status != Status::Failed);
        Self { checks, ok }
    }

    /// Adds a failed check saying that the agent's service is not running. `state` is the service manager's
    /// term for its state.
    pub fn add_stopped(&mut self, unit: &str, state: &str) -> &Check {
        let advice =
            format!("run `journalctl -u {unit}` to see why it stopped, then `systemctl start {unit}`");
        self.ok = false;
        self.checks.push(Check::failed(Hop::Agent, format!("{unit} is not running ({state})"), advice));
        &self.checks[self.checks.len() - 1]
    }

    /// Returns the overall result. An invalid config takes precedence over an unreachable gateway, which
    /// takes precedence over other failures.
    pub fn outcome(&self) -> Outcome {
        match self.failed().next() {
            None => Outcome::Fine,
            Some(first) if first.name == Hop::Config => Outcome::WrongSettings,
            Some(_) if self.failed().any(|check| check.is_away) => Outcome::GatewayAway,
            Some(_) => Outcome::Failed,
        }
    }

    /// Returns the failed checks in order. The first is the most likely root cause.
    pub fn failed(&self) -> impl Iterator<Item = &Check> {
        self.checks.iter().filter(|check| check.status == Status::Failed)
    }
}

impl Check {
    pub(super) fn ok(name: Hop, message: impl Into<String>) -> Self {
        Self::new(name, Status::Ok, message)
    }

    pub(super) fn warn(name: Hop, message: impl Into<String>) -> Self {
        Self::new(name, Status::Warn, message)
    }

    pub(super) fn failed(name: Hop, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(name, Status::Failed, message).advise(advice)
    }

    pub(super) fn skipped(name: Hop, why: impl Into<String>) -> Self {
        Self::new(name, Status::Skipped, why)
    }

    fn new(name: Hop, status: Status, message: impl Into<String>) -> Self {
        Self {
            name,
            subject: None,
            status,
            message: message.into(),
            duration: None,
            hint: None,
            is_away: false,
        }
    }

    pub(super) fn of(mut self, whose: impl fmt::Display) -> Self {
        self.subject = Some(whose.to_string());
        self
    }

    pub(super) fn took(mut self, time: Duration) -> Self {
        self.duration = Some(time);
        self
    }

    pub(super) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.hint = Some(advice.into());
        self
    }

    /// Marks a failure as caused by an unreachable gateway.
    pub(super) fn away(mut self) -> Self {
        self.is_away = self.status == Status::Failed;
        self
    }
}

impl Hop {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::DataDir => "data-dir",
            Self::DiskSpace => "disk-space",
            Self::DiskLatency => "disk-latency",
            Self::Identity => "identity",
            Self::Ca => "ca",
            Self::Proxy => "proxy",
            Self::Dns => "dns",
            Self::Tcp => "tcp",
            Self::ProxyConnect => "proxy-connect",
            Self::Tls => "tls",
            Self::Auth => "auth",
            Self::Clock => "clock",
            Self::Egress => "egress",
            Self::Secret => "secret",
            Self::Folder => "folder",
            Self::Commands => "commands",
            Self::Agent => "agent",
            Self::Peers => "peers",
            Self::Target => "target",
        }
    }
}

impl Status {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
        }
    }
}

impl fmt::Display for Hop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Serializes a duration as milliseconds, rounded to one decimal place.
fn serialize_millis<S: Serializer>(time: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    let ms = time.unwrap_or_default().as_secs_f64() * 1_000.0;
    serializer.serialize_f64((ms * 10.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(checks: Vec<Check>) -> (bool, Outcome) {
        let report = Report::new(checks);
        (report.ok, report.outcome())
    }

    #[test]
    fn what_failed_decides_and_warnings_do_not() {
        let (ok, warn) = (Check::ok(Hop::DataDir, ""), Check::warn(Hop::DiskLatency, ""));
        let failed = |hop| Check::failed(hop, "", "");
        let skipped = Check::skipped(Hop::Tls, "");
        assert_eq!(outcome(vec![ok.clone(), warn, skipped]), (true, Outcome::Fine));
        assert_eq!(outcome(vec![ok.clone(), failed(Hop::Target)]), (false, Outcome::Failed));
        let away = failed(Hop::Tcp).away();
        assert_eq!(outcome(vec![failed(Hop::Identity), ok, away]), (false, Outcome::GatewayAway));
        assert_eq!(outcome(vec![failed(Hop::Config)]), (false, Outcome::WrongSettings));
        assert_eq!(outcome(vec![Check::warn(Hop::Clock, "").away()]), (true, Outcome::Fine));
    }

    #[test]
    fn programs_read_the_words_that_people_see() {
        let check = Check::ok(Hop::Tcp, "x").of("https://gw:443").took(Duration::from_micros(1_260));
        let text = serde_json::to_string(&Report::new(vec![check])).unwrap();
        let expected = r#"{"checks":[{"name":"tcp","subject":"https://gw:443","status":"ok","message":"x","duration_ms":1.3}],"ok":true}"#;
        assert_eq!(text, expected);
        for hop in [Hop::Config, Hop::DataDir, Hop::ProxyConnect, Hop::Target] {
            assert_eq!(serde_json::to_value(hop).unwrap(), hop.as_str());
        }
        assert_eq!(serde_json::to_value(Status::Failed).unwrap(), Status::Failed.as_str());
    }
}
