//! The `otlp` section of the gateway's and the agent's config files.

use std::{fmt, path::PathBuf};

use super::{CollectorUrl, OtlpHeader, OtlpHeaderError, SampleRatio};
use crate::{
    config_section,
    settings::{
        config_reader::SectionReader,
        config_schema::{ConfigSection, TextCheck},
    },
    text_value,
};

config_section! {
    /// The settings for exporting spans. Export is off unless `endpoint` is set.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct OtlpConfig {
        /// URL of an OTLP/gRPC collector for [traces](../guides/monitoring.md). The default port
        /// is 4317.
        pub endpoint: Option<CollectorUrl>,
        /// Fraction of traces to export (0 to 1). Use the same value on gateways and agents.
        #[key(default = 1)]
        pub sample_ratio: SampleRatio,
        /// CA certificate file for verifying the collector. Default: System trust store.
        pub ca: Option<PathBuf>,
        /// Headers to send to the collector, as a list of `NAME=VALUE` or `NAME=@FILE`.
        pub headers: Vec<OtlpHeader>,
    }
}

text_value!(CollectorUrl);
text_value!(SampleRatio => |ratio| ratio.ratio());
text_value!(
    OtlpHeader => |header| header.file().map(|path| format!("{}=@{}", header.name(), path.display())),
    path: |text| text.split_once('=')?.1.trim().strip_prefix('@')
);

/// Unparsed headers from flags and the environment. Each source has its own syntax, and replaces
/// all of the file's.
#[derive(Clone, Default)]
pub struct OtlpHeaderOverrides {
    /// The value of each `--otlp-header` flag.
    pub flags: Vec<String>,
    /// `WARREN_OTLP_HEADERS`.
    pub environment: Option<String>,
}

impl Default for OtlpConfig {
    fn default() -> Self {
        Self::defaults()
    }
}

/// Implemented by hand to omit header values, which may be secrets.
impl fmt::Debug for OtlpHeaderOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtlpHeaderOverrides")
            .finish_non_exhaustive()
    }
}

impl OtlpConfig {
    /// Applies `overrides`, and records errors in the combination of settings. `root` is the top
    /// level of the file, and `check_ca_file` does the I/O that this crate may not do.
    pub fn resolve(
        &mut self,
        root: &SectionReader<'_>,
        overrides: &OtlpHeaderOverrides,
        check_ca_file: TextCheck,
    ) {
        let flags = overrides
            .flags
            .iter()
            .map(|text| OtlpHeader::from_command_line(text));
        let flags = valid_headers(root, "--otlp-header", flags);
        let environment =
            OtlpHeader::from_environment(overrides.environment.as_deref().unwrap_or_default());
        let environment = valid_headers(root, "WARREN_OTLP_HEADERS", environment);
        if let Some(headers) = [flags, environment]
            .into_iter()
            .find(|headers| !headers.is_empty())
        {
            self.headers = headers;
        }
        let has_endpoint = root.has("otlp.endpoint");
        let problem = self.ca.as_ref().and_then(|path| match &self.endpoint {
            None if !has_endpoint => Some("requires otlp.endpoint to be set".to_owned()),
            Some(url) if !url.is_tls() => Some(format!(
                "requires an https:// collector URL, but otlp.endpoint is {url}"
            )),
            _ => check_ca_file(&path.to_string_lossy()).err(),
        });
        if let Some(problem) = problem {
            root.report("otlp.ca", problem);
        }
        if !self.headers.is_empty() && !has_endpoint {
            root.report("otlp.headers", "requires otlp.endpoint to be set");
        }
        for (index, header) in self.headers.iter().enumerate() {
            let name = header.name();
            if self.headers[..index]
                .iter()
                .any(|other| other.name() == name)
            {
                root.report("otlp.headers", format!("duplicate header `{name}`"));
            }
        }
    }

    /// Whether the headers are sent over a network without encryption.
    pub fn sends_headers_unencrypted(&self) -> bool {
        let is_cleartext = |url: &CollectorUrl| !url.is_tls() && !url.is_loopback();
        !self.headers.is_empty() && self.endpoint.as_ref().is_some_and(is_cleartext)
    }
}

