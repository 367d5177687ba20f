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
use warren_gateway_config::config::OidcConfig;
use warren_identity::{
    IdTokenError, LoginKeys,
    id_token::{Claims, Expected},
};

use super::{
    attempt::Attempt,
    claims,
    error::LoginError,
    http::{Question, ask, fetch},
};

/// Deadline for all requests to the provider that one browser request causes.
const ANSWERS_WITHIN: Duration = Duration::from_secs(9);
/// How long the discovery document and the signing keys are cached.
const KNOWN_FOR: Duration = Duration::from_secs(3_600);
/// Minimum interval between refreshes that an unknown key ID triggers.
const KEYS_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Provider {
    pub(super) config: OidcConfig,
    known: Mutex<Option<Arc<Known>>>,
}

#[derive(Debug)]
struct Known {
    at: Instant,
    endpoints: Endpoints,
    keys: LoginKeys,
}

/// The fields of the discovery document that Warren uses (OpenID Connect Discovery 1.0, section 3).
#[derive(Debug, Deserialize)]
struct Endpoints {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

impl Provider {
    pub(super) fn new(config: OidcConfig) -> Self {
        Self { config, known: Mutex::default() }
    }

    /// Checks that the client secret is readable and that discovery succeeds.
    pub(super) async fn try_out(&self) -> Result<(), LoginError> {
        self.secret().await?;
        self.within(self.known(KNOWN_FOR)).await.map(drop)
    }

    /// Builds the URL of the authorization request (OpenID Connect Core 1.0, section 3.1.2.1).
    pub(super) async fn address(&self, attempt: &Attempt, return_to: &str) -> Result<String, LoginError> {
        let known = self.within(self.known(KNOWN_FOR)).await?;
        let at = &known.endpoints.authorization_endpoint;
        let mut query = Serializer::new(String::new());
        query
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.config.client_id)
            .append_pair("redirect_uri", return_to)
            .append_pair("scope", &format!("openid {}", self.config.scopes.join(" ")))
            .append_pair("state", &attempt.state())
            .append_pair("nonce", &attempt.nonce())
            .append_pair("code_challenge", &attempt.challenge())
            .append_pair("code_challenge_method", "S256");
        Ok(format!("{at}{}{}", if at.contains('?') { '&' } else { '?' }, query.finish()))
    }

    /// Exchanges `code` for an ID token, verifies it and returns the user's claims.
    pub(super) async fn claims(
        &self,
        code: &str,
        attempt: &Attempt,
        return_to: &str,
    ) -> Result<Claims, LoginError> {
        self.within(async {
            let known = self.known(KNOWN_FOR).await?;
            let tokens = self.redeem(&known.endpoints, code, attempt, return_to).await?;
            let id_token = tokens["id_token"].as_str().ok_or(IdTokenError::Malformed)?;
            let nonce = attempt.nonce();
            let expected =
                Expected { issuer: &self.config.issuer, client_id: &self.config.client_id, nonce: &nonce };
            let mut checked = known.keys.check(id_token, expected, SystemTime::now());
            if checked == Err(IdTokenError::UnknownKey) {
                let known = self.known(KEYS_AFTER).await?;
                checked = known.keys.check(id_token, expected, SystemTime::now());
            }
            Ok(self.complete(&known.endpoints, checked?, &tokens).await)
        })
        .await
    }

    async fn within<T>(&self, work: impl Future<Output = Result<T, LoginError>>) -> Result<T, LoginError> {
        timeout(ANSWERS_WITHIN, work).await.unwrap_or(Err(LoginError::Late))
    }

    /// Returns the provider's metadata, fetching it if the cached copy is older than `max_age`.
    async fn known(&self, age: Duration) -> Result<Arc<Known>, LoginError> {
        let mut known = self.known.lock().await;
        if let Some(known) = known.as_ref().filter(|known| known.at.elapsed() < age) {
            return Ok(known.clone());
        }
        let issuer = &self.config.issuer;
        let address = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let said = fetch(&self.config, Question::get(&address)).await?;
        let endpoints = Endpoints::deserialize(said).map_err(|_| LoginError::NoLogin)?;
        if endpoints.issuer != *issuer {
            return Err(LoginError::OtherIssuer(super::http::plain(&endpoints.issuer)));
        }
        if !endpoints.authorization_endpoint.starts_with("https://") {
            return Err(LoginError::NoLogin);
        }
        let keys = LoginKeys::read(&fetch(&self.config, Question::get(&endpoints.jwks_uri)).await?);
        let fresh = Arc::new(Known { at: Instant::now(), endpoints, keys });
        *known = Some(fresh.clone());
        Ok(fresh)
    }

