//! Parses the `kubernetes` section, which identifies the agent's pod and the API server.

use std::{path::PathBuf, str::FromStr};

use serde::Serialize;
use thiserror::Error;
use warren_core::{config_dump, config_reader::SectionReader, destination::Target};
use warren_net::kubernetes::{DEFAULT_SERVICE_ACCOUNT_DIR, KubernetesApi, is_object_name};

use super::ConfigOverrides;

/// The settings that the agent needs to look up its StatefulSet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KubernetesConfig {
    #[serde(serialize_with = "config_dump::display")]
    pub pod: PodName,
    /// Host and port of the API server.
    pub api_server: Target,
    /// The directory that contains `token` and `ca.crt`. Default: the standard mount path.
    pub service_account_dir: PathBuf,
}

impl KubernetesConfig {
    pub(crate) fn api(&self) -> KubernetesApi {
        KubernetesApi {
            server: self.api_server.clone(),
            service_account_dir: self.service_account_dir.clone(),
        }
    }
}

/// A pod of a StatefulSet: `NAMESPACE/SET-ORDINAL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodName {
    pub namespace: String,
    pub stateful_set: String,
    pub ordinal: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid StatefulSet pod `{0}`: expected NAMESPACE/NAME, such as site/agent-0")]
pub struct PodNameError(String);

impl FromStr for PodName {
    type Err = PodNameError;

    fn from_str(text: &str) -> Result<Self, PodNameError> {
        let invalid = || PodNameError(text.to_owned());
        let (namespace, pod) = text.split_once('/').ok_or_else(invalid)?;
        let (set, ordinal) = pod.rsplit_once('-').ok_or_else(invalid)?;
        // The namespace and the name become URL path segments.
        if !is_object_name(namespace)
            || !is_object_name(set)
            || !ordinal.bytes().all(|byte| byte.is_ascii_digit())
        {
            return Err(invalid());
        }
        let ordinal = ordinal.parse().map_err(|_| invalid())?;
        Ok(Self { namespace: namespace.to_owned(), stateful_set: set.to_owned(), ordinal })
    }
}

impl std::fmt::Display for PodName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}-{}", self.namespace, self.stateful_set, self.ordinal)
    }
}

/// Returns the API server that the environment of every pod names, with the standard credentials.
pub(super) fn api_from_environment(overrides: &ConfigOverrides) -> Option<KubernetesApi> {
    let port = overrides.kubernetes_port.as_ref()?.parse().ok()?;
    let server = Target::new(overrides.kubernetes_host.as_ref()?, port).ok()?;
    Some(KubernetesApi { server, service_account_dir: DEFAULT_SERVICE_ACCOUNT_DIR.into() })
}

/// Parses the `kubernetes` section.
pub(super) fn read(mut section: SectionReader<'_>, overrides: &ConfigOverrides) -> Option<KubernetesConfig> {
    let (has_pod, has_api) = (section.has("pod"), section.has("api_server"));
    let pod = section.parse("pod");
    let from_environment = api_from_environment(overrides).filter(|_| !has_api);
    let api = section.parse("api_server").or(from_environment.map(|api| api.server));
    let account = section
        .string("service_account_dir")
        .map_or_else(|| PathBuf::from(DEFAULT_SERVICE_ACCOUNT_DIR), PathBuf::from);
    if !has_pod {
        section.report("pod", "must be set to this agent's pod, in the form NAMESPACE/NAME");
    }
    if !has_api && api.is_none() {
        section.report(
            "api_server",
            "required unless KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are set",
        );
    }
    section.finish();
    Some(KubernetesConfig { pod: pod?, api_server: api?, service_account_dir: account })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_name_parses_namespace_set_and_ordinal() {
        let pod: PodName = "site/warren-agent-12".parse().unwrap();
        assert_eq!(
            (pod.namespace.as_str(), pod.stateful_set.as_str(), pod.ordinal),
            ("site", "warren-agent", 12)
        );
        assert_eq!(pod.to_string(), "site/warren-agent-12");
        for text in [
            "agent-0",
            "site/agent",
            "site/agent-x",
            "site/-1",
            "/a-0",
            "a/b/c-0",
            "../a-0",
            "a/b-+1",
            "a/b?-1",
        ] {
            assert!(text.parse::<PodName>().is_err(), "{text}");
        }
    }
}
