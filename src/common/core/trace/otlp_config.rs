//! The `otlp` section of the gateway's and the agent's config files.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value, json};

use super::{CollectorUrl, OtlpHeader, OtlpHeaderError, SampleRatio};
use crate::config_reader::SectionReader;

/// The settings for exporting spans. Export is off unless `endpoint` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtlpConfig {
    pub endpoint: Option<CollectorUrl>,
    /// The fraction of traces to export. Default: all.
    pub sample_ratio: SampleRatio,
    /// PEM file with the CA certificates for an `https://` collector. Default: the system trust store.
    pub ca: Option<PathBuf>,
    /// Headers to send with every export request. Default: none.
    pub headers: Vec<OtlpHeader>,
}

/// Unparsed values from flags and environment variables, which are validated together with the file.
#[derive(Clone, Default)]
pub struct OtlpOverrides {
    /// `--otlp-endpoint` or `WARREN_OTLP_ENDPOINT`.
    pub endpoint: Option<String>,
    /// `--otlp-sample-ratio` or `WARREN_OTLP_SAMPLE_RATIO`.
    pub sample_ratio: Option<String>,
    /// `--otlp-ca` or `WARREN_OTLP_CA`.
    pub ca: Option<PathBuf>,
    /// The value of each `--otlp-header` flag.
    pub headers: Vec<String>,
    /// `WARREN_OTLP_HEADERS`.
    pub environment_headers: Option<String>,
}

impl Default for OtlpConfig {
    fn default() -> Self {
        Self { endpoint: None, sample_ratio: SampleRatio::ALL, ca: None, headers: Vec::new() }
    }
}

/// Implemented by hand to omit header values, which may be secrets.
impl fmt::Debug for OtlpOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtlpOverrides").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl OtlpConfig {
    /// Reads the section and applies the overrides, recording the errors of both. Overriding headers replace
    /// all headers of the file.
    ///
    /// `read` loads the CA file, and `check_roots` validates its PEM content.
    pub fn read<E: fmt::Display>(
        mut section: SectionReader<'_>,
        overrides: &OtlpOverrides,
        read: impl Fn(&Path) -> io::Result<String>,
        check_roots: impl FnOnce(&str) -> Result<(), E>,
    ) -> Self {
        let has_endpoint = section.has("endpoint") || overrides.endpoint.is_some();
        let url: Option<CollectorUrl> =
            section.parse_with_override("endpoint", overrides.endpoint.as_deref());
        let sample = section
            .parse_with_override("sample_ratio", overrides.sample_ratio.as_deref())
            .unwrap_or(SampleRatio::ALL);
        let from_file = section.string("ca").map(PathBuf::from);
        if overrides.ca.is_some() {
            section.mark_overridden("ca");
        }
        let ca = overrides.ca.clone().or(from_file);
        let headers = read_headers(&mut section, overrides);

        let problem = ca.as_deref().and_then(|path| match &url {
            None if !has_endpoint => Some("requires otlp.endpoint to be set".to_owned()),
            Some(url) if !url.is_tls() => {
                Some(format!("requires an https:// collector URL, but otlp.endpoint is {url}"))
            }
            _ => match read(path) {
                Ok(pem) => check_roots(&pem).err().map(|error| format!("`{}`: {error}", path.display())),
                Err(error) => Some(format!("failed to read `{}`: {error}", path.display())),
            },
        });
        if let Some(problem) = problem {
            section.report("ca", problem);
        }
        if !headers.is_empty() && !has_endpoint {
            section.report("headers", "requires otlp.endpoint to be set");
        }
        for (index, header) in headers.iter().enumerate() {
            let name = header.name();
            if headers[..index].iter().any(|other| other.name() == name) {
                section.report("headers", format!("duplicate header `{name}`"));
            }
        }
        section.finish();
        Self { endpoint: url, sample_ratio: sample, ca, headers }
    }

    /// Whether the headers are sent over a network without encryption.
    pub fn sends_headers_unencrypted(&self) -> bool {
        let is_cleartext = |url: &CollectorUrl| !url.is_tls() && !url.is_loopback();
        !self.headers.is_empty() && self.endpoint.as_ref().is_some_and(is_cleartext)
    }

    /// Serializes the settings for `--dump-config`, omitting headers with literal values.
    pub fn dump(&self) -> Value {
        // The ratios 0 and 1 are written as integers.
        let sample = serde_json::from_str(&self.sample_ratio.to_string())
            .unwrap_or_else(|_| json!(self.sample_ratio.ratio()));
        let mut section = Map::from_iter([("sample_ratio".to_owned(), sample)]);
        section.extend(self.endpoint.as_ref().map(|url| ("endpoint".to_owned(), json!(url.to_string()))));
        section.extend(self.ca.as_ref().map(|path| ("ca".to_owned(), json!(path.display().to_string()))));
        let file_headers = self.headers.iter().filter_map(|header| Some((header.name(), header.file()?)));
        let file_headers =
            file_headers.map(|(name, path)| format!("{name}=@{}", path.display())).collect::<Vec<_>>();
        section.extend((!file_headers.is_empty()).then(|| ("headers".to_owned(), json!(file_headers))));
        Value::Object(section)
    }
}