    /// Sends the token request (RFC 6749, section 4.1.3).
    async fn redeem(
        &self,
        endpoints: &Endpoints,
        code: &str,
        attempt: &Attempt,
        return_to: &str,
    ) -> Result<Value, LoginError> {
        let secret = self.secret().await?;
        let question = self.question(endpoints, secret.as_deref(), code, attempt, return_to);
        let (status, said) = ask(&self.config, question).await?;
        if status == StatusCode::OK {
            return Ok(said);
        }
        let text = |name: &str| said[name].as_str().unwrap_or_default().to_owned();
        Err(match text("error") {
            error if error.is_empty() => LoginError::Refused(status.to_string()),
            error => LoginError::refused(&error, &text("error_description")),
        })
    }

    fn question<'a>(
        &self,
        endpoints: &'a Endpoints,
        secret: Option<&str>,
        code: &str,
        attempt: &Attempt,
        return_to: &str,
    ) -> Question<'a> {
        let client_id = &self.config.client_id;
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", return_to)
            .append_pair("code_verifier", &attempt.verifier());
        let methods = &endpoints.token_endpoint_auth_methods_supported;
        let in_head = methods.is_empty() || methods.iter().any(|one| one == "client_secret_basic");
        let mut authorization = None;
        match secret {
            Some(secret) if in_head => {
                let part = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
                let both = format!("{}:{}", part(client_id), part(secret));
                authorization = Some(format!("Basic {}", STANDARD.encode(both)));
            }
            Some(secret) => {
                form.append_pair("client_id", client_id).append_pair("client_secret", secret);
            }
            None => {
                form.append_pair("client_id", client_id);
            }
        }
        Question { address: &endpoints.token_endpoint, form: Some(form.finish()), authorization }
    }

    /// Adds claims from the userinfo endpoint, since some providers omit names and groups from the ID token.
    async fn complete(&self, endpoints: &Endpoints, mut claims: Claims, tokens: &Value) -> Claims {
        let has_names = ["email", "preferred_username"].iter().any(|name| claims.contains_key(*name));
        let has_all = self.config.roles.iter().all(|rule| claims::find(&claims, &rule.claim).is_some());
        let (Some(address), Some(token)) = (&endpoints.userinfo_endpoint, tokens["access_token"].as_str())
        else {
            return claims;
        };
        if has_names && has_all {
            return claims;
        }
        let question = Question { authorization: Some(format!("Bearer {token}")), ..Question::get(address) };
        let more = match fetch(&self.config, question).await {
            Ok(Value::Object(more)) => more,
            Ok(_) => return claims,
            Err(error) => {
                warn!(%error, "OIDC userinfo request failed, so only the claims in the ID token are used");
                return claims;
            }
        };
        // The response must describe the same user (OpenID Connect Core 1.0, section 5.3.2).
        if more.get("sub") == claims.get("sub") {
            claims::merge(&mut claims, more);
        }
        claims
    }

    async fn secret(&self) -> Result<Option<String>, LoginError> {
        let Some(path) = &self.config.client_secret_file else { return Ok(None) };
        let read = tokio::fs::read_to_string(path).await.map_err(|_| LoginError::SecretFile)?;
        Ok(Some(read.trim().to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::tests::test_config, *};

    #[test]
    fn the_secret_goes_where_the_login_takes_it() {
        let asked = |secret, methods: &[&str]| {
            let endpoints = json!({
                "issuer": "", "authorization_endpoint": "", "token_endpoint": "", "jwks_uri": "",
                "token_endpoint_auth_methods_supported": methods,
            });
            let endpoints = Endpoints::deserialize(endpoints).unwrap();
            let question =
                Provider::new(test_config()).question(&endpoints, secret, "c", &Attempt::new(), "https://a");
            (question.form.unwrap(), question.authorization)
        };
        let (form, head) = asked(Some("a&b"), &["client_secret_post", "client_secret_basic"]);
        assert_eq!(head, Some(format!("Basic {}", STANDARD.encode("warren:a%26b"))));
        assert!(!form.contains("a%26b") && form.contains("&code_verifier="), "{form}");
        assert_eq!(asked(Some("a&b"), &[]).1, head);
        let (form, head) = asked(Some("a&b"), &["client_secret_post"]);
        assert!(form.ends_with("&client_id=warren&client_secret=a%26b") && head.is_none(), "{form}");
        let (form, head) = asked(None, &["client_secret_basic", "none"]);
        assert!(form.ends_with("&client_id=warren") && head.is_none(), "{form}");
    }
}
