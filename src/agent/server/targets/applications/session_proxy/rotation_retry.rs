//! Repeats a request with the secret's other value if the application answers 401.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Instant,
};

use http_body_util::BodyExt;
use hyper::{Response, StatusCode, body::Incoming, header, http::request};
use warren_core::{config::HttpCredentials, net::destination::Target};
use warren_net::sampled;
use warren_protocols::http::{is_replayable, record_body};
use warren_secrets::Secret;

use super::{HttpSessionProxy, RequestError};
use crate::{
    metrics,
    targets::applications::{
        ResourceSecrets, login_failure,
        rotation::{CredentialPlan, PlanOutcome},
    },
};

/// The authentication schemes with which a server asks for a password.
const PASSWORD_SCHEMES: [&[u8]; 3] = [b"basic", b"ntlm", b"negotiate"];

impl HttpSessionProxy {
    /// Sends the request with the value of the site's credential that is most likely to work. A 401
    /// means that the request was not applied (RFC 9110, section 15.5.2), so any method may be
    /// repeated.
    pub(super) async fn send_with_rotation(
        &self,
        head: request::Parts,
        body: Incoming,
        secrets: &ResourceSecrets,
    ) -> Result<Response<Incoming>, RequestError> {
        let application = self.upstream.application();
        // An OAuth client secret goes to the token endpoint instead.
        let credentials = application.and_then(|application| application.http.credentials.as_ref());
        let credentials =
            credentials.filter(|credentials| !matches!(credentials, HttpCredentials::OAuth(_)));
        let (Some(application), Some(credentials), Some(current)) =
            (application, credentials, &secrets.credential)
        else {
            return self
                .send_with_retry(head, body.boxed_unsync(), secrets)
                .await;
        };
        let target = &application.key.target;
        let rotations = &self.applications.rotations;
        let has_password = matches!(
            credentials,
            HttpCredentials::Basic { .. } | HttpCredentials::Ntlm { .. }
        );
        let url = has_password.then(|| hash_method_and_url(&head));
        let plan = self
            .plan_credentials(target, current, is_replayable(&body))
            .await?;
        let with_value = |value: &Secret| ResourceSecrets {
            tls: secrets.tls.clone(),
            credential: Some(value.clone()),
        };

        let (body, recorder) = record_body(body);
        let mut result = self
            .send_with_retry(head.clone(), body.boxed_unsync(), &with_value(&plan.first))
            .await;
        let mut outcome = classify(
            &result,
            PlanOutcome::FirstAccepted,
            PlanOutcome::FirstRejected,
        );
        if outcome == PlanOutcome::FirstRejected {
            let newer = self
                .reload_credential(target, current)
                .await
                .filter(|latest| latest != current);
            if let Some(second) = newer.or_else(|| plan.second.clone())
                && let Some(body) = recorder.replay()
            {
                // The first connection may still be in the middle of its request or response.
                drop(result);
                let secrets = with_value(&second);
                let connection = self
                    .applications
                    .connect_upstream(&self.upstream, &secrets, self.time_limit)
                    .await?;
                self.state.lock().connection = Some(connection);
                result = self
                    .send_with_retry(head, body.boxed_unsync(), &secrets)
                    .await;
                outcome = classify(
                    &result,
                    PlanOutcome::SecondAccepted,
                    PlanOutcome::BothRejected,
                );
                if outcome == PlanOutcome::SecondAccepted
                    && plan.second == Some(second)
                    && !plan.starts_with_previous
                {
                    sampled!(warn, secret = %current.name(), %target, "new secret rejected, using its previous value");
                    metrics::count_previous_secret_use(current.name());
                }
            }
        }
        if outcome == PlanOutcome::FirstAccepted && plan.starts_with_previous {
            metrics::count_previous_secret_use(current.name());
        }
        rotations.update(target, current, |rotation| {
            rotation.record_outcome(&plan, outcome, Instant::now());
            let (Some(url), Ok(response)) = (url, &result) else { return };
            if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
                rotation.record_success(url, Instant::now());
            } else if asks_for_password(response) && rotation.record_challenge(url, Instant::now()) {
                sampled!(warn, secret = %current.name(), %target, "password rejected, pausing requests");
            }
        });
        result
    }

    async fn plan_credentials(
        &self,
        target: &Target,
        current: &Secret,
        can_repeat: bool,
    ) -> Result<CredentialPlan, RequestError> {
        let rotations = &self.applications.rotations;
        let plan = || {
            rotations.update(target, current, |rotation| {
                rotation.plan(can_repeat, Instant::now())
            })
        };
        if let Some(plan) = plan() {
            return Ok(plan);
        }
        self.reload_credential(target, current).await;
        let reason = "the application rejects the site's password; update the secret, or wait a minute for a retry";
        plan().ok_or_else(|| login_failure(target, reason).into())
    }

    /// Reads the credential again, bypassing its cache.
    async fn reload_credential(&self, target: &Target, current: &Secret) -> Option<Secret> {
        let latest = self
            .applications
            .secrets
            .get(current.name(), true)
            .await
            .ok()?;
        self.applications
            .rotations
            .update(target, &latest, |rotation| {
                rotation.observe(&latest, Instant::now())
            });
        Some(latest)
    }
}

fn classify(
    result: &Result<Response<Incoming>, RequestError>,
    accepted: PlanOutcome,
    rejected: PlanOutcome,
) -> PlanOutcome {
    match result {
        Ok(response) if response.status() == StatusCode::UNAUTHORIZED => rejected,
        Ok(_) => accepted,
        Err(_) => PlanOutcome::NoResponse,
    }
}

fn asks_for_password(response: &Response<Incoming>) -> bool {
    let challenges = response.headers().get_all(header::WWW_AUTHENTICATE).iter();
    let mut schemes =
        challenges.filter_map(|value| value.as_bytes().split(|byte| b" ,".contains(byte)).next());
    response.status() == StatusCode::UNAUTHORIZED
        && schemes.any(|scheme| {
            PASSWORD_SCHEMES
                .iter()
                .any(|known| known.eq_ignore_ascii_case(scheme))
        })
}

fn hash_method_and_url(head: &request::Parts) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&head.method, &head.uri, head.headers.get(header::HOST)).hash(&mut hasher);
    hasher.finish()
}
