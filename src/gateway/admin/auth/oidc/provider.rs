//! The OIDC client: discovery, code exchange, ID token verification and userinfo.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use axum::http::StatusCode;
use base64::{Engine, engine::general_purpose::STANDARD};
use form_urlencoded::{Serializer, byte_serialize};
use serde::Deserialize;
use serde_json::Value;
use tokio::{sync::Mutex, time::timeout};
use tracing::warn;
use warren_core::settings::text_file;
use warren_gateway_config::config::OidcConfig;
use warren_identity::{
    IdTokenError, Jwks,
    oidc_token_validation::{Claims, ExpectedClaims},
};
use warren_net::offload;

use super::{
    attempt::SignInAttempt,
    claim_mapping,
    error::SignInError,
    provider_request::{ProviderRequest, fetch_json, send},
};
use crate::timeouts::SsoTimeouts;

#[derive(Debug)]
pub(super) struct OidcClient {
    pub(super) config: OidcConfig,
    metadata: Mutex<Option<Arc<ProviderMetadata>>>,
    timeouts: SsoTimeouts,
}

#[derive(Debug)]
struct ProviderMetadata {
    fetched_at: Instant,
    endpoints: DiscoveryDocument,
    keys: Jwks,
}

/// The fields of the discovery document that Warren uses (OpenID Connect Discovery 1.0, section 3).
#[derive(Debug, Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

impl OidcClient {
    pub(super) fn new(config: OidcConfig) -> Self {
        Self {
            config,
            metadata: Mutex::default(),
            timeouts: SsoTimeouts::DEFAULT,
        }
    }

    /// Checks that the client secret is readable and that discovery succeeds.
    pub(super) async fn check_config(&self) -> Result<(), SignInError> {
        self.read_client_secret().await?;
        self.with_timeout(self.metadata(self.timeouts.metadata_ttl))
            .await
            .map(drop)
    }

    /// Builds the URL of the authorization request (OpenID Connect Core 1.0, section 3.1.2.1).
    pub(super) async fn authorization_url(
        &self,
        attempt: &SignInAttempt,
        redirect_uri: &str,
    ) -> Result<String, SignInError> {
        let metadata = self
            .with_timeout(self.metadata(self.timeouts.metadata_ttl))
            .await?;

        let mut query = Serializer::new(String::new());
        query
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.config.client_id)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("scope", &format!("openid {}", self.config.scopes.join(" ")))
            .append_pair("state", &attempt.state())
            .append_pair("nonce", &attempt.nonce())
            .append_pair("code_challenge", &attempt.pkce_challenge())
            .append_pair("code_challenge_method", "S256");