/// Returns the valid headers, and records the errors of the others under the name of their
/// `source`.
fn valid_headers(
    root: &SectionReader<'_>,
    source: &str,
    headers: impl Iterator<Item = Result<OtlpHeader, OtlpHeaderError>>,
) -> Vec<OtlpHeader> {
    let mut valid = Vec::new();
    for (index, header) in headers.enumerate() {
        match header {
            Ok(header) => valid.push(header),
            Err(error) => root.report(&format!("{source}[{index}]"), error),
        }
    }
    valid
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::{
        config_reader::ConfigError,
        config_schema::{ConfigValue, KeyOverrides},
    };

    /// Simulates a machine with one CA file.
    fn check_ca_file(path: &str) -> Result<(), String> {
        if path == "ca.pem" {
            Ok(())
        } else {
            Err(format!("failed to read `{path}`"))
        }
    }

    fn read(text: &str, overrides: &OtlpHeaderOverrides) -> Result<OtlpConfig, ConfigError> {
        KeyOverrides::default().read_file("f", &format!("otlp: {text}"), |root| {
            let mut otlp = OtlpConfig::read(root.value("otlp")).unwrap();
            otlp.resolve(root, overrides, check_ca_file);
            otlp
        })
    }

    fn parse_file(text: &str) -> Result<OtlpConfig, ConfigError> {
        read(text, &OtlpHeaderOverrides::default())
    }

    fn error_paths(error: &ConfigError) -> Vec<&str> {
        error
            .problems
            .iter()
            .map(|problem| problem.path.as_str())
            .collect()
    }

    #[test]
    fn dump_round_trips_without_secret_values() {
        let text = "{endpoint: 'https://otel', sample_ratio: 0.5, ca: ca.pem, headers: [authorization=@token, x-key=hush]}";
        let otlp = parse_file(text).unwrap();
        let dump = otlp.to_value();
        assert_eq!(dump["headers"], json!(["authorization=@token"]));
        assert!(!format!("{dump} {otlp:?}").contains("hush"));
        let again = parse_file(&dump.to_string()).unwrap();
        assert_eq!((again.to_value(), again.ca), (dump, otlp.ca));
        assert_eq!(parse_file("").unwrap(), OtlpConfig::default());
    }

    #[test]
    fn flags_override_environment_which_overrides_file() {
        let file = "{endpoint: 'http://file', headers: [of=file]}";
        let mut overrides = OtlpHeaderOverrides {
            environment: Some("of=environment,and=another".into()),
            ..OtlpHeaderOverrides::default()
        };
        let names = |otlp: &OtlpConfig| {
            otlp.headers
                .iter()
                .map(|header| header.name().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&read(file, &overrides).unwrap()), ["of", "and"]);
        overrides.flags = vec!["of-flag=@token".into()];
        let otlp = read(file, &overrides).unwrap();
        assert_eq!(names(&otlp), ["of-flag"]);
        overrides.flags = vec![String::from("of-flag=hush")];
        overrides.environment = Some("Of=hush".into());
        let error = read("{endpoint: 'http://file', headers: [Of=hush]}", &overrides).unwrap_err();
        let paths = [
            "otlp.headers[0]",
            "--otlp-header[0]",
            "WARREN_OTLP_HEADERS[0]",
        ];
        assert_eq!(error_paths(&error), paths, "{error}");
        assert!(
            !format!("{error} {overrides:?}").contains("hush"),
            "{error}"
        );
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        for (text, expected) in [
            (
                "{endpoint: 'http://otel', ca: ca.pem}",
                "otlp.ca: requires an https:// collector",
            ),
            (
                "{endpoint: 'https://otel', ca: none.pem}",
                "otlp.ca: failed to read `none.pem`",
            ),
            ("{ca: ca.pem}", "otlp.ca: requires otlp.endpoint"),
            ("{headers: [a=b]}", "otlp.headers: requires otlp.endpoint"),
            (
                "{endpoint: 'http://otel', headers: [a=b, a=c]}",
                "otlp.headers: duplicate header `a`",
            ),
            (
                "{endpoint: 'http://otel', headers: {a: hush}}",
                "otlp.headers: expected a list",
            ),
            (
                "{endpoint: 'http://otel', cas: ca.pem}",
                "otlp.cas: unknown key, did you mean `ca`?",
            ),
        ] {
            let error = parse_file(text).unwrap_err().to_string();
            assert!(
                error.contains("1 error\n") && error.contains(expected),
                "{error}"
            );
            assert!(!error.contains("hush"), "{error}");
        }
        let error =
            parse_file("{endpoint: ftp, sample_ratio: 2, ca: none, headers: [te=x, a=@none]}")
                .unwrap_err();
        // A missing header file is not an error here, because it is read only when spans are
        // exported.
        assert_eq!(
            error_paths(&error),
            [
                "otlp.endpoint",
                "otlp.sample_ratio",
                "otlp.headers[0]",
                "otlp.ca"
            ]
        );
    }

    #[test]
    fn headers_sent_in_cleartext_are_detected() {
        for (url, exposes) in [
            ("http://otel", true),
            ("http://10.0.0.1:4317", true),
            ("http://localhost.example", true),
            ("https://otel", false),
            ("http://localhost", false),
            ("http://127.0.0.9", false),
            ("http://[::1]", false),
        ] {
            let otlp = parse_file(&format!("{{endpoint: '{url}', headers: [a=b]}}")).unwrap();
            assert_eq!(otlp.sends_headers_unencrypted(), exposes, "{url}");
            assert!(
                !OtlpConfig {
                    headers: Vec::new(),
                    ..otlp
                }
                .sends_headers_unencrypted(),
                "there is nothing to expose"
            );
        }
    }
}
