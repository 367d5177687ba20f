//! Renews the agent's certificate halfway through its lifetime, without interrupting tunnels or
//! sessions.
//!
//! If the certificate has expired or a gateway rejects it, the agent proves that it has the key
//! instead. That covers a long outage, a missed CA rotation, and a gateway whose store was restored
//! from a backup.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use warren_agent_config::{AgentConfig, RegistrationToken};
use warren_agent_records::metrics;
use warren_api::v1;
use warren_core::{
    condition::ConditionKind, group::timing::Timing, limits::backoff::Backoff, message_formatting,
};
use warren_identity::{Validity, ca::CLOCK_SKEW_ALLOWANCE, tls};
use warren_net::{block_in_place, conditions::ProcessConditions};

use crate::identity::{
    AgentIdentity, IssuedCertificate, StoredIdentityError,
    enroll::{self, EnrollError},
    enrollment_client::{FailoverClient, GatewayRequestError, error_chain},
};

/// Reason code: this ephemeral agent was removed because it stayed offline.
const SWEPT: &str = "swept";
/// Minimum interval between renewals, however short the certificate's lifetime.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a renewal that a rejected certificate has caused.
const REJECTION_PAUSE: Backoff = Backoff::new(MIN_RENEWAL_INTERVAL, Duration::from_secs(300));
/// Number of attempts to confirm a renewal. If all fail, the next tunnel's handshake confirms it.
const CONFIRM_ATTEMPTS: u32 = 3;

/// The task that keeps the agent's certificate valid. Even after a late renewal, the agent keeps
/// its key and its ID, and so its Raft log and its membership.
#[derive(Debug)]
pub(crate) struct RenewalTask {
    pub(crate) identity: Arc<AgentIdentity>,
    /// Must present the identity's certificate.
    pub(crate) client: FailoverClient,
    /// Presents no certificate, because one that gateways no longer accept fails the handshake.
    pub(crate) late_client: FailoverClient,
    /// The registration token, which replaces an admin's approval after the grace period. A token
    /// file is read again on each attempt, because it may have been replaced.
    pub(crate) token: Option<RegistrationToken>,
    pub(crate) name: String,
    /// Changes whenever a gateway rejects the certificate.
    pub(crate) rejections: watch::Receiver<()>,
    pub(crate) conditions: ProcessConditions,
    /// Notified after each renewal.
    pub(crate) renewed: mpsc::Sender<()>,
    /// Canceled when the agent must stop and enroll again.
    pub(crate) swept: CancellationToken,
}

impl RenewalTask {
    /// Returns the task, and a channel that reports each renewal.
    pub(crate) fn new(
        config: &AgentConfig,
        identity: Arc<AgentIdentity>,
        client: FailoverClient,
        late_client: FailoverClient,
        rejections: watch::Receiver<()>,
        conditions: ProcessConditions,
    ) -> (Self, mpsc::Receiver<()>) {
        let (renewed, renewals) = mpsc::channel(1);
        let task = Self {
            identity,
            client,
            late_client,
            token: config.token.clone(),
            name: config.name.clone(),
            rejections,
            conditions,
            renewed,
            swept: CancellationToken::new(),
        };
        (task, renewals)
    }

    pub(crate) async fn run(self) {
        tokio::select! {
            () = self.swept.cancelled() => {}
            () = Box::pin(self.renew_loop()) => {}
        }
    }

    /// Finds a configured URL whose CA has replaced this agent's. An attacker who has stolen the
    /// previous one could otherwise keep the agent at another URL.
    async fn find_new_ca(&self) -> Option<FailoverClient> {
        let own = self.identity.peer_cas.roots();
        for client in self.late_client.for_each_bypassed_url() {
            let response = client.call_any_gateway(|mut client| async move {
                client.get_ca(v1::GetCaRequest {}).await
            });
            if let Ok(response) = response.await
                && let Ok(listed) = tls::roots_from_pem(&response.certificates)
                && let [current, former @ ..] = &listed.roots[..]
                && !own.roots.contains(current)
                && former.iter().any(|root| own.roots.contains(root))
            {
                return Some(client);
            }
        }
        None
    }