        let endpoint = &metadata.endpoints.authorization_endpoint;
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!("{endpoint}{separator}{}", query.finish()))
    }

    /// Exchanges `code` for an ID token, verifies it and returns the user's claims.
    pub(super) async fn fetch_claims(
        &self,
        code: &str,
        attempt: &SignInAttempt,
        redirect_uri: &str,
    ) -> Result<Claims, SignInError> {
        self.with_timeout(async {
            let metadata = self.metadata(self.timeouts.metadata_ttl).await?;
            let tokens = self
                .exchange_code(&metadata.endpoints, code, attempt, redirect_uri)
                .await?;
            let id_token = tokens["id_token"].as_str().ok_or(IdTokenError::Malformed)?;

            let nonce = attempt.nonce();
            let expected = ExpectedClaims {
                issuer: &self.config.issuer,
                client_id: &self.config.client_id,
                nonce: &nonce,
            };
            let mut checked = metadata
                .keys
                .validate(id_token, expected, SystemTime::now());

            // The provider may have rotated its keys since they were cached.
            if checked == Err(IdTokenError::UnknownKey) {
                let metadata = self
                    .metadata(self.timeouts.min_key_refresh_interval)
                    .await?;
                checked = metadata
                    .keys
                    .validate(id_token, expected, SystemTime::now());
            }

            Ok(self
                .add_userinfo_claims(&metadata.endpoints, checked?, &tokens)
                .await)
        })
        .await
    }

    async fn with_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, SignInError>>,
    ) -> Result<T, SignInError> {
        timeout(self.timeouts.provider, future)
            .await
            .unwrap_or(Err(SignInError::Timeout))
    }

    /// Returns the provider's metadata, fetching it if the cached copy is older than `max_age`.
    async fn metadata(&self, max_age: Duration) -> Result<Arc<ProviderMetadata>, SignInError> {
        let mut cached = self.metadata.lock().await;
        if let Some(metadata) = cached.as_ref()
            && metadata.fetched_at.elapsed() < max_age
        {
            return Ok(metadata.clone());
        }

        let issuer = &self.config.issuer;
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let json = fetch_json(&self.config, ProviderRequest::get(&url)).await?;
        let endpoints =
            DiscoveryDocument::deserialize(json).map_err(|_| SignInError::InvalidDiscovery)?;

        if endpoints.issuer != *issuer {
            return Err(SignInError::IssuerMismatch(
                super::provider_request::sanitize(&endpoints.issuer),
            ));
        }
        if !endpoints.authorization_endpoint.starts_with("https://") {
            return Err(SignInError::InvalidDiscovery);
        }

        let keys = Jwks::from_json(
            &fetch_json(&self.config, ProviderRequest::get(&endpoints.jwks_uri)).await?,
        );
        let fresh = Arc::new(ProviderMetadata {
            fetched_at: Instant::now(),
            endpoints,
            keys,
        });
        *cached = Some(fresh.clone());
        Ok(fresh)
    }

    /// Sends the token request (RFC 6749, section 4.1.3).
    async fn exchange_code(
        &self,
        endpoints: &DiscoveryDocument,
        code: &str,
        attempt: &SignInAttempt,
        redirect_uri: &str,
    ) -> Result<Value, SignInError> {
        let secret = self.read_client_secret().await?;
        let request =
            self.build_token_request(endpoints, secret.as_deref(), code, attempt, redirect_uri);
        let (status, json) = send(&self.config, request).await?;
        if status == StatusCode::OK {
            return Ok(json);
        }

        let error = json["error"].as_str().unwrap_or_default();
        if error.is_empty() {
            return Err(SignInError::Provider(status.to_string()));
        }
        let description = json["error_description"].as_str().unwrap_or_default();
        Err(SignInError::from_oauth_error(error, description))
    }

    fn build_token_request<'a>(
        &self,
        endpoints: &'a DiscoveryDocument,
        secret: Option<&str>,
        code: &str,
        attempt: &SignInAttempt,
        redirect_uri: &str,
    ) -> ProviderRequest<'a> {
        let client_id = &self.config.client_id;
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("code_verifier", &attempt.pkce_verifier());

        let methods = &endpoints.token_endpoint_auth_methods_supported;
        let use_basic_auth =
            methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic");
        let mut authorization = None;
        match secret {
            Some(secret) if use_basic_auth => {
                let username: String = byte_serialize(client_id.as_bytes()).collect();
                let password: String = byte_serialize(secret.as_bytes()).collect();
                let credentials = format!("{username}:{password}");
                authorization = Some(format!("Basic {}", STANDARD.encode(credentials)));
            }
            Some(secret) => {
                form.append_pair("client_id", client_id)
                    .append_pair("client_secret", secret);
            }
            None => {
                form.append_pair("client_id", client_id);
            }
        }

        ProviderRequest {
            url: &endpoints.token_endpoint,
            form: Some(form.finish()),
            authorization,
        }
    }

    /// Adds claims from the userinfo endpoint, since some providers omit names and groups from the
    /// ID token.
    async fn add_userinfo_claims(
        &self,
        endpoints: &DiscoveryDocument,
        mut claims: Claims,
        tokens: &Value,
    ) -> Claims {
        let has_names = ["email", "preferred_username"]
            .iter()
            .any(|name| claims.contains_key(*name));
        let has_all = self
            .config
            .roles
            .iter()
            .all(|rule| claim_mapping::find_claim(&claims, &rule.claim).is_some());
        if has_names && has_all {
            return claims;
        }

        let (Some(url), Some(token)) = (
            &endpoints.userinfo_endpoint,
            tokens["access_token"].as_str(),
        ) else {
            return claims;
        };

        let request = ProviderRequest {
            authorization: Some(format!("Bearer {token}")),
            ..ProviderRequest::get(url)
        };
        let userinfo = match fetch_json(&self.config, request).await {
            Ok(Value::Object(userinfo)) => userinfo,
            Ok(_) => return claims,
            Err(error) => {
                warn!(%error, "OIDC userinfo request failed, so only the claims in the ID token are used");
                return claims;
            }
        };

        // The response must describe the same user (OpenID Connect Core 1.0, section 5.3.2).
        if userinfo.get("sub") == claims.get("sub") {
            claim_mapping::merge_userinfo(&mut claims, userinfo);
        }
        claims
    }

    async fn read_client_secret(&self) -> Result<Option<String>, SignInError> {
        let Some(path) = &self.config.client_secret_file else {
            return Ok(None);
        };
        let path = path.clone();
        let content = offload!(std::fs::read(path))
            .await
            .and_then(text_file::decode)
            .map_err(|_| SignInError::SecretFile)?;
        Ok(Some(content.trim_end_matches(['\r', '\n']).to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::tests::test_config, *};

    #[test]
    fn client_secret_uses_supported_auth_method() {
        let build = |secret, methods: &[&str]| {
            let endpoints = json!({
                "issuer": "", "authorization_endpoint": "", "token_endpoint": "", "jwks_uri": "",
                "token_endpoint_auth_methods_supported": methods,
            });
            let endpoints = DiscoveryDocument::deserialize(endpoints).unwrap();
            let request = OidcClient::new(test_config()).build_token_request(
                &endpoints,
                secret,
                "c",
                &SignInAttempt::new(),
                "https://a",
            );
            (request.form.unwrap(), request.authorization)
        };
        let (form, header) = build(Some("a&b"), &["client_secret_post", "client_secret_basic"]);
        assert_eq!(
            header,
            Some(format!("Basic {}", STANDARD.encode("warren:a%26b")))
        );
        assert!(
            !form.contains("a%26b") && form.contains("&code_verifier="),
            "{form}"
        );
        assert_eq!(build(Some("a&b"), &[]).1, header);
        let (form, header) = build(Some("a&b"), &["client_secret_post"]);
        assert!(
            form.ends_with("&client_id=warren&client_secret=a%26b") && header.is_none(),
            "{form}"
        );
        let (form, header) = build(None, &["client_secret_basic", "none"]);
        assert!(
            form.ends_with("&client_id=warren") && header.is_none(),
            "{form}"
        );
    }
}
