//! Renews the agent's certificate halfway through its lifetime, without interrupting tunnels or sessions.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::sync::CancellationToken;
use warren_api::v1;
use warren_core::{backoff::Backoff, text};
use warren_identity::{Validity, authority::SKEW};

use crate::{
    cloud::{Cloud, CloudError, causes},
    config::Token,
    enrol::{self, EnrolError},
    identity::{Identity, Issued, StoredIdentityError},
    metrics,
};

/// Maximum sleep before checking the wall clock again, since it can jump.
const LOOK_EVERY: Duration = Duration::from_secs(600);
/// Minimum interval between renewals, however short the certificate's lifetime.
const APART: Duration = Duration::from_secs(1);
/// Number of attempts to confirm a renewal. If all fail, the next tunnel's handshake confirms it.
const CONFIRM_TRIES: u32 = 3;
const CONFIRM_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The task that keeps the agent's certificate valid.
#[derive(Debug)]
pub(crate) struct Renewal {
    identity: Arc<Identity>,
    cloud: Cloud,
    /// Notified after each renewal.
    renewed: mpsc::Sender<()>,
    again: Option<Again>,
}

/// What an agent needs to replace an expired certificate by enrolling again. It uses the same key and gets
/// the same ID, so it keeps its Raft log and its membership.
#[derive(Debug)]
pub(crate) struct Again {
    /// A client that presents no certificate.
    pub(crate) cloud: Cloud,
    /// Read on each attempt, because the file may hold a new token by then.
    pub(crate) token: Token,
    pub(crate) name: String,
}

impl Renewal {
    /// `client` must present the identity's certificate.
    pub(crate) fn new(identity: Arc<Identity>, cloud: Cloud, renewed: mpsc::Sender<()>) -> Self {
        Self { identity, cloud, renewed, again: None }
    }

    /// Enables re-enrollment, for an agent that was stopped or disconnected until its certificate expired.
    pub(crate) fn with_token(self, again: Option<Again>) -> Self {
        Self { again, ..self }
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.keep_fresh() => {}
        }
    }

    async fn keep_fresh(&self) {
        while let Some(plan) = self.plan() {
            while let Some(wait) = plan.wait(SystemTime::now()) {
                sleep(wait.min(LOOK_EVERY)).await;
            }
            self.renew_until_done(&plan).await;
            self.confirm().await;
            sleep(APART).await;
        }
    }

    fn plan(&self) -> Option<Plan> {
        match self.identity.validity() {
            Ok(validity) => {
                let expires = validity.not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
                ::metrics::gauge!(metrics::CERTIFICATE_EXPIRY).set(expires.as_secs_f64());
                Some(Plan::new(validity, rand::random()))
            }
            Err(error) => {
                tracing::error!(
                    error = causes(&error),
                    "failed to read the agent certificate, automatic renewal is disabled"
                );
                None
            }
        }
    }

    async fn renew_until_done(&self, plan: &Plan) {
        let mut backoff = plan.backoff();
        while let Err(error) = self.renew().await {
            let refused = matches!(error, RenewalError::Gateway(CloudError::Refused { .. }));
            let error = causes(&error);
            let wait = backoff.next_wait(rand::random()).max(APART);
            let now = SystemTime::now();
            let retry_in = text::duration(wait);
            match plan.urgency(now) {
                Urgency::Calm | Urgency::Late if refused => {
                    let expires_in = text::duration(plan.validity.remaining(now));
                    tracing::error!(error, %retry_in, %expires_in, "gateway refused to renew the certificate");
                }
                Urgency::Calm => tracing::info!(error, %retry_in, "certificate renewal failed, retrying"),
                Urgency::Late => {
                    let expires_in = text::duration(plan.validity.remaining(now));
                    tracing::warn!(error, %retry_in, %expires_in, "certificate expires soon and renewal failed, retrying");
                }
                Urgency::Over => match self.enrol_again().await {
                    Ok(()) => return,
                    Err(why) => {
                        tracing::error!(error = causes(&why), renewal_error = error, %retry_in, "certificate has expired and re-enrollment failed; restart the agent with a valid \
             registration token for its group (the agent will keep its ID and data)")
                    }
                },
            }
            sleep(wait).await;
        }
    }

    /// Tells a gateway that the new certificate is stored. From then on, the gateway treats any use of the
    /// previous certificate as a cloned agent.
    async fn confirm(&self) {
        for _ in 0..CONFIRM_TRIES {
            let asked =
                self.cloud.ask(|mut client| async move { client.confirm(v1::ConfirmRequest {}).await });
            match asked.await {
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to notify a gateway that the renewed certificate is in use");
                    if matches!(error, CloudError::Refused { .. }) {
                        return;
                    }
                }
            }
            sleep(CONFIRM_AGAIN_AFTER).await;
        }
    }

    async fn renew(&self) -> Result<(), RenewalError> {
        let csr = self.identity.request()?;
        let request = v1::RenewRequest { csr: csr.into() };
        let answer = self.cloud.ask(|mut client| {
            let request = request.clone();
            async move { client.renew(request).await }
        });
        let answer = answer.await?;
        let issued = Issued { certificate: answer.certificate, bundle: answer.bundle };
        self.show(&issued)?;
        let expires = i64::try_from(answer.not_after_s).ok().and_then(|at| Timestamp::from_second(at).ok());
        tracing::info!(expires = expires.map(tracing::field::display), "certificate renewed");
        Ok(())
    }

    /// Enrolls again with the registration token. If the gateway has forgotten this agent and assigns another
    /// ID, the certificate is rejected because it does not match the stored identity.
    async fn enrol_again(&self) -> Result<(), RenewalError> {
        let again = self.again.as_ref().ok_or(RenewalError::NoToken)?;
        let csr = self.identity.request()?;
        let request = enrol::request(&again.token, csr, &again.name)?;
        let answer = enrol::ask(&again.cloud, &request).await?;
        let (facts, issued) = enrol::read_answer(answer)?;
        self.show(&issued)?;
        tracing::warn!(agent = %facts.agent, "agent re-enrolled with the same ID after its certificate expired");
        Ok(())
    }

    fn show(&self, issued: &Issued) -> Result<(), RenewalError> {
        self.identity.renew(issued)?;
        // A full channel already holds a notification.
        let _ = self.renewed.try_send(());
        Ok(())
    }
}

