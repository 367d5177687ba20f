//! Renews the agent's certificate halfway through its lifetime, without interrupting tunnels or sessions.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use tokio::{sync::mpsc, time::sleep};
use tokio_util::sync::CancellationToken;
use warren_api::v1;
use warren_core::{backoff::Backoff, message_formatting};
use warren_identity::{Validity, ca::CLOCK_SKEW_ALLOWANCE};

use crate::{
    config::RegistrationToken,
    enroll::{self, EnrollError},
    enrollment_client::{FailoverClient, GatewayRequestError, error_chain},
    identity::{AgentIdentity, IssuedCertificate, StoredIdentityError},
    metrics,
};

/// Maximum sleep before checking the wall clock again, since it can jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum interval between renewals, however short the certificate's lifetime.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts to confirm a renewal. If all fail, the next tunnel's handshake confirms it.
const CONFIRM_ATTEMPTS: u32 = 3;
const CONFIRM_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The task that keeps the agent's certificate valid.
#[derive(Debug)]
pub(crate) struct RenewalTask {
    identity: Arc<AgentIdentity>,
    client: FailoverClient,
    /// Notified after each renewal.
    renewed: mpsc::Sender<()>,
    reenrollment: Option<Reenrollment>,
}

/// What an agent needs to replace an expired certificate by enrolling again. It uses the same key and gets
/// the same ID, so it keeps its Raft log and its membership.
#[derive(Debug)]
pub(crate) struct Reenrollment {
    /// A client that presents no certificate.
    pub(crate) client: FailoverClient,
    /// The registration token. A token file is read again on each attempt, because it may have been replaced.
    pub(crate) token: RegistrationToken,
    pub(crate) name: String,
}

impl RenewalTask {
    /// Creates the task. `client` must present the identity's certificate.
    pub(crate) fn new(
        identity: Arc<AgentIdentity>,
        client: FailoverClient,
        renewed: mpsc::Sender<()>,
    ) -> Self {
        Self { identity, client, renewed, reenrollment: None }
    }

    /// Enables re-enrollment, for an agent that was stopped or disconnected until its certificate expired.
    pub(crate) fn with_reenrollment(self, reenrollment: Option<Reenrollment>) -> Self {
        Self { reenrollment, ..self }
    }

