//! The `acme` section: a public certificate that the gateways obtain by themselves.

use std::{net::IpAddr, path::PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use warren_core::settings::config_reader::SectionReader;
use warren_identity::tls::check_ca_file;

use super::GatewayConfig;

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AcmeConfig {
    /// Get and renew a
    /// [public certificate](../guides/install-gateway.md#use-a-publicly-trusted-certificate)
    /// with ACME. This accepts the CA's terms of service.
    pub enabled: bool,
    /// Directory URL of the ACME server.
    #[default("https://acme-v02.api.letsencrypt.org/directory")]
    pub directory: String,
    /// CA certificate file for verifying the ACME server. Default: System trust store.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Contact address of the ACME account.
    pub email: Option<String>,
}

pub(super) fn validate(section: &SectionReader<'_>) {
    section.check("directory", check_directory);
    section.check("ca", check_ca_file);
}

impl GatewayConfig {
    /// Returns why ACME is enabled but cannot work with the other settings.
    pub(super) fn find_acme_conflict(&self) -> Option<&'static str> {
        if !self.acme.enabled {
            None
        } else if self.caller_cert.is_some() {
            Some("cannot be combined with caller_cert; remove one of them")
        } else if self.domain.is_some() {
            Some("cannot get the wildcard certificate that `domain` needs; use caller_cert instead")
        } else if self.public_url.is_none() {
            Some("requires public_url, whose host the certificate is for")
        } else if self
            .caller_facing_names()
            .iter()
            .any(|name| name.parse::<IpAddr>().is_ok())
        {
            Some("requires DNS names, not IP addresses, in public_url and advertised_host")
        } else {
            None
        }
    }
}

fn check_directory(text: &str) -> Result<(), String> {
    match text.parse::<hyper::Uri>() {
        Ok(uri) if uri.scheme_str() == Some("https") => Ok(()),
        _ => Err("expected the https:// URL of an ACME directory".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_rule_out_acme_are_rejected() {
        for (keys, expected) in [
            ("listen: '[::]:443'", "requires public_url"),
            ("public_url: 'https://192.0.2.1'", "DNS names"),
            (
                "public_url: 'https://a', advertised_host: '::1'",
                "DNS names",
            ),
            ("public_url: 'https://a', caller_cert: a.pem", "caller_cert"),
            ("public_url: 'https://a', domain: b.example", "wildcard"),
        ] {
            let text = format!("{{acme: {{enabled: true}}, {keys}}}");
            let error = GatewayConfig::parse("test", &text, &Default::default()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
