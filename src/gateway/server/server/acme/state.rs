//! What the gateways of a store share about ACME, and the decision to order a certificate.
//!
//! Times are Unix seconds by the store's clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use warren_core::{id::GatewayId, limits::backoff::Backoff};

use super::AcmeError;

/// Timeout for an order, from the first request to the download of the certificate.
pub(super) const ORDER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long other gateways wait for an order whose gateway may have crashed.
const ORDER_LEASE_S: u64 = ORDER_TIMEOUT.as_secs() + 60;
/// Stays within Let's Encrypt's limit of five failed validations per hour.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(120), Duration::from_secs(3_600));
/// No lease or backoff lasts this long, so a later end was computed while the clock was wrong.
const MAX_WAIT_S: u64 = 2 * 3_600;
/// How long a record is kept after its certificate has expired and its last retry was due.
const RECORD_RETENTION_S: u64 = 7 * 86_400;

/// The SHA-256 digest of the key authorization (RFC 8737, section 3), by host name.
pub(super) type ChallengeDigests = BTreeMap<String, [u8; 32]>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcmeState {
    /// By subject, which is the directory URL and the names. Gateways may differ in both.
    pub(super) records: BTreeMap<String, CertificateRecord>,
    pub(super) order: Option<OrderLease>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CertificateRecord {
    pub(super) certificate: Option<SealedCertificate>,
    /// Why the last order failed, if it did.
    pub(super) error: Option<String>,
    /// Number of orders since the last successful one.
    attempts: u32,
    /// The earliest time for the next order.
    retry_s: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SealedCertificate {
    pub(super) chain_pem: String,
    pub(super) sealed_key: String,
    pub(super) not_before_s: u64,
    pub(super) not_after_s: u64,
}

/// The one order that is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OrderLease {
    gateway: GatewayId,
    expires_s: u64,
    pub(super) challenges: ChallengeDigests,
    /// The gateways that can respond to the challenges.
    loaded_by: BTreeSet<GatewayId>,
}

impl AcmeState {
    /// Returns the certificate to present. Until `subject` has one, that is the latest one for
    /// `host`, so that a change of the other names or of the CA does not lock callers out.
    pub(super) fn certificate(&self, subject: &str, host: &str) -> Option<&SealedCertificate> {
        let own = self.records.get(subject);
        let own = own.and_then(|record| record.certificate.as_ref());
        let others = self.records_for(host);
        let others = others.filter_map(|record| record.certificate.as_ref());
        own.or_else(|| others.max_by_key(|certificate| certificate.not_after_s))
    }

    /// Returns whether any gateway uses ACME for `host`, or did until recently.
    pub(super) fn is_used_for(&self, host: &str, now_s: u64) -> bool {
        self.records_for(host).any(|it| !it.is_unused(now_s))
    }

    fn records_for(&self, host: &str) -> impl Iterator<Item = &CertificateRecord> {
        self.records
            .iter()
            .filter(move |(subject, _)| subject_has_name(subject, host))
            .map(|(_, record)| record)
    }

    /// Takes the lease for `gateway` if an order is due, and returns whether it did. The backoff
    /// starts here, so it also applies to a gateway that crashes during each order.
    pub(super) fn begin_order(&mut self, subject: &str, gateway: GatewayId, now_s: u64) -> bool {
        if let Some(record) = self.records.get(subject)
            && (!record.is_renewal_due(now_s) || is_waiting(record.retry_s, now_s))
        {
            return false;
        }
        // A gateway need not wait for its own lease, such as one from before a restart.
        if let Some(order) = &self.order
            && order.gateway != gateway
            && is_waiting(order.expires_s, now_s)
        {
            return false;
        }

        let record = self.records.entry(subject.to_owned()).or_default();
        record.retry_s = now_s + record.retry_delay_s();
        record.attempts += 1;
        self.records.retain(|_, record| !record.is_unused(now_s));

        self.order = Some(OrderLease {
            gateway,
            expires_s: now_s + ORDER_LEASE_S,
            challenges: ChallengeDigests::new(),
            loaded_by: BTreeSet::new(),
        });
        true
    }

    pub(super) fn publish_challenges(&mut self, gateway: GatewayId, challenges: ChallengeDigests) {
        if let Some(order) = self.order.as_mut().filter(|order| order.gateway == gateway) {
            order.challenges = challenges;
        }
    }

    /// Records that `gateway` can respond to the challenges. Returns the gateways that can.
    pub(super) fn acknowledge_challenges(&mut self, gateway: GatewayId) -> BTreeSet<GatewayId> {
        match &mut self.order {
            Some(order) if !order.challenges.is_empty() => {
                order.loaded_by.insert(gateway);
                order.loaded_by.clone()
            }
            _ => BTreeSet::new(),
        }
    }

    /// Releases the lease, and records a new certificate or keeps the previous one.
    pub(super) fn finish_order(
        &mut self,
        subject: &str,
        gateway: GatewayId,
        result: &Result<SealedCertificate, AcmeError>,
        now_s: u64,
    ) {
        self.order.take_if(|order| order.gateway == gateway);
        let record = self.records.entry(subject.to_owned()).or_default();
        record.error = result.as_ref().err().map(AcmeError::detail);
        if let Ok(certificate) = result {
            record.certificate = Some(certificate.clone());
            // With a wrong clock, every new certificate is due at once, and the delay must grow.
            if !record.is_renewal_due(now_s) {
                record.attempts = 0;
            }
            record.retry_s = now_s + record.retry_delay_s();
        }
    }
}

/// Returns whether `subject`, whose directory URL and names are separated by spaces, has `host`.
fn subject_has_name(subject: &str, host: &str) -> bool {
    subject.split(' ').any(|name| name == host)
}

/// Returns whether a lease or backoff that ends at `end_s` still applies.
fn is_waiting(end_s: u64, now_s: u64) -> bool {
    now_s < end_s && end_s < now_s + MAX_WAIT_S
}

impl CertificateRecord {
    /// A certificate is renewed when a third of its lifetime is left.
    fn is_renewal_due(&self, now_s: u64) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_none_or(|it| now_s >= it.not_after_s - it.lifetime_s() / 3)
    }

    /// The delay leaves time for several attempts before a short-lived certificate expires.
    fn retry_delay_s(&self) -> u64 {
        let certificate = self.certificate.as_ref();
        let max_s = certificate.map_or(u64::MAX, |it| it.lifetime_s() / 16 + 1);
        RETRY_BACKOFF.ceiling(self.attempts).as_secs().min(max_s)
    }

    fn is_unused(&self, now_s: u64) -> bool {
        let expires_s = self.certificate.as_ref().map_or(0, |it| it.not_after_s);
        expires_s.max(self.retry_s) + RECORD_RETENTION_S < now_s
    }
}