    pub(crate) async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.renew_loop() => {}
        }
    }

    async fn renew_loop(&self) {
        while let Some(schedule) = self.compute_renewal_schedule() {
            while let Some(wait) = schedule.time_until_due(SystemTime::now()) {
                sleep(wait.min(CLOCK_CHECK_INTERVAL)).await;
            }
            self.renew_with_retry(&schedule).await;
            self.confirm_renewal().await;
            sleep(MIN_RENEWAL_INTERVAL).await;
        }
    }

    fn compute_renewal_schedule(&self) -> Option<RenewalSchedule> {
        match self.identity.validity() {
            Ok(validity) => {
                let expires = validity.not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
                ::metrics::gauge!(metrics::CERTIFICATE_EXPIRY).set(expires.as_secs_f64());
                Some(RenewalSchedule::new(validity, rand::random()))
            }
            Err(error) => {
                tracing::error!(
                    error = error_chain(&error),
                    "failed to read the agent certificate, automatic renewal is disabled"
                );
                None
            }
        }
    }

    async fn renew_with_retry(&self, schedule: &RenewalSchedule) {
        let mut backoff = schedule.retry_backoff();
        while let Err(error) = self.renew().await {
            let refused = matches!(error, RenewalError::Gateway(GatewayRequestError::Rejected { .. }));
            let error = error_chain(&error);
            let wait = backoff.next_delay(rand::random()).max(MIN_RENEWAL_INTERVAL);
            let now = SystemTime::now();
            let retry_in = message_formatting::display_duration(wait);
            match schedule.urgency(now) {
                RenewalUrgency::Normal | RenewalUrgency::ExpiringSoon if refused => {
                    let expires_in = message_formatting::display_duration(schedule.validity.remaining(now));
                    tracing::error!(error, %retry_in, %expires_in, "gateway refused to renew the certificate");
                }
                RenewalUrgency::Normal => {
                    tracing::info!(error, %retry_in, "certificate renewal failed, retrying")
                }
                RenewalUrgency::ExpiringSoon => {
                    let expires_in = message_formatting::display_duration(schedule.validity.remaining(now));
                    tracing::warn!(error, %retry_in, %expires_in, "certificate expires soon and renewal failed, retrying");
                }
                RenewalUrgency::Expired => match self.reenroll().await {
                    Ok(()) => return,
                    Err(reenroll_error) => {
                        tracing::error!(error = error_chain(&reenroll_error), renewal_error = error, %retry_in, "certificate has expired and re-enrollment failed; restart the agent with a valid \
             registration token for its group (the agent will keep its ID and data)")
                    }
                },
            }
            sleep(wait).await;
        }
    }

    /// Tells a gateway that the new certificate is stored. From then on, the gateway treats any use of the
    /// previous certificate as a cloned agent.
    async fn confirm_renewal(&self) {
        for _ in 0..CONFIRM_ATTEMPTS {
            let pending = self
                .client
                .call_any_gateway(|mut client| async move { client.confirm(v1::ConfirmRequest {}).await });
            match pending.await {
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to notify a gateway that the renewed certificate is in use");
                    if matches!(error, GatewayRequestError::Rejected { .. }) {
                        return;
                    }
                }
            }
            sleep(CONFIRM_RETRY_DELAY).await;
        }
    }

    async fn renew(&self) -> Result<(), RenewalError> {
        let csr = self.identity.create_csr()?;
        let request = v1::RenewRequest { csr: csr.into() };
        let response = self.client.call_any_gateway(|mut client| {
            let request = request.clone();
            async move { client.renew(request).await }
        });
        let response = response.await?;
        let issued = IssuedCertificate { certificate: response.certificate, bundle: response.bundle };
        self.install_certificate(&issued)?;
        let expires = i64::try_from(response.not_after_s).ok().and_then(|at| Timestamp::from_second(at).ok());
        tracing::info!(expires = expires.map(tracing::field::display), "certificate renewed");
        Ok(())
    }

    /// Enrolls again with the registration token. If the gateway has forgotten this agent and assigns another
    /// ID, the certificate is rejected because it does not match the stored identity.
    async fn reenroll(&self) -> Result<(), RenewalError> {
        let reenrollment = self.reenrollment.as_ref().ok_or(RenewalError::NoToken)?;
        let csr = self.identity.create_csr()?;
        let request = enroll::build_enroll_request(&reenrollment.token, csr, &reenrollment.name)?;
        let response = enroll::send_enroll_request(&reenrollment.client, &request).await?;
        let (ids, issued) = enroll::parse_enroll_response(response)?;
        self.install_certificate(&issued)?;
        tracing::warn!(agent = %ids.agent, "agent re-enrolled with the same ID after its certificate expired");
        Ok(())
    }

    fn install_certificate(&self, issued: &IssuedCertificate) -> Result<(), RenewalError> {
        self.identity.replace_certificate(issued)?;
        // A full channel already holds a notification.
        let _ = self.renewed.try_send(());
        Ok(())
    }
}

/// The agent could not obtain a new certificate.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Gateway(#[from] GatewayRequestError),
    #[error(transparent)]
    Identity(#[from] StoredIdentityError),
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    #[error("no registration token is configured")]
    NoToken,
}