    async fn renew_loop(&self) {
        let mut rejections = self.rejections.clone();
        let mut pause = REJECTION_PAUSE;
        let mut checked_at = tokio::time::Instant::now();

        while let Some(schedule) = self.compute_renewal_schedule() {
            let trigger = self
                .wait_for_trigger(&schedule, &mut rejections, &mut checked_at)
                .await;
            let outcome = self
                .renew_with_retry(&schedule, trigger, &mut rejections)
                .await;

            if outcome == RenewalOutcome::Renewed {
                self.conditions.clear(ConditionKind::CertificateExpired);
                rejections.mark_unchanged();
                self.confirm_renewal().await;
                sleep(pause_after_renewal(trigger, &mut pause, rand::random())).await;
            }

            sleep(MIN_RENEWAL_INTERVAL).await;
        }
    }

    /// Waits until the certificate must be renewed. `checked_at` is the time of the last search for a
    /// new CA.
    async fn wait_for_trigger(
        &self,
        schedule: &RenewalSchedule,
        rejections: &mut watch::Receiver<()>,
        checked_at: &mut tokio::time::Instant,
    ) -> RenewalTrigger {
        while let Some(wait) = schedule.time_until_due(SystemTime::now()) {
            let wait = wait.min(self.identity.timeouts.clock_check_interval);
            if sleep_unless_rejected(wait, rejections).await {
                return RenewalTrigger::Rejected;
            }

            if checked_at.elapsed() >= Timing::current().configured_url_check_interval {
                let has_new_ca = Box::pin(self.find_new_ca()).await.is_some();
                *checked_at = tokio::time::Instant::now();
                if has_new_ca {
                    return RenewalTrigger::Rejected;
                }
            }
        }

        RenewalTrigger::Due
    }

    fn compute_renewal_schedule(&self) -> Option<RenewalSchedule> {
        match self.identity.validity() {
            Ok(validity) => {
                let expires = validity
                    .not_after
                    .duration_since(UNIX_EPOCH)
                    .unwrap_or_default();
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

    /// Retries until the certificate is renewed, or a gateway refuses a renewal that is not due yet.
    async fn renew_with_retry(
        &self,
        schedule: &RenewalSchedule,
        mut trigger: RenewalTrigger,
        rejections: &mut watch::Receiver<()>,
    ) -> RenewalOutcome {
        let mut backoff = schedule.retry_backoff();
        let mut urgent_backoff = Backoff::SLOW;
        if schedule.urgency(SystemTime::now()) == RenewalUrgency::Expired {
            self.conditions
                .raise(ConditionKind::CertificateExpired, "renewing it");
        }

        loop {
            let urgency = schedule.urgency(SystemTime::now());
            let is_late = trigger == RenewalTrigger::Rejected || urgency == RenewalUrgency::Expired;
            let result = if is_late {
                let preferred = Box::pin(self.find_new_ca()).await;
                self.renew_late(preferred.as_ref().unwrap_or(&self.late_client))
                    .await
            } else {
                self.renew().await
            };
            let Err(error) = result else {
                return RenewalOutcome::Renewed;
            };

            if error.is_swept() {
                self.prepare_to_enroll_again();
            }

            let now = SystemTime::now();
            let remaining = schedule.validity.remaining(now);
            let wait = if is_late {
                urgent_backoff.next_delay(rand::random())
            } else {
                backoff.next_delay(rand::random()).min(remaining)
            };
            let wait = wait.max(MIN_RENEWAL_INTERVAL);
            self.report_failure(&error, urgency, wait, remaining);

            // Once the renewal is due, keep trying, or the certificate would expire.
            let is_early =
                urgency != RenewalUrgency::Expired && schedule.time_until_due(now).is_some();
            if is_early && error.refusal_reason().is_some() {
                return RenewalOutcome::Refused;
            }

            if sleep_unless_rejected(wait, rejections).await {
                trigger = RenewalTrigger::Rejected;
            }
        }
    }

    /// Logs a failed attempt, and raises a condition if the certificate has expired.
    fn report_failure(
        &self,
        failure: &RenewalError,
        urgency: RenewalUrgency,
        retry_in: Duration,
        expires_in: Duration,
    ) {
        let error = error_chain(failure);
        let retry_in = message_formatting::display_duration(retry_in);
        let expires_in = message_formatting::display_duration(expires_in);

        match urgency {
            RenewalUrgency::Expired => {
                self.conditions
                    .raise(ConditionKind::CertificateExpired, &error);
                tracing::error!(error, %retry_in, "certificate has expired and renewal failed, retrying");
            }
            _ if failure.refusal_reason().is_some() => {
                tracing::error!(error, %expires_in, "gateway refused to renew the certificate");
            }
            RenewalUrgency::Normal => {
                tracing::info!(error, %retry_in, "certificate renewal failed, retrying");
            }
            RenewalUrgency::ExpiringSoon => {
                tracing::warn!(error, %retry_in, %expires_in, "certificate expires soon and renewal failed, retrying");
            }
        }
    }

    /// Gives up the identity of an ephemeral agent that a gateway has removed, if it has a token to
    /// enroll with.
    fn prepare_to_enroll_again(&self) {
        if self.token.is_none() {
            return tracing::error!(
                "this ephemeral agent was removed; restart it with a registration token"
            );
        }

        match self.identity.abandon() {
            Ok(()) => {
                tracing::warn!(
                    "this ephemeral agent was removed while it was offline, enrolling again"
                );
                self.swept.cancel();
            }
            Err(error) => {
                tracing::error!(
                    error = error_chain(&error),
                    "failed to discard the agent's identity"
                )
            }
        }
    }

    /// Tells a gateway that the new certificate is in use.
    async fn confirm_renewal(&self) {
        for _ in 0..CONFIRM_ATTEMPTS {
            let pending = self.client.call_any_gateway(|mut client| async move {
                client.confirm(v1::ConfirmRequest {}).await
            });
            match pending.await {
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to notify a gateway that the renewed certificate is in use");
                    if matches!(error, GatewayRequestError::Rejected { .. }) {
                        return;
                    }
                }
            }
            sleep(self.identity.timeouts.confirm_retry_delay).await;
        }
    }

    async fn renew(&self) -> Result<(), RenewalError> {
        self.request_renewal(&self.client, v1::RenewRequest::default())
            .await
    }

    /// Renews without presenting the certificate in the handshake. After the grace period, tries
    /// the token.
    async fn renew_late(&self, client: &FailoverClient) -> Result<(), RenewalError> {
        let certificate = self.identity.certificate.leaf().to_vec().into();
        let name = self.name.clone();
        let request = v1::RenewRequest {
            certificate,
            name,
            ..Default::default()
        };
        let result = self.request_renewal(client, request).await;

        if let Err(RenewalError::Gateway(GatewayRequestError::AwaitingApproval { .. })) = &result
            && let Some(token) = &self.token
        {
            match self.reenroll(token).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::debug!(
                        error = error_chain(&error),
                        "failed to re-enroll with the token"
                    )
                }
            }
        }

        result
    }