fn read_headers(section: &mut SectionReader<'_>, overrides: &OtlpOverrides) -> Vec<OtlpHeader> {
    let problems = section.problems();
    let from_file = section.list("headers").unwrap_or_default();
    let collect_valid = |from: &str,
                         headers: &mut dyn Iterator<Item = Result<OtlpHeader, OtlpHeaderError>>|
     -> Vec<OtlpHeader> {
        let report = |index, error| problems.report(format!("{from}[{index}]"), error);
        headers
            .enumerate()
            .filter_map(|(index, read)| read.map_err(|error| report(index, error)).ok())
            .collect()
    };
    let flags = &mut overrides.headers.iter().map(|text| OtlpHeader::from_command_line(text));
    let flags = collect_valid("--otlp-header", flags);
    let environment = overrides.environment_headers.as_deref().unwrap_or_default();
    let environment = collect_valid("WARREN_OTLP_HEADERS", &mut OtlpHeader::from_environment(environment));
    [flags, environment, from_file].into_iter().find(|headers| !headers.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config_reader::{ConfigError, ProblemCollector, parse_yaml};

    /// Simulates a machine with two files.
    fn read(text: &str, overrides: &OtlpOverrides) -> Result<OtlpConfig, ConfigError> {
        let problems = ProblemCollector::default();
        let section = SectionReader::at_path("otlp".to_owned(), parse_yaml("f", text)?, &problems);
        let read_file = |path: &Path| match path.to_str() {
            Some("ca.pem") => Ok("a root".to_owned()),
            Some("token") => Ok("Bearer hush\n".to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        let check = |pem: &str| if pem == "a root" { Ok(()) } else { Err("no certificate in it") };
        let otlp = OtlpConfig::read(section, overrides, read_file, check);
        problems.into_result("f", otlp)
    }

    fn parse_file(text: &str) -> Result<OtlpConfig, ConfigError> {
        read(text, &OtlpOverrides::default())
    }

    fn error_paths(error: &ConfigError) -> Vec<&str> {
        error.problems.iter().map(|problem| problem.path.as_str()).collect()
    }

    #[test]
    fn dump_round_trips_without_secret_values() {
        let text = "{endpoint: 'https://otel', sample_ratio: 0.5, ca: ca.pem, headers: [authorization=@token, x-key=hush]}";
        let otlp = parse_file(text).unwrap();
        let dump = otlp.dump();
        assert_eq!(dump["headers"], json!(["authorization=@token"]));
        assert!(!format!("{dump} {otlp:?}").contains("hush"));
        let again = parse_file(&dump.to_string()).unwrap();
        assert_eq!((again.dump(), again.ca), (dump, otlp.ca));
        assert_eq!(parse_file("").unwrap(), OtlpConfig::default());
    }

    #[test]
    fn flags_override_environment_which_overrides_file() {
        let file = "{endpoint: 'http://file', headers: [of=file]}";
        let mut overrides = OtlpOverrides {
            environment_headers: Some("of=environment,and=another".into()),
            ..OtlpOverrides::default()
        };
        let names = |otlp: &OtlpConfig| {
            otlp.headers.iter().map(|header| header.name().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(names(&read(file, &overrides).unwrap()), ["of", "and"]);
        overrides.headers = vec!["of-flag=@token".into()];
        overrides.endpoint = Some("https://flag".into());
        overrides.ca = Some("ca.pem".into());
        let otlp = read(file, &overrides).unwrap();
        assert_eq!(names(&otlp), ["of-flag"]);
        assert_eq!(otlp.endpoint.unwrap().to_string(), "https://flag:4317");
        overrides.headers = vec![String::from("of-flag=hush")];
        overrides.environment_headers = Some("Of=hush".into());
        let error = read("{endpoint: 'http://file', headers: [Of=hush]}", &overrides).unwrap_err();
        let paths = ["otlp.headers[0]", "--otlp-header[0]", "WARREN_OTLP_HEADERS[0]", "otlp.ca"];
        // `ca` is right: the URL of the flag uses https.
        assert_eq!(error_paths(&error), paths[..3], "{error}");
        assert!(!format!("{error} {overrides:?}").contains("hush"), "{error}");
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        for (text, expected) in [
            ("{endpoint: 'http://otel', ca: ca.pem}", "otlp.ca: requires an https:// collector"),
            ("{endpoint: 'https://otel', ca: none.pem}", "otlp.ca: failed to read `none.pem`"),
            ("{endpoint: 'https://otel', ca: token}", "otlp.ca: `token`: no certificate in it"),
            ("{ca: ca.pem}", "otlp.ca: requires otlp.endpoint"),
            ("{headers: [a=b]}", "otlp.headers: requires otlp.endpoint"),
            ("{endpoint: 'http://otel', headers: [a=b, a=c]}", "otlp.headers: duplicate header `a`"),
            ("{endpoint: 'http://otel', headers: {a: hush}}", "otlp.headers: expected a list"),
            ("{endpoint: 'http://otel', cas: ca.pem}", "otlp.cas: unknown key, did you mean `ca`?"),
        ] {
            let error = parse_file(text).unwrap_err().to_string();
            assert!(error.contains("1 error\n") && error.contains(expected), "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
        let error =
            parse_file("{endpoint: ftp, sample_ratio: 2, ca: none, headers: [te=x, a=@none]}").unwrap_err();
        // A missing header file is not an error here, because it is read only when spans are exported.
        assert_eq!(error_paths(&error), ["otlp.endpoint", "otlp.sample_ratio", "otlp.headers[0]", "otlp.ca"]);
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
                !OtlpConfig { headers: Vec::new(), ..otlp }.sends_headers_unencrypted(),
                "there is nothing to expose"
            );
        }
    }
}
