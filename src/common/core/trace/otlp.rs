//! The `otlp` section of the gateway's and the agent's config files.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value, json};

use super::{Collector, Header, HeaderError, Sample};
use crate::fields::Fields;

/// The settings for exporting spans. Export is off unless `endpoint` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Otlp {
    pub endpoint: Option<Collector>,
    /// Default: all traces.
    pub sample_ratio: Sample,
    /// PEM file with the root certificates for a collector on https. Default: the system's.
    pub ca: Option<PathBuf>,
    /// Sent with every message. Default: none.
    pub headers: Vec<Header>,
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
    /// Each `--otlp-header`.
    pub headers: Vec<String>,
    /// `WARREN_OTLP_HEADERS`.
    pub environment_headers: Option<String>,
}

impl Default for Otlp {
    fn default() -> Self {
        Self { endpoint: None, sample_ratio: Sample::ALL, ca: None, headers: Vec::new() }
    }
}

/// Headers may hold secrets.
impl fmt::Debug for OtlpOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtlpOverrides").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl Otlp {
    /// Reads the section and applies the overrides, recording the errors of both. Overriding headers replace
    /// all headers of the file.
    ///
    /// `read` loads the CA file, and `check_roots` validates its PEM content.
    pub fn read<E: fmt::Display>(
        mut section: Fields<'_>,
        given: &OtlpOverrides,
        read: impl Fn(&Path) -> io::Result<String>,
        check_roots: impl FnOnce(&str) -> Result<(), E>,
    ) -> Self {
        let is_named = section.has("endpoint") || given.endpoint.is_some();
        let url: Option<Collector> = section.pick("endpoint", given.endpoint.as_deref());
        let sample = section.pick("sample_ratio", given.sample_ratio.as_deref()).unwrap_or(Sample::ALL);
        let of_file = section.text("ca").map(PathBuf::from);
        if given.ca.is_some() {
            section.mark_overridden("ca");
        }
        let ca = given.ca.clone().or(of_file);
        let headers = read_headers(&mut section, given);

        let wrong = ca.as_deref().and_then(|path| match &url {
            None if !is_named => Some("requires otlp.endpoint to be set".to_owned()),
            Some(url) if !url.is_tls() => {
                Some(format!("requires an https:// collector URL, but otlp.endpoint is {url}"))
            }
            _ => match read(path) {
                Ok(pem) => check_roots(&pem).err().map(|error| format!("`{}`: {error}", path.display())),
                Err(error) => Some(format!("failed to read `{}`: {error}", path.display())),
            },
        });
        if let Some(wrong) = wrong {
            section.note("ca", wrong);
        }
        if !headers.is_empty() && !is_named {
            section.note("headers", "requires otlp.endpoint to be set");
        }
        for (index, header) in headers.iter().enumerate() {
            let name = header.name();
            if headers[..index].iter().any(|other| other.name() == name) {
                section.note("headers", format!("duplicate header `{name}`"));
            }
        }
        section.finish();
        Self { endpoint: url, sample_ratio: sample, ca, headers }
    }

    /// Whether the headers are sent over a network without encryption.
    pub fn exposes_headers(&self) -> bool {
        let in_the_open = |url: &Collector| !url.is_tls() && !url.is_on_this_machine();
        !self.headers.is_empty() && self.endpoint.as_ref().is_some_and(in_the_open)
    }

    /// Serializes the settings for `--dump-config`, omitting headers with literal values.
    pub fn dump(&self) -> Value {
        // The ratios 0 and 1 are written as integers.
        let sample = serde_json::from_str(&self.sample_ratio.to_string())
            .unwrap_or_else(|_| json!(self.sample_ratio.share()));
        let mut section = Map::from_iter([("sample_ratio".to_owned(), sample)]);
        section.extend(self.endpoint.as_ref().map(|url| ("endpoint".to_owned(), json!(url.to_string()))));
        section.extend(self.ca.as_ref().map(|path| ("ca".to_owned(), json!(path.display().to_string()))));
        let held = self.headers.iter().filter_map(|header| Some((header.name(), header.file()?)));
        let held = held.map(|(name, path)| format!("{name}=@{}", path.display())).collect::<Vec<_>>();
        section.extend((!held.is_empty()).then(|| ("headers".to_owned(), json!(held))));
        Value::Object(section)
    }
}

