//! The `kubernetes` section, which identifies the agent's pod and the API server.

use std::{path::PathBuf, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::{net::destination::Target, text_value};
use warren_net::kubernetes::{DEFAULT_SERVICE_ACCOUNT_DIR, KubernetesApi, is_object_name};

/// The settings that the agent needs to look up its StatefulSet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "`pod: NAMESPACE/NAME`, and `api_server: HOST:PORT` unless KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are set"
)]
// The environment usually provides `api_server`.
#[schemars(extend("required" = ["pod"]))]
pub struct KubernetesConfig {
    /// `NAMESPACE/NAME` of the agent's StatefulSet pod. If this is set, the agent leaves its
    /// group when a scale-down removes the pod.
    pub pod: PodName,
    /// `HOST:PORT` of the Kubernetes API server. Default: From the pod's environment.
    pub api_server: Target,
    /// Directory containing the service account's `token` and `ca.crt`.
    #[serde(default = "default_service_account_dir")]
    #[schemars(extend("format" = "path"))]
    pub service_account_dir: PathBuf,
}

text_value!(PodName);

fn default_service_account_dir() -> PathBuf {
    DEFAULT_SERVICE_ACCOUNT_DIR.into()
}

impl KubernetesConfig {
    pub fn api(&self) -> KubernetesApi {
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
        let (namespace, pod) = text
            .split_once('/')
            .ok_or_else(|| PodNameError(text.to_owned()))?;
        let (set, ordinal) = pod
            .rsplit_once('-')
            .ok_or_else(|| PodNameError(text.to_owned()))?;

        // The namespace and the name become URL path segments.
        if !is_object_name(namespace)
            || !is_object_name(set)
            || !ordinal.bytes().all(|byte| byte.is_ascii_digit())
        {
            return Err(PodNameError(text.to_owned()));
        }

        let ordinal = ordinal.parse().map_err(|_| PodNameError(text.to_owned()))?;
        Ok(Self {
            namespace: namespace.to_owned(),
            stateful_set: set.to_owned(),
            ordinal,
        })
    }
}

impl std::fmt::Display for PodName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}/{}-{}",
            self.namespace, self.stateful_set, self.ordinal
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_name_parses_namespace_set_and_ordinal() {
        let pod: PodName = "site/warren-agent-12".parse().unwrap();
        assert_eq!(
            (
                pod.namespace.as_str(),
                pod.stateful_set.as_str(),
                pod.ordinal
            ),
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
