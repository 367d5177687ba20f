//! Parses the `kubernetes` section, which identifies the agent's pod and the API server.

use std::{path::PathBuf, str::FromStr};

use serde::Serialize;
use thiserror::Error;
use warren_core::{config_dump, destination::Target, fields::Fields};

use super::Overrides;

/// Where Kubernetes mounts a pod's service account credentials.
const ACCOUNT_DEFAULT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The settings that the agent needs to look up its StatefulSet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Kubernetes {
    #[serde(serialize_with = "config_dump::display")]
    pub pod: Pod,
    /// Host and port of the API server.
    pub api_server: Target,
    /// The directory that contains `token` and `ca.crt`. Default: the standard mount path.
    pub service_account_dir: PathBuf,
}

/// A pod of a StatefulSet: `NAMESPACE/SET-ORDINAL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub set: String,
    pub ordinal: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid StatefulSet pod `{0}`: expected NAMESPACE/NAME, such as site/agent-0")]
pub struct PodError(String);

impl FromStr for Pod {
    type Err = PodError;

    fn from_str(text: &str) -> Result<Self, PodError> {
        let refused = || PodError(text.to_owned());
        let (namespace, pod) = text.split_once('/').ok_or_else(refused)?;
        let (set, ordinal) = pod.rsplit_once('-').ok_or_else(refused)?;
        // The namespace and the name become URL path segments.
        let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
        let is_name = |name: &str| !name.is_empty() && name.bytes().all(plain) && !name.starts_with('.');
        if !is_name(namespace) || !is_name(set) || !ordinal.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(refused());
        }
        let ordinal = ordinal.parse().map_err(|_| refused())?;
        Ok(Self { namespace: namespace.to_owned(), set: set.to_owned(), ordinal })
    }
}

impl std::fmt::Display for Pod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}-{}", self.namespace, self.set, self.ordinal)
    }
}

/// Parses the `kubernetes` section.
pub(super) fn read(mut section: Fields<'_>, overrides: &Overrides) -> Option<Kubernetes> {
    let (has_pod, has_api) = (section.has("pod"), section.has("api_server"));
    let pod = section.parse("pod");
    let mut api = section.parse("api_server");
    if let (false, Some(host), Some(port)) = (has_api, &overrides.kubernetes_host, &overrides.kubernetes_port)
    {
        api = port.parse().ok().and_then(|port| Target::new(host, port).ok());
    }
    let account =
        section.text("service_account_dir").map_or_else(|| PathBuf::from(ACCOUNT_DEFAULT), PathBuf::from);
    if !has_pod {
        section.note("pod", "must be set to this agent's pod, in the form NAMESPACE/NAME");
    }
    if !has_api && api.is_none() {
        section.note(
            "api_server",
            "required unless KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are set",
        );
    }
    section.finish();
    Some(Kubernetes { pod: pod?, api_server: api?, service_account_dir: account })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_a_namespace_a_set_and_an_ordinal() {
        let pod: Pod = "site/warren-agent-12".parse().unwrap();
        assert_eq!((pod.namespace.as_str(), pod.set.as_str(), pod.ordinal), ("site", "warren-agent", 12));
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
            assert!(text.parse::<Pod>().is_err(), "{text}");
        }
    }
}
