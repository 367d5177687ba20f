//! A minimal client for the Kubernetes API, which authenticates as the pod's ServiceAccount.

use std::{env, fmt, io, path::PathBuf, str::FromStr, time::Duration};

use hyper::{
    Request, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE},
    http::request,
};
use thiserror::Error;
use tokio::time::timeout;
use warren_core::net::destination::Target;

use crate::http_client::{self, HttpError, ProxySelection, ServerTrust};

/// Where Kubernetes mounts a pod's ServiceAccount credentials.
pub const DEFAULT_SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The key under which a gateway publishes its CA certificates in a ConfigMap.
pub const CA_CONFIG_MAP_KEY: &str = "ca.pem";

/// Timeout for one request. It is short because a terminating pod has little time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest name of an object, which is that of a DNS name.
const MAX_NAME_LEN: usize = 253;
/// Maximum response size, in bytes. Kubernetes limits a ConfigMap to 1 MiB.
const MAX_RESPONSE_BYTES: usize = 2 << 20;

/// A request to the Kubernetes API failed.
#[derive(Debug, Error)]
pub enum KubernetesError {
    #[error("failed to read service account file `{}`", path.display())]
    ServiceAccount { path: PathBuf, source: io::Error },
    #[error("Kubernetes API request failed")]
    Http(#[from] HttpError),
    #[error(
        "the Kubernetes API returned {status} for {path}; check that it exists and that the pod's service \
         account has `{verb}` permission on it"
    )]
    Status {
        status: StatusCode,
        verb: &'static str,
        path: String,
    },
    #[error("Kubernetes API request timed out after {}s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
}

/// The address of an API server, and the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesApi {
    pub server: Target,
    /// The directory that contains `token` and `ca.crt`. Both are read for every request, because
    /// Kubernetes rotates them.
    pub service_account_dir: PathBuf,
}

impl KubernetesApi {
    /// Returns the body of the object at `path`, such as `/openid/v1/jwks`.
    ///
    /// # Errors
    ///
    /// Fails if the credentials cannot be read, or if there is no `200 OK` within two seconds.
    pub async fn get(&self, path: &str) -> Result<Vec<u8>, KubernetesError> {
        self.send("get", Request::get(self.url(path)), path, Vec::new())
            .await
    }

    /// Applies a JSON merge patch (RFC 7396) to the object at `path`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::get`].
    pub async fn merge_patch(&self, path: &str, patch: String) -> Result<(), KubernetesError> {
        let head =
            Request::patch(self.url(path)).header(CONTENT_TYPE, "application/merge-patch+json");
        self.send("patch", head, path, patch.into_bytes())
            .await
            .map(drop)
    }

    fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.server)
    }

    async fn send(
        &self,
        verb: &'static str,
        head: request::Builder,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, KubernetesError> {
        let token_path = self.service_account_dir.join("token");
        let ca_path = self.service_account_dir.join("ca.crt");

        let exchange = async {
            let file = token_path.clone();
            let token = crate::offload!(std::fs::read_to_string(file)).await;
            let token = token.map_err(|source| KubernetesError::ServiceAccount {
                path: token_path.clone(),
                source,
            })?;

            let head = head.header(AUTHORIZATION, format!("Bearer {}", token.trim()));
            let trust = ServerTrust::CaFile(Some(&ca_path));
            let response = http_client::send(head, body, trust, ProxySelection::Direct).await?;

            if response.status() != StatusCode::OK {
                return Err(KubernetesError::Status {
                    status: response.status(),
                    verb,
                    path: path.to_owned(),
                });
            }
            Ok(response.read_body(MAX_RESPONSE_BYTES).await?)
        };

        timeout(REQUEST_TIMEOUT, exchange)
            .await
            .map_err(|_| KubernetesError::Timeout)?
    }
}

/// Returns the API server that the environment of every pod names, or `None` outside Kubernetes.
pub fn api_server_from_env() -> Option<Target> {
    let port = env::var("KUBERNETES_SERVICE_PORT").ok()?.parse().ok()?;
    Target::new(&env::var("KUBERNETES_SERVICE_HOST").ok()?, port).ok()
}

/// Returns whether `name` can be the name of a namespace or an object, and so is safe in a URL
/// path.
pub fn is_object_name(name: &str) -> bool {
    (1..=MAX_NAME_LEN).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte))
}

/// The name of a ConfigMap, written as `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigMapName {
    namespace: String,
    name: String,
}

/// A string is not a valid [`ConfigMapName`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid ConfigMap `{0}`: expected NAMESPACE/NAME, such as warren/gateway-ca")]
pub struct ConfigMapNameError(String);

impl ConfigMapName {
    /// Returns the ConfigMap's path in the Kubernetes API.
    pub fn api_path(&self) -> String {
        format!(
            "/api/v1/namespaces/{}/configmaps/{}",
            self.namespace, self.name
        )
    }
}

impl FromStr for ConfigMapName {
    type Err = ConfigMapNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/') {
            Some((namespace, name)) if is_object_name(namespace) && is_object_name(name) => {
                Ok(Self {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                })
            }
            _ => Err(ConfigMapNameError(text.to_owned())),
        }
    }
}

impl fmt::Display for ConfigMapName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

warren_core::text_value!(ConfigMapName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_map_name_cannot_leave_its_path() {
        let name: ConfigMapName = "warren/gateway-ca".parse().unwrap();
        assert_eq!(
            name.api_path(),
            "/api/v1/namespaces/warren/configmaps/gateway-ca"
        );
        for text in ["ca", "/ca", "a/", "a/b/c", "../ca", "a/b?watch"] {
            assert!(text.parse::<ConfigMapName>().is_err(), "{text}");
        }
    }
}