impl SealedCertificate {
    fn lifetime_s(&self) -> u64 {
        self.not_after_s.saturating_sub(self.not_before_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = 86_400;

    fn certificate_for_90_days() -> SealedCertificate {
        SealedCertificate {
            chain_pem: String::new(),
            sealed_key: String::new(),
            not_before_s: 0,
            not_after_s: 90 * DAY_S,
        }
    }

    #[test]
    fn certificates_that_are_due_at_once_do_not_reset_the_backoff() {
        let gateway = GatewayId::from_random(1);
        let mut state = AcmeState::default();
        let minutes = (0..60).filter(|minute| {
            let now_s = 70 * DAY_S + minute * 60;
            let has_begun = state.begin_order("a", gateway, now_s);
            if has_begun {
                state.finish_order("a", gateway, &Ok(certificate_for_90_days()), now_s);
            }
            has_begun
        });
        assert_eq!(Vec::from_iter(minutes), [0, 4, 12, 28]);
    }

    #[test]
    fn order_while_the_clock_was_ahead_does_not_block_later_ones() {
        let [first, second] = [1, 2].map(GatewayId::from_random);
        let mut state = AcmeState::default();
        assert!(state.begin_order("a", first, 1_000 * DAY_S));
        assert!(state.begin_order("a", second, DAY_S));
        assert!(!state.begin_order("a", first, DAY_S + 1));
    }

    #[test]
    fn failing_orders_stay_within_the_rate_limit_even_if_the_gateway_crashes() {
        let gateway = GatewayId::from_random(1);
        let mut state = AcmeState::default();
        let minutes = (0..200).filter(|minute| state.begin_order("a", gateway, minute * 60));
        assert_eq!(Vec::from_iter(minutes), [0, 2, 6, 14, 30, 62, 122, 182]);
    }

    #[test]
    fn one_gateway_orders_at_a_time() {
        let [first, second] = [1, 2].map(GatewayId::from_random);
        let mut state = AcmeState::default();
        assert!(state.begin_order("a", first, 0));
        assert!(!state.begin_order("b", second, ORDER_LEASE_S - 1));
        assert!(state.begin_order("b", second, ORDER_LEASE_S));
        state.finish_order("a", first, &Err(AcmeError::Timeout), ORDER_LEASE_S);
        assert!(!state.begin_order("c", first, ORDER_LEASE_S));
    }

    #[test]
    fn certificate_is_renewed_after_two_thirds_and_kept_if_that_fails() {
        let gateway = GatewayId::from_random(1);
        let certificate = certificate_for_90_days();
        let mut state = AcmeState::default();
        state.finish_order("a", gateway, &Ok(certificate.clone()), 0);
        assert!(!state.begin_order("a", gateway, 60 * DAY_S - 1));
        assert!(state.begin_order("a", gateway, 60 * DAY_S));
        state.finish_order("a", gateway, &Err(AcmeError::Timeout), 60 * DAY_S);
        assert_eq!(state.records["a"].certificate, Some(certificate));
        assert!(state.records["a"].error.is_some());
    }
}
