//! Repeats a request with the secret's other value if the application answers 401.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Instant,
};

use http_body_util::BodyExt;
use hyper::{Response, StatusCode, body::Incoming, header, http::request};
use warren_agent_records::metrics;
use warren_core::{config::HttpCredentials, net::destination::Target};
use warren_net::{
    login_budget::{AttemptFailure, LoginBudget, LoginTurn},
    sampled,
};
use warren_protocols::http::{CALLER_HEADER, is_replayable, record_body};
use warren_secrets::Secret;

use super::{HttpSessionProxy, RequestError};
use crate::{
    applications::{
        Application, ResourceSecrets,
        rotation::{PlanOutcome, RequestTraits},
    },
    logins::LoginFailure,
};

/// The authentication schemes with which a server asks for a password.
const PASSWORD_SCHEMES: [&[u8]; 3] = [b"basic", b"ntlm", b"negotiate"];
const REJECTION_MESSAGE: &str = "the application rejects the site's password";

/// A response extension: the request was sent without the site's credential.
#[derive(Clone)]
pub(super) struct SentAnonymously;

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
        let request = request_traits(&head);
        let attempt = match has_password {
            true => Some(self.admit_password(application, current, request).await?),
            false => None,
        };
        let plan = rotations.update(target, current, |rotation| {
            rotation.plan(is_replayable(&body), Instant::now())
        });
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
            let (Some((budget, _)), Ok(response)) = (&attempt, &result) else {
                return;
            };
            // A body that is too large to repeat leaves the secret's other value to the next request.
            let is_undecided = outcome == PlanOutcome::FirstRejected && plan.second.is_some();
            if confirms_password(response) {
                rotation.evidence.record_success(request);
                budget.record_success();
            } else if asks_for_password(response) {
                rotation.evidence.record_challenge(request);
                // With Basic, many applications also answer 401 for a URL that is forbidden.
                let may_be_forbidden = !application.http.has_ntlm()
                    && budget.has_worked()
                    && !rotation.evidence.has_worked(request.url);
                let failure = if is_undecided || may_be_forbidden {
                    AttemptFailure::Abandoned
                } else {
                    AttemptFailure::Rejected
                };
                budget.record_failure(failure, REJECTION_MESSAGE);
            }
        });
        result
    }

    /// Fails if the password is suspended, and `request` would say nothing new about it.
    async fn admit_password(
        &self,
        application: &Application,
        current: &Secret,
        request: RequestTraits,
    ) -> Result<(LoginBudget, LoginTurn), LoginFailure> {
        let key = &application.key;
        let budget_of = |secret: &Secret| {
            LoginBudget::of(
                &key.target,
                (&key.authority, &key.credentials, secret.fingerprint()),
            )
        };
        let mut budget = budget_of(current);
        // Unlike a login, a request can take any time, so it waits only if there is a doubt.
        if budget.is_working() {
            return Ok((budget, None));
        }
        if budget.check().is_err()
            && let Some(latest) = self.reload_credential(&key.target, current).await
        {
            budget = budget_of(&latest);
        }
        let turn = budget.wait_for_turn().await;
        let rotations = &self.applications.rotations;
        if !rotations.update(&key.target, current, |rotation| {
            rotation
                .evidence
                .may_be_disproved_by(request, budget.has_worked())
        }) {
            budget
                .check()
                .map_err(LoginFailure::suspended(&key.target))?;
        }
        Ok((budget, turn))
    }

    /// Reads the credential again, bypassing its cache.
    async fn reload_credential(&self, target: &Target, current: &Secret) -> Option<Secret> {
        let latest = self
            .applications
            .secrets
            .refresh(current.name())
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

/// An error status proves nothing, because a server may send it before it checks the password.
fn confirms_password(response: &Response<Incoming>) -> bool {
    response.status() < StatusCode::BAD_REQUEST
        && response.extensions().get::<SentAnonymously>().is_none()
}

fn request_traits(head: &request::Parts) -> RequestTraits {
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    RequestTraits {
        caller: hasher.hash_one(head.headers.get(CALLER_HEADER)),
        url: hasher.hash_one((&head.method, &head.uri, head.headers.get(header::HOST))),
    }
}