/// The agent could not obtain a new certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Gateway(#[from] CloudError),
    #[error(transparent)]
    Identity(#[from] StoredIdentityError),
    #[error(transparent)]
    Enroll(#[from] EnrolError),
    #[error("no registration token is configured")]
    NoToken,
}

/// The renewal schedule of one certificate.
#[derive(Debug, Clone, Copy)]
struct Plan {
    validity: Validity,
    at: SystemTime,
    life: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    Calm,
    /// At most a third of the lifetime remains.
    Late,
    Over,
}

impl Plan {
    /// Schedules renewal at 40% to 50% of the lifetime, so that agents that enrolled together do not renew
    /// together.
    fn new(validity: Validity, random: u64) -> Self {
        // Certificates are backdated to tolerate clock skew. That margin is not part of the lifetime.
        let born = (validity.not_before + SKEW).min(validity.not_after);
        let life = validity.not_after.duration_since(born).unwrap_or_default();
        let earlier = (life / 10).mul_f64(random as f64 / u64::MAX as f64);
        Self { validity, at: born + life / 2 - earlier, life }
    }

    /// Returns the time until renewal, or `None` if it is due.
    fn wait(&self, now: SystemTime) -> Option<Duration> {
        self.at.duration_since(now).ok().filter(|wait| !wait.is_zero())
    }

    fn urgency(&self, now: SystemTime) -> Urgency {
        match self.validity.remaining(now) {
            Duration::ZERO => Urgency::Over,
            left if left <= self.life / 3 => Urgency::Late,
            _ => Urgency::Calm,
        }
    }

    /// Returns a retry backoff scaled to the lifetime, so that several attempts fit before expiry.
    fn backoff(&self) -> Backoff {
        let base = (self.life / 50).clamp(APART, Duration::from_secs(30));
        let cap = (self.life / 20).clamp(APART, Duration::from_secs(3_600));
        Backoff::new(base, cap, Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use warren_net::dial::Direct;

    use super::*;
    use crate::{
        cloud::ALPN,
        inspection::GatewayTls,
        testing::{
            Site,
            gateway::{Gateway, TOKEN},
        },
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn week() -> (SystemTime, Validity) {
        let now = UNIX_EPOCH + 20_000 * DAY;
        (now, Validity { not_before: now - SKEW, not_after: now + 7 * DAY })
    }

    #[test]
    fn renewal_is_due_a_little_before_half_life() {
        let (now, validity) = week();
        let latest = Plan::new(validity, 0);
        assert_eq!(latest.wait(now), Some(7 * DAY / 2));
        let earliest = Plan::new(validity, u64::MAX);
        assert_eq!(earliest.wait(now), Some(7 * DAY / 2 - 7 * DAY / 10));
        assert_eq!(latest.wait(now + 4 * DAY), None);
    }

    #[test]
    fn it_becomes_urgent_at_a_third() {
        let (now, validity) = week();
        let plan = Plan::new(validity, 0);
        assert_eq!(plan.urgency(now + 4 * DAY), Urgency::Calm);
        assert_eq!(plan.urgency(now + 5 * DAY), Urgency::Late);
        assert_eq!(plan.urgency(now + 8 * DAY), Urgency::Over);
    }

    #[test]
    fn the_shortest_certificate_is_renewed_in_its_life() {
        let now = UNIX_EPOCH + 20_000 * DAY;
        let validity = Validity { not_before: now - SKEW, not_after: now + Duration::from_secs(60) };
        let plan = Plan::new(validity, 0);
        assert_eq!(plan.wait(now), Some(Duration::from_secs(30)));
        let mut backoff = plan.backoff();
        let waits: Duration = (0..5).map(|_| backoff.next_wait(u64::MAX)).sum();
        assert!(waits < Duration::from_secs(20), "{waits:?}");
    }

    #[test]
    fn a_clock_far_behind_does_not_renew_in_a_loop() {
        let (now, validity) = week();
        assert!(Plan::new(validity, 0).wait(now - 30 * DAY).is_some());
    }

    #[tokio::test]
    async fn an_expired_agent_with_a_token_gets_its_own_id_back() {
        let site = Arc::new(Site::new());
        let gateway = Gateway::start(site.clone(), 1).await;
        let gateways = vec![gateway.url.parse().unwrap()];
        let identity = site.identity(1, 1);
        let expired = site.issue_at(
            &identity.request().unwrap(),
            identity.facts.group,
            identity.facts.agent,
            SystemTime::now() - DAY,
        );
        identity.renew(&expired).unwrap();
        let (told, mut renewed) = mpsc::channel(1);
        let tls = |shown| GatewayTls::new(identity.gateways.clone(), None, shown, ALPN).unwrap();
        let cloud = Cloud::new(gateways.clone(), Arc::new(Direct), tls(Some(identity.shown.clone())));
        let renewal = Renewal::new(identity.clone(), cloud, told);
        let plan = renewal.plan().unwrap();
        assert_eq!(plan.urgency(SystemTime::now()), Urgency::Over);
        renewal.renew().await.unwrap_err();
        assert_eq!(
            renewal.enrol_again().await.unwrap_err().to_string(),
            "no registration token is configured"
        );
        let with = |token: &str| {
            let cloud = Cloud::new(gateways.clone(), Arc::new(Direct), tls(None));
            Some(Again { cloud, token: Token::from(token.to_owned()), name: "a".into() })
        };
        let renewal = renewal.with_token(with("old"));
        let refused = renewal.enrol_again().await.unwrap_err().to_string();
        assert!(refused.contains("token_rotated"), "{refused}");

        let renewal = renewal.with_token(with(TOKEN));
        renewal.renew_until_done(&plan).await;
        assert_eq!(renewed.try_recv(), Ok(()));
        assert!(identity.validity().unwrap().remaining(SystemTime::now()) > Duration::ZERO);
        renewal.renew().await.unwrap();
        // This gateway assigns a new id each time. The agent refuses an id that is not its own.
        let before = identity.shown.leaf();
        let other = renewal.enrol_again().await.unwrap_err().to_string();
        assert!(other.contains("data directory is inconsistent"), "{other}");
        assert_eq!(identity.shown.leaf(), before);
    }

    #[tokio::test]
    async fn a_renewal_is_shown_and_told() {
        let site = Arc::new(Site::new());
        let gateway = Gateway::start(site.clone(), 1).await;
        let identity = site.identity(1, 1);
        let before = identity.shown.leaf();
        let shown = Some(identity.shown.clone());
        let tls = GatewayTls::new(identity.gateways.clone(), None, shown, ALPN).unwrap();
        let cloud = Cloud::new(vec![gateway.url.parse().unwrap()], Arc::new(Direct), tls);
        let (told, mut renewed) = mpsc::channel(1);
        let renewal = Renewal::new(identity.clone(), cloud, told);
        renewal.renew().await.unwrap();
        renewal.renew().await.unwrap();
        assert_eq!(gateway.renewed(), 2);
        assert_ne!(identity.shown.leaf(), before);
        assert_eq!(renewed.try_recv(), Ok(()));
        assert_eq!(gateway.confirmed(), 0);
        renewal.confirm().await;
        assert_eq!(gateway.confirmed(), 1);
        gateway.mark_copied();
        let refused = renewal.renew().await.unwrap_err();
        assert!(matches!(refused, RenewalError::Gateway(CloudError::Refused { .. })), "{refused:?}");
        assert!(refused.to_string().contains("identity_cloned"), "{refused:?}");
    }
}