/// The renewal schedule of one certificate.
#[derive(Debug, Clone, Copy)]
struct RenewalSchedule {
    validity: Validity,
    renew_at: SystemTime,
    lifetime: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalUrgency {
    Normal,
    /// At most a third of the lifetime remains.
    ExpiringSoon,
    Expired,
}

impl RenewalSchedule {
    /// Schedules renewal at 40% to 50% of the lifetime, so that agents that enrolled together do not renew
    /// together.
    fn new(validity: Validity, random: u64) -> Self {
        // Certificates are backdated to tolerate clock skew. That margin is not part of the lifetime.
        let issued_at = (validity.not_before + CLOCK_SKEW_ALLOWANCE).min(validity.not_after);
        let lifetime = validity.not_after.duration_since(issued_at).unwrap_or_default();
        let jitter = (lifetime / 10).mul_f64(random as f64 / u64::MAX as f64);
        Self { validity, renew_at: issued_at + lifetime / 2 - jitter, lifetime }
    }

    /// Returns the time until renewal, or `None` if it is due.
    fn time_until_due(&self, now: SystemTime) -> Option<Duration> {
        self.renew_at.duration_since(now).ok().filter(|wait| !wait.is_zero())
    }

    fn urgency(&self, now: SystemTime) -> RenewalUrgency {
        match self.validity.remaining(now) {
            Duration::ZERO => RenewalUrgency::Expired,
            remaining if remaining <= self.lifetime / 3 => RenewalUrgency::ExpiringSoon,
            _ => RenewalUrgency::Normal,
        }
    }

