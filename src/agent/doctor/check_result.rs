//! The result types of `warren doctor`.

use std::{fmt, time::Duration};

use serde::{Serialize, Serializer};

/// The kinds of check, in the order in which they run.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    strum::IntoStaticStr,
    strum::Display,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case", const_into_str)]
pub enum CheckKind {
    /// The config file, flags and environment are valid.
    Config,
    /// The data directory is usable.
    DataDir,
    /// Free space on the data directory's disk.
    DiskSpace,
    /// The fsync latency of the data directory's disk.
    DiskLatency,
    /// The kernel lets the agent select BBR congestion control.
    Bbr,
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
    /// For a `wss://` URL, the load balancer's certificate and the WebSocket upgrade.
    Websocket,
    /// The gateway's certificate, and which CA verifies it.
    Tls,
    /// The gateway accepts this agent's certificate.
    Auth,
    /// The clock skew between this host and the gateway.
    Clock,
    /// Full-size packets reach the gateway and come back.
    Mtu,
    /// The speed of one connection to the gateway. Runs only on request.
    Throughput,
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
    /// The TCP statistics of one of the running agent's tunnels.
    Tunnel,
    /// The health of the other agents in the group, as the running agent reports it.
    Peers,
    /// The reachability of one target.
    Target,
}

/// Whether a check passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum CheckStatus {
    Ok,
    /// The check passed, but found something that needs attention.
    Warn,
    Failed,
    /// The check did not run. The result's message gives the reason.
    Skipped,
}

/// The result of one check. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    pub name: CheckKind,
    /// What was checked, such as a gateway's URL or a target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    pub status: CheckStatus,
    pub message: String,
    /// How long the check took. Serialized in milliseconds.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "serialize_millis"
    )]
    #[serde(rename = "duration_ms")]
    pub duration: Option<Duration>,
    /// The suggested fix. Always present if the check failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The check failed because a gateway is unreachable.
    #[serde(skip)]
    pub(super) is_gateway_unreachable: bool,
}

/// The overall result, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DoctorOutcome {
    /// No check failed, though there may be warnings.
    Passed,
    Failed,
    InvalidConfig,
    /// A gateway cannot be reached.
    GatewayUnreachable,
}

/// The results of all checks, as `warren doctor` prints them in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DoctorReport {
    pub checks: Vec<CheckResult>,
    /// True if no check failed.
    pub ok: bool,
}

impl DoctorReport {
    pub(super) fn new(checks: Vec<CheckResult>) -> Self {
        let ok = checks
            .iter()
            .all(|check| check.status != CheckStatus::Failed);
        Self { checks, ok }
    }

    /// Adds a failed check saying that the agent's service is not running.
    pub fn add_stopped_service_failure(&mut self, message: &str, hint: &str) -> &CheckResult {
        self.ok = false;
        self.checks.push(CheckKind::Agent.failed(message, hint));
        &self.checks[self.checks.len() - 1]
    }

    /// Returns the overall result. An invalid config takes precedence over an unreachable gateway,
    /// which takes precedence over other failures.
    pub fn outcome(&self) -> DoctorOutcome {
        match self.failures().next() {
            None => DoctorOutcome::Passed,
            Some(first) if first.name == CheckKind::Config => DoctorOutcome::InvalidConfig,
            Some(_) if self.failures().any(|check| check.is_gateway_unreachable) => {
                DoctorOutcome::GatewayUnreachable
            }
            Some(_) => DoctorOutcome::Failed,
        }
    }

    /// Returns the failed checks in order. The first is the most likely root cause.
    pub fn failures(&self) -> impl Iterator<Item = &CheckResult> {
        self.checks
            .iter()
            .filter(|check| check.status == CheckStatus::Failed)
    }
}

impl CheckResult {
    pub(super) fn with_subject(mut self, subject: impl fmt::Display) -> Self {
        self.subject = Some(subject.to_string());
        self
    }

    pub(super) fn with_duration(mut self, time: Duration) -> Self {
        self.duration = Some(time);
        self
    }

    pub(super) fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Marks a failure as caused by an unreachable gateway.
    pub(super) fn mark_gateway_unreachable(mut self) -> Self {
        self.is_gateway_unreachable = self.status == CheckStatus::Failed;
        self
    }
}

impl CheckKind {
    /// Returns a passed check of this kind.
    pub(super) fn passed(self, message: impl Into<String>) -> CheckResult {
        self.result(CheckStatus::Ok, message.into())
    }

    pub(super) fn warning(
        self,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> CheckResult {
        self.result(CheckStatus::Warn, message.into())
            .with_hint(hint)
    }

    pub(super) fn failed(self, message: impl Into<String>, hint: impl Into<String>) -> CheckResult {
        self.result(CheckStatus::Failed, message.into())
            .with_hint(hint)
    }

    pub(super) fn skipped(self, reason: impl Into<String>) -> CheckResult {
        self.result(CheckStatus::Skipped, reason.into())
    }

    fn result(self, status: CheckStatus, message: String) -> CheckResult {
        CheckResult {
            name: self,
            subject: None,
            status,
            message,
            duration: None,
            hint: None,
            is_gateway_unreachable: false,
        }
    }
}

/// Serializes a duration as milliseconds, rounded to one decimal place.
fn serialize_millis<S: Serializer>(
    time: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let ms = time.unwrap_or_default().as_secs_f64() * 1_000.0;
    serializer.serialize_f64((ms * 10.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(checks: Vec<CheckResult>) -> (bool, DoctorOutcome) {
        let report = DoctorReport::new(checks);
        (report.ok, report.outcome())
    }

    #[test]
    fn outcome_depends_on_failures_not_warnings() {
        let ok = CheckKind::DataDir.passed("");
        let warn = CheckKind::DiskLatency.warning("", "");
        let failed = |kind: CheckKind| kind.failed("", "");
        let skipped = CheckKind::Tls.skipped("");
        assert_eq!(
            outcome(vec![ok.clone(), warn, skipped]),
            (true, DoctorOutcome::Passed)
        );
        assert_eq!(
            outcome(vec![ok.clone(), failed(CheckKind::Target)]),
            (false, DoctorOutcome::Failed)
        );
        let away = failed(CheckKind::Tcp).mark_gateway_unreachable();
        assert_eq!(
            outcome(vec![failed(CheckKind::Identity), ok, away]),
            (false, DoctorOutcome::GatewayUnreachable)
        );
        assert_eq!(
            outcome(vec![failed(CheckKind::Config)]),
            (false, DoctorOutcome::InvalidConfig)
        );
        assert_eq!(
            outcome(vec![
                CheckKind::Clock.warning("", "").mark_gateway_unreachable()
            ]),
            (true, DoctorOutcome::Passed)
        );
    }

    #[test]
    fn json_report_uses_displayed_names() {
        let check = CheckKind::Tcp
            .passed("x")
            .with_subject("https://gw:443")
            .with_duration(Duration::from_micros(1_260));
        let text = serde_json::to_string(&DoctorReport::new(vec![check])).unwrap();
        let expected = r#"{"checks":[{"name":"tcp","subject":"https://gw:443","status":"ok","message":"x","duration_ms":1.3}],"ok":true}"#;
        assert_eq!(text, expected);
        for kind in [
            CheckKind::Config,
            CheckKind::DataDir,
            CheckKind::ProxyConnect,
            CheckKind::Target,
        ] {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.into_str());
        }
        assert_eq!(
            serde_json::to_value(CheckStatus::Failed).unwrap(),
            CheckStatus::Failed.into_str()
        );
    }
}