    async fn request_renewal(
        &self,
        client: &FailoverClient,
        request: v1::RenewRequest,
    ) -> Result<(), RenewalError> {
        let request = v1::RenewRequest {
            csr: self.identity.create_csr()?.into(),
            ..request
        };
        let response = client
            .call_any_gateway(|mut client| {
                let request = request.clone();
                async move { client.renew(request).await }
            })
            .await?;

        let issued = IssuedCertificate {
            certificate: response.certificate,
            bundle: response.bundle,
        };
        self.install_certificate(&issued).await?;

        let expires = i64::try_from(response.not_after_s)
            .ok()
            .and_then(|at| Timestamp::from_second(at).ok());
        tracing::info!(
            expires = expires.map(tracing::field::display),
            "certificate renewed"
        );
        Ok(())
    }

    /// Enrolls again with the registration token. If the gateway has forgotten this agent and
    /// assigns another ID, the certificate is rejected because it does not match the stored
    /// identity.
    async fn reenroll(&self, token: &RegistrationToken) -> Result<(), RenewalError> {
        let csr = self.identity.create_csr()?;
        let request = block_in_place!(enroll::build_enroll_request(token, csr, &self.name))?;
        let response = enroll::send_enroll_request(&self.late_client, &request).await?;
        let (ids, issued) = enroll::parse_enroll_response(response)?;
        self.install_certificate(&issued).await?;
        tracing::warn!(agent = %ids.agent, "agent re-enrolled with the same ID after its certificate expired");
        Ok(())
    }

    async fn install_certificate(&self, issued: &IssuedCertificate) -> Result<(), RenewalError> {
        self.identity.replace_certificate(issued).await?;
        self.identity.clone().try_save_certificate().await;
        // A full channel already holds a notification.
        let _ = self.renewed.try_send(());
        Ok(())
    }
}

