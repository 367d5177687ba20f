//! The standard variables that the OpenTelemetry libraries leave to the application (OpenTelemetry
//! specification, "Environment Variable Specification" and "Protocol Exporter").

use std::{env, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};

use super::collector_url::CollectorUrl;

const DEFAULT_TIMEOUT_MS: u64 = 10_000;
/// Replaces a timeout of 0, which the specification defines as no limit.
const UNLIMITED_TIMEOUT_MS: u64 = i32::MAX as u64;

/// How to reach the collector.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CollectorSettings {
    pub(super) url: CollectorUrl,
    /// A PEM file that replaces the system's CA certificates.
    pub(super) ca: Option<PathBuf>,
    /// Timeout of one request.
    pub(super) timeout: Duration,
    pub(super) has_headers: bool,
}

/// Reads an environment variable. An empty one counts as unset.
pub(super) fn variable(name: &str) -> Option<String> {
    let value = env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

impl CollectorSettings {
    /// Reads the settings with `variable`. Returns `None` unless export is turned on.
    pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<Option<Self>> {
        let option = |name: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };

        let is_off = variable("OTEL_SDK_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
            || variable("OTEL_TRACES_EXPORTER")
                .is_some_and(|value| value.eq_ignore_ascii_case("none"));
        if is_off {
            return Ok(None);
        }
        let Some(endpoint) = option("ENDPOINT") else {
            return Ok(None);
        };

        ensure!(
            option("PROTOCOL").is_none_or(|protocol| protocol.eq_ignore_ascii_case("grpc")),
            "OTEL_EXPORTER_OTLP_PROTOCOL: only `grpc` is supported"
        );
        ensure!(
            option("CLIENT_CERTIFICATE").is_none(),
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE: client certificates are not supported"
        );

        let timeout_ms = match option("TIMEOUT").map(|text| text.parse()) {
            None => DEFAULT_TIMEOUT_MS,
            Some(Ok(0)) => UNLIMITED_TIMEOUT_MS,
            Some(Ok(ms)) => ms,
            Some(Err(_)) => {
                bail!("OTEL_EXPORTER_OTLP_TIMEOUT: expected a number of milliseconds")
            }
        };

        Ok(Some(Self {
            url: endpoint.parse().context("OTEL_EXPORTER_OTLP_ENDPOINT")?,
            ca: option("CERTIFICATE").map(PathBuf::from),
            timeout: Duration::from_millis(timeout_ms),
            has_headers: option("HEADERS").is_some(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://general");

    fn read(variables: &[(&str, &str)]) -> anyhow::Result<Option<CollectorSettings>> {
        CollectorSettings::read(|name| {
            let (_, value) = variables.iter().find(|(known, _)| *known == name)?;
            Some((*value).to_owned())
        })
    }

    #[test]
    fn export_needs_an_endpoint_and_can_be_turned_off() {
        assert_eq!(read(&[]).unwrap(), None);
        assert!(read(&[ENDPOINT]).unwrap().is_some());
        for off in [
            ("OTEL_SDK_DISABLED", "TRUE"),
            ("OTEL_TRACES_EXPORTER", "none"),
        ] {
            assert_eq!(read(&[ENDPOINT, off]).unwrap(), None);
        }
    }

    #[test]
    fn variable_for_traces_takes_precedence() {
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://traces");
        let settings = read(&[ENDPOINT, traces]).unwrap().unwrap();
        assert_eq!(settings.url.to_string(), "https://traces:4317");
    }

    #[test]
    fn timeout_of_zero_means_no_limit() {
        let settings = read(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_TIMEOUT", "0")]);
        assert!(settings.unwrap().unwrap().timeout > Duration::from_secs(86_400));
    }

    #[test]
    fn error_names_the_variable_and_omits_its_value() {
        for wrong in [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://user:hush@collector"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "client.pem"),
        ] {
            let message = format!("{:#}", read(&[wrong, ENDPOINT]).unwrap_err());
            assert!(
                message.starts_with(wrong.0) && !message.contains(wrong.1),
                "{message}"
            );
        }
    }
}