fn read_headers(section: &mut Fields<'_>, given: &OtlpOverrides) -> Vec<Header> {
    let problems = section.problems();
    let of_file = section.list("headers").unwrap_or_default();
    let kept = |from: &str, headers: &mut dyn Iterator<Item = Result<Header, HeaderError>>| -> Vec<Header> {
        let note = |index, error| problems.note(format!("{from}[{index}]"), error);
        headers
            .enumerate()
            .filter_map(|(index, read)| read.map_err(|error| note(index, error)).ok())
            .collect()
    };
    let flags = &mut given.headers.iter().map(|text| Header::from_command_line(text));
    let flags = kept("--otlp-header", flags);
    let environment = given.environment_headers.as_deref().unwrap_or_default();
    let environment = kept("WARREN_OTLP_HEADERS", &mut Header::from_environment(environment));
    [flags, environment, of_file].into_iter().find(|headers| !headers.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::{ConfigError, Problems, parse_yaml};

    /// Simulates a machine with two files.
    fn read(text: &str, given: &OtlpOverrides) -> Result<Otlp, ConfigError> {
        let problems = Problems::default();
        let section = Fields::at("otlp".to_owned(), parse_yaml("f", text)?, &problems);
        let look = |path: &Path| match path.to_str() {
            Some("ca.pem") => Ok("a root".to_owned()),
            Some("token") => Ok("Bearer hush\n".to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        let check = |pem: &str| if pem == "a root" { Ok(()) } else { Err("no certificate in it") };
        let otlp = Otlp::read(section, given, look, check);
        problems.into_result("f", otlp)
    }

    fn of_file(text: &str) -> Result<Otlp, ConfigError> {
        read(text, &OtlpOverrides::default())
    }

    fn mistakes(error: &ConfigError) -> Vec<&str> {
        error.problems.iter().map(|problem| problem.path.as_str()).collect()
    }

    #[test]
    fn what_is_dumped_reads_back_without_its_secrets() {
        let text = "{endpoint: 'https://otel', sample_ratio: 0.5, ca: ca.pem, headers: [authorization=@token, x-key=hush]}";
        let otlp = of_file(text).unwrap();
        let dump = otlp.dump();
        assert_eq!(dump["headers"], json!(["authorization=@token"]));
        assert!(!format!("{dump} {otlp:?}").contains("hush"));
        let again = of_file(&dump.to_string()).unwrap();
        assert_eq!((again.dump(), again.ca), (dump, otlp.ca));
        assert_eq!(of_file("").unwrap(), Otlp::default());
    }

    #[test]
    fn flags_win_over_the_environment_and_that_over_the_file() {
        let file = "{endpoint: 'http://file', headers: [of=file]}";
        let mut given = OtlpOverrides {
            environment_headers: Some("of=environment,and=another".into()),
            ..OtlpOverrides::default()
        };
        let names =
            |otlp: &Otlp| otlp.headers.iter().map(|header| header.name().to_owned()).collect::<Vec<_>>();
        assert_eq!(names(&read(file, &given).unwrap()), ["of", "and"]);
        given.headers = vec!["of-flag=@token".into()];
        given.endpoint = Some("https://flag".into());
        given.ca = Some("ca.pem".into());
        let otlp = read(file, &given).unwrap();
        assert_eq!(names(&otlp), ["of-flag"]);
        assert_eq!(otlp.endpoint.unwrap().to_string(), "https://flag:4317");
        given.headers = vec![String::from("of-flag=hush")];
        given.environment_headers = Some("Of=hush".into());
        let error = read("{endpoint: 'http://file', headers: [Of=hush]}", &given).unwrap_err();
        let places = ["otlp.headers[0]", "--otlp-header[0]", "WARREN_OTLP_HEADERS[0]", "otlp.ca"];
        // `ca` is right: the URL of the flag uses https.
        assert_eq!(mistakes(&error), places[..3], "{error}");
        assert!(!format!("{error} {given:?}").contains("hush"), "{error}");
    }

    #[test]
    fn every_mistake_is_told_at_once() {
        for (text, wanted) in [
            ("{endpoint: 'http://otel', ca: ca.pem}", "otlp.ca: requires an https:// collector"),
            ("{endpoint: 'https://otel', ca: none.pem}", "otlp.ca: failed to read `none.pem`"),
            ("{endpoint: 'https://otel', ca: token}", "otlp.ca: `token`: no certificate in it"),
            ("{ca: ca.pem}", "otlp.ca: requires otlp.endpoint"),
            ("{headers: [a=b]}", "otlp.headers: requires otlp.endpoint"),
            ("{endpoint: 'http://otel', headers: [a=b, a=c]}", "otlp.headers: duplicate header `a`"),
            ("{endpoint: 'http://otel', headers: {a: hush}}", "otlp.headers: expected a list"),
            ("{endpoint: 'http://otel', cas: ca.pem}", "otlp.cas: unknown key, did you mean `ca`?"),
        ] {
            let told = of_file(text).unwrap_err().to_string();
            assert!(told.contains("1 error\n") && told.contains(wanted), "{told}");
            assert!(!told.contains("hush"), "{told}");
        }
        let error =
            of_file("{endpoint: ftp, sample_ratio: 2, ca: none, headers: [te=x, a=@none]}").unwrap_err();
        // A missing header file is not an error here, because it is read only when spans are exported.
        assert_eq!(mistakes(&error), ["otlp.endpoint", "otlp.sample_ratio", "otlp.headers[0]", "otlp.ca"]);
    }

    #[test]
    fn headers_in_the_open_are_known() {
        for (url, exposes) in [
            ("http://otel", true),
            ("http://10.0.0.1:4317", true),
            ("http://localhost.example", true),
            ("https://otel", false),
            ("http://localhost", false),
            ("http://127.0.0.9", false),
            ("http://[::1]", false),
        ] {
            let otlp = of_file(&format!("{{endpoint: '{url}', headers: [a=b]}}")).unwrap();
            assert_eq!(otlp.exposes_headers(), exposes, "{url}");
            assert!(!Otlp { headers: Vec::new(), ..otlp }.exposes_headers(), "there is nothing to expose");
        }
    }
}