fn pause_after_renewal(trigger: RenewalTrigger, backoff: &mut Backoff, random: u64) -> Duration {
    match trigger {
        // If new certificates are rejected too, renewing faster will not help.
        RenewalTrigger::Rejected => backoff.next_delay(random),
        // The last certificate was accepted until its renewal, so earlier rejections are over.
        RenewalTrigger::Due => {
            *backoff = REJECTION_PAUSE;
            Duration::ZERO
        }
    }
}

/// Sleeps for `wait`. Returns `true` as soon as a gateway rejects the certificate.
async fn sleep_unless_rejected(wait: Duration, rejections: &mut watch::Receiver<()>) -> bool {
    tokio::select! {
        () = sleep(wait) => false,
        Ok(()) = rejections.changed() => true,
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
}

impl RenewalError {
    /// Returns the reason code, if a gateway has refused the renewal.
    fn refusal_reason(&self) -> Option<&str> {
        match self {
            Self::Gateway(GatewayRequestError::Rejected { reason, .. }) => Some(reason.as_str()),
            _ => None,
        }
    }

    fn is_swept(&self) -> bool {
        self.refusal_reason() == Some(SWEPT)
    }
}

/// Why the certificate is being renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalTrigger {
    Due,
    /// A gateway has rejected the certificate, or has replaced its CA.
    Rejected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalOutcome {
    Renewed,
    Refused,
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
    /// Schedules renewal at 40% to 50% of the lifetime, so that agents that enrolled together do
    /// not renew together.
    fn new(validity: Validity, random: u64) -> Self {
        // Certificates are backdated to tolerate clock skew. That margin is not part of the
        // lifetime.
        let issued_at = (validity.not_before + CLOCK_SKEW_ALLOWANCE).min(validity.not_after);
        let lifetime = validity
            .not_after
            .duration_since(issued_at)
            .unwrap_or_default();
        let jitter = (lifetime / 10).mul_f64(random as f64 / u64::MAX as f64);
        Self {
            validity,
            renew_at: issued_at + lifetime / 2 - jitter,
            lifetime,
        }
    }

    /// Returns the time until renewal, or `None` if it is due.
    fn time_until_due(&self, now: SystemTime) -> Option<Duration> {
        self.renew_at
            .duration_since(now)
            .ok()
            .filter(|wait| !wait.is_zero())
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
        Backoff::new(base, cap)
    }
}

#[cfg(test)]
mod tests {
    use warren_net::dial::Direct;

    use super::*;
    use crate::{
        gateway_tls::GatewayTls,
        identity::enrollment_client::ALPN,
        testing::{
            TestSite,
            gateway::{FakeGateway, VALID_TOKEN},
        },
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn one_week_validity() -> (SystemTime, Validity) {
        let now = UNIX_EPOCH + 20_000 * DAY;
        (
            now,
            Validity {
                not_before: now - CLOCK_SKEW_ALLOWANCE,
                not_after: now + 7 * DAY,
            },
        )
    }

    #[test]
    fn renewal_is_due_at_or_before_half_lifetime() {
        let (now, validity) = one_week_validity();
        let latest = RenewalSchedule::new(validity, 0);
        assert_eq!(latest.time_until_due(now), Some(7 * DAY / 2));
        let earliest = RenewalSchedule::new(validity, u64::MAX);
        assert_eq!(
            earliest.time_until_due(now),
            Some(7 * DAY / 2 - 7 * DAY / 10)
        );
        assert_eq!(latest.time_until_due(now + 4 * DAY), None);
    }

    #[test]
    fn pause_grows_with_rejections_until_a_certificate_lasts() {
        let mut backoff = REJECTION_PAUSE;
        let mut pause = |trigger| pause_after_renewal(trigger, &mut backoff, u64::MAX);

        let first = pause(RenewalTrigger::Rejected);
        assert!(pause(RenewalTrigger::Rejected) > first);

        assert_eq!(pause(RenewalTrigger::Due), Duration::ZERO);
        assert_eq!(pause(RenewalTrigger::Rejected), first);
    }

    #[test]
    fn renewal_is_urgent_in_last_third_of_lifetime() {
        let (now, validity) = one_week_validity();
        let schedule = RenewalSchedule::new(validity, 0);
        assert_eq!(schedule.urgency(now + 4 * DAY), RenewalUrgency::Normal);
        assert_eq!(
            schedule.urgency(now + 5 * DAY),
            RenewalUrgency::ExpiringSoon
        );
        assert_eq!(schedule.urgency(now + 8 * DAY), RenewalUrgency::Expired);
    }

    #[test]
    fn shortest_certificate_allows_retries_before_expiry() {
        let now = UNIX_EPOCH + 20_000 * DAY;
        let validity = Validity {
            not_before: now - CLOCK_SKEW_ALLOWANCE,
            not_after: now + Duration::from_secs(60),
        };
        let schedule = RenewalSchedule::new(validity, 0);
        assert_eq!(schedule.time_until_due(now), Some(Duration::from_secs(30)));
        let mut backoff = schedule.retry_backoff();
        let waits: Duration = (0..5).map(|_| backoff.next_delay(u64::MAX)).sum();
        assert!(waits < Duration::from_secs(20), "{waits:?}");
    }

    #[test]
    fn slow_clock_does_not_cause_renewal_loop() {
        let (now, validity) = one_week_validity();
        assert!(
            RenewalSchedule::new(validity, 0)
                .time_until_due(now - 30 * DAY)
                .is_some()
        );
    }

    fn renewal_task(
        gateway: &FakeGateway,
        identity: &Arc<AgentIdentity>,
        token: &str,
    ) -> (RenewalTask, mpsc::Receiver<()>) {
        let client = |client_cert| {
            let tls =
                GatewayTls::new(identity.gateway_cas.clone(), None, client_cert, ALPN).unwrap();
            FailoverClient::new(vec![gateway.url.parse().unwrap()], Arc::new(Direct), tls)
        };
        let (renewed_tx, renewed) = mpsc::channel(1);
        let task = RenewalTask {
            identity: identity.clone(),
            client: client(Some(identity.certificate.clone())),
            late_client: client(None),
            token: Some(RegistrationToken::from(token.to_owned())),
            name: "a".into(),
            rejections: watch::channel(()).1,
            conditions: ProcessConditions::default(),
            renewed: renewed_tx,
            swept: CancellationToken::new(),
        };
        (task, renewed)
    }

    #[tokio::test]
    async fn expired_agent_reenrolls_with_same_id() {
        let site = Arc::new(TestSite::new());
        let gateway = FakeGateway::start(site.clone(), 1).await;
        let identity = site.create_identity(1, 1);
        let expired = site.issue_certificate_at(
            &identity.create_csr().unwrap(),
            identity.ids.group,
            identity.ids.agent,
            SystemTime::now() - DAY,
        );
        identity.replace_certificate(&expired).await.unwrap();
        let (renewal, _) = renewal_task(&gateway, &identity, "old");
        let schedule = renewal.compute_renewal_schedule().unwrap();
        assert_eq!(schedule.urgency(SystemTime::now()), RenewalUrgency::Expired);
        renewal.renew().await.unwrap_err();
        // This gateway has no grace period.
        let refused = renewal
            .renew_late(&renewal.late_client)
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("warren agents approve agt-1"), "{refused}");

        let (renewal, mut renewed) = renewal_task(&gateway, &identity, VALID_TOKEN);
        let mut rejections = watch::channel(()).1;
        let renewing = renewal.renew_with_retry(&schedule, RenewalTrigger::Due, &mut rejections);
        assert_eq!(Box::pin(renewing).await, RenewalOutcome::Renewed);
        assert_eq!(renewed.try_recv(), Ok(()));
        assert!(identity.validity().unwrap().remaining(SystemTime::now()) > Duration::ZERO);
        renewal.renew().await.unwrap();
        // This gateway assigns a new id each time. The agent refuses an id that is not its own.
        let before = identity.certificate.leaf();
        let other = renewal
            .reenroll(&RegistrationToken::from(VALID_TOKEN.to_owned()))
            .await
            .unwrap_err()
            .to_string();
        assert!(other.contains("data directory is inconsistent"), "{other}");
        assert_eq!(identity.certificate.leaf(), before);
    }

    #[tokio::test]
    async fn renewal_installs_certificate_and_notifies_uplink() {
        let site = Arc::new(TestSite::new());
        let gateway = FakeGateway::start(site.clone(), 1).await;
        let identity = site.create_identity(1, 1);
        let before = identity.certificate.leaf();
        let (renewal, mut renewed) = renewal_task(&gateway, &identity, VALID_TOKEN);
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
            matches!(
                refused,
                RenewalError::Gateway(GatewayRequestError::Rejected { .. })
            ),
            "{refused:?}"
        );
        assert!(
            refused.to_string().contains("identity_cloned"),
            "{refused:?}"
        );
    }
}