    /// Returns a retry backoff scaled to the lifetime, so that several attempts fit before expiry.
    fn retry_backoff(&self) -> Backoff {
        let base = (self.lifetime / 50).clamp(MIN_RENEWAL_INTERVAL, Duration::from_secs(30));
        let cap = (self.lifetime / 20).clamp(MIN_RENEWAL_INTERVAL, Duration::from_secs(3_600));
        Backoff::new(base, cap, Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use warren_net::dial::Direct;

    use super::*;
    use crate::{
        enrollment_client::ALPN,
        gateway_tls::GatewayTls,
        testing::{
            TestSite,
            gateway::{FakeGateway, VALID_TOKEN},
        },
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn one_week_validity() -> (SystemTime, Validity) {
        let now = UNIX_EPOCH + 20_000 * DAY;
        (now, Validity { not_before: now - CLOCK_SKEW_ALLOWANCE, not_after: now + 7 * DAY })
    }

    #[test]
    fn renewal_is_due_at_or_before_half_lifetime() {
        let (now, validity) = one_week_validity();
        let latest = RenewalSchedule::new(validity, 0);
        assert_eq!(latest.time_until_due(now), Some(7 * DAY / 2));
        let earliest = RenewalSchedule::new(validity, u64::MAX);
        assert_eq!(earliest.time_until_due(now), Some(7 * DAY / 2 - 7 * DAY / 10));
        assert_eq!(latest.time_until_due(now + 4 * DAY), None);
    }

    #[test]
    fn renewal_is_urgent_in_last_third_of_lifetime() {
        let (now, validity) = one_week_validity();
        let schedule = RenewalSchedule::new(validity, 0);
        assert_eq!(schedule.urgency(now + 4 * DAY), RenewalUrgency::Normal);
        assert_eq!(schedule.urgency(now + 5 * DAY), RenewalUrgency::ExpiringSoon);
        assert_eq!(schedule.urgency(now + 8 * DAY), RenewalUrgency::Expired);
    }

    #[test]
    fn shortest_certificate_allows_retries_before_expiry() {
        let now = UNIX_EPOCH + 20_000 * DAY;
        let validity =
            Validity { not_before: now - CLOCK_SKEW_ALLOWANCE, not_after: now + Duration::from_secs(60) };
        let schedule = RenewalSchedule::new(validity, 0);
        assert_eq!(schedule.time_until_due(now), Some(Duration::from_secs(30)));
        let mut backoff = schedule.retry_backoff();
        let waits: Duration = (0..5).map(|_| backoff.next_delay(u64::MAX)).sum();
        assert!(waits < Duration::from_secs(20), "{waits:?}");
    }

    #[test]
    fn slow_clock_does_not_cause_renewal_loop() {
        let (now, validity) = one_week_validity();
        assert!(RenewalSchedule::new(validity, 0).time_until_due(now - 30 * DAY).is_some());
    }

    #[tokio::test]
    async fn expired_agent_reenrolls_with_same_id() {
        let site = Arc::new(TestSite::new());
        let gateway = FakeGateway::start(site.clone(), 1).await;
        let gateways = vec![gateway.url.parse().unwrap()];
        let identity = site.create_identity(1, 1);
        let expired = site.issue_certificate_at(
            &identity.create_csr().unwrap(),
            identity.ids.group,
            identity.ids.agent,
            SystemTime::now() - DAY,
        );
        identity.replace_certificate(&expired).unwrap();
        let (renewed_tx, mut renewed) = mpsc::channel(1);
        let tls =
            |client_cert| GatewayTls::new(identity.gateway_cas.clone(), None, client_cert, ALPN).unwrap();
        let failover =
            FailoverClient::new(gateways.clone(), Arc::new(Direct), tls(Some(identity.certificate.clone())));
        let renewal = RenewalTask::new(identity.clone(), failover, renewed_tx);
        let schedule = renewal.compute_renewal_schedule().unwrap();
        assert_eq!(schedule.urgency(SystemTime::now()), RenewalUrgency::Expired);
        renewal.renew().await.unwrap_err();
        assert_eq!(renewal.reenroll().await.unwrap_err().to_string(), "no registration token is configured");
        let reenrollment_with = |token: &str| {
            let failover = FailoverClient::new(gateways.clone(), Arc::new(Direct), tls(None));
            Some(Reenrollment {
                client: failover,
                token: RegistrationToken::from(token.to_owned()),
                name: "a".into(),
            })
        };
        let renewal = renewal.with_reenrollment(reenrollment_with("old"));
        let refused = renewal.reenroll().await.unwrap_err().to_string();
        assert!(refused.contains("token_rotated"), "{refused}");

        let renewal = renewal.with_reenrollment(reenrollment_with(VALID_TOKEN));
        renewal.renew_with_retry(&schedule).await;
        assert_eq!(renewed.try_recv(), Ok(()));
        assert!(identity.validity().unwrap().remaining(SystemTime::now()) > Duration::ZERO);
        renewal.renew().await.unwrap();
        // This gateway assigns a new id each time. The agent refuses an id that is not its own.
        let before = identity.certificate.leaf();
        let other = renewal.reenroll().await.unwrap_err().to_string();
        assert!(other.contains("data directory is inconsistent"), "{other}");
        assert_eq!(identity.certificate.leaf(), before);
    }

    #[tokio::test]
    async fn renewal_installs_certificate_and_notifies_uplink() {
        let site = Arc::new(TestSite::new());
        let gateway = FakeGateway::start(site.clone(), 1).await;
        let identity = site.create_identity(1, 1);
        let before = identity.certificate.leaf();
        let client_cert = Some(identity.certificate.clone());
        let tls = GatewayTls::new(identity.gateway_cas.clone(), None, client_cert, ALPN).unwrap();
        let failover = FailoverClient::new(vec![gateway.url.parse().unwrap()], Arc::new(Direct), tls);
        let (renewed_tx, mut renewed) = mpsc::channel(1);
        let renewal = RenewalTask::new(identity.clone(), failover, renewed_tx);
        renewal.renew().await.unwrap();
        renewal.renew().await.unwrap();
        assert_eq!(gateway.renewal_count(), 2);
        assert_ne!(identity.certificate.leaf(), before);
        assert_eq!(renewed.try_recv(), Ok(()));
        assert_eq!(gateway.confirmation_count(), 0);
        renewal.confirm_renewal().await;
        assert_eq!(gateway.confirmation_count(), 1);
        gateway.mark_cloned();
        let refused = renewal.renew().await.unwrap_err();
        assert!(
            matches!(refused, RenewalError::Gateway(GatewayRequestError::Rejected { .. })),
            "{refused:?}"
        );
        assert!(refused.to_string().contains("identity_cloned"), "{refused:?}");
    }
}
