//! Gets and renews the public certificate with ACME, for all gateways that share a store.
//!
//! ```text
//! take the lease ─▶ create an order ─▶ publish its challenges ─▶ wait until every gateway has them
//!                ─▶ the CA validates them at any gateway ─▶ save the certificate or the error
//! ```
//! The shared state is one setting, which changes by compare-and-swap. Each gateway presents the
//! certificate and the challenges that it last read. Private keys are encrypted with the row key,
//! which a rotation of the operator key does not change.
//!
//! Clients get the public certificate unless they name Warren's private CA in their TLS handshake.

use std::{
    error::Error,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use rustls::pki_types::PrivatePkcs8KeyDer;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use warren_core::{
    condition::ConditionKind,
    group::timing::Timing,
    id::GatewayId,
    message_formatting::{error_chain, truncate},
    net::destination::without_final_dot,
};
use warren_fleet::registry::Registry;
use warren_gateway_config::{
    config::AcmeConfig,
    setup::{CertificateProblem, check_certificate},
};
use warren_identity::{IdentityError, OperatorKey, SealError, SwappableKey, TlsError, Validity};
use warren_store::{Store, StoreError, Table, clock::format_timestamp};

use super::{GatewayComponents, PublicCertificate};
use crate::timeouts::AcmeTimeouts;

mod client;
mod state;

use client::{AcmeOrder, IssuedPem, build_challenge_response};
use state::{AcmeState, ORDER_TIMEOUT, SealedCertificate};

const STATE_SETTING: &str = "acme";
const ACCOUNT_KEY_SETTING: &str = "acme_account_key";
const ACCOUNT_KEY_PURPOSE: &str = "ACME account key";
const CERTIFICATE_KEY_PURPOSE: &str = "ACME certificate key";
/// How far the CA's clock may be ahead of the gateway's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
const MAX_SWAP_ATTEMPTS: usize = 10;
/// Maximum size of an error in the store. The ACME server chooses its text.
const MAX_ERROR_BYTES: usize = 500;

#[derive(Debug, Error)]
enum AcmeError {
    #[error(transparent)]
    Client(#[from] instant_acme::Error),
    #[error("the ACME server did not complete the order in time")]
    Timeout,
    #[error("failed to create a certificate request, or the response to a challenge")]
    Generate(#[from] rcgen::Error),
    #[error("the issued certificate is unusable")]
    Unusable(#[from] TlsError),
    #[error("the issued certificate is malformed")]
    Malformed(#[from] IdentityError),
    #[error("callers would reject the issued certificate")]
    Rejected(#[from] CertificateProblem),
    #[error("stored setting `{STATE_SETTING}` is corrupt")]
    CorruptState(#[from] serde_json::Error),
    #[error("other gateways keep changing the ACME state")]
    ConcurrentUpdate,
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl AcmeError {
    /// Returns the detail of the condition `acme_failed`.
    fn detail(&self) -> String {
        truncate(&error_chain(self), MAX_ERROR_BYTES).into_owned()
    }
}

/// One gateway's part in ACME.
#[derive(Debug)]
pub(super) struct AcmeTask {
    config: AcmeConfig,
    names: Vec<String>,
    /// The host of the public URL, which is one of the names.
    host: String,
    /// The key of this gateway's certificate in [`AcmeState::records`].
    subject: String,
    gateway: GatewayId,
    store: Store,
    row_key: OperatorKey,
    registry: Registry,
    certificate: PublicCertificate,
    /// The stored certificate that is in use.
    installed: Mutex<Option<SealedCertificate>>,
    timeouts: AcmeTimeouts,
}

impl AcmeTask {
    pub(super) fn new(components: &GatewayComponents) -> Self {
        let config = &components.config;
        let names = config.caller_facing_names();
        Self {
            config: config.acme.clone(),
            subject: format!("{} {}", config.acme.directory, names.join(" ")),
            names,
            host: without_final_dot(config.url().host()).to_owned(),
            gateway: components.record.id,
            store: components.state.store.clone(),
            row_key: components.state.key_ring.row_key(),
            registry: components.registry.clone(),
            certificate: components.public_certificate.clone(),
            installed: Mutex::default(),
            timeouts: AcmeTimeouts::DEFAULT,
        }
    }

    /// Loads the stored certificate. During an outage, it comes from the view.
    pub(super) async fn load_at_startup(&self) {
        if self.config.enabled {
            // `run` tries again, and reports the error.
            drop(Box::pin(self.load()).await);
        }
    }

    /// Follows the shared state, and orders a certificate when one is due. Runs until aborted.
    pub(super) async fn run(self) {
        let may_need_acme = self.store.is_shared() && self.certificate.validity().is_none();
        if !self.config.enabled && !may_need_acme {
            return;
        }

        let mut changes = self.store.changes().subscribe(&[Table::Settings]);
        loop {
            changes.take().finish();
            let (result, interval) = if self.config.enabled {
                let result = Box::pin(self.follow_and_renew()).await;
                (result, Timing::current().ca_reload_interval)
            } else {
                (
                    self.report_use_by_peers().await,
                    self.timeouts.peer_use_interval,
                )
            };

            match result {
                // The store has its own conditions, and a concurrent update causes another round.
                Ok(()) | Err(AcmeError::Store(_) | AcmeError::ConcurrentUpdate) => {}
                Err(error) => self.set_condition(Some(&error.detail())),
            }
            drop(timeout(interval, changes.changed()).await);
        }
    }

    /// Raises a condition if callers of this host expect the certificate that only peers present.
    async fn report_use_by_peers(&self) -> Result<(), AcmeError> {
        let mut is_used = false;
        if let Some(text) = self.store.settings().get(STATE_SETTING).await? {
            let state: AcmeState = serde_json::from_str(&text)?;
            is_used = state.is_used_for(&self.host, self.store.now_s().await?);
        }
        let detail =
            "other gateways use ACME for this host name, but this one does not; set acme.enabled";
        self.set_condition(is_used.then_some(detail));
        Ok(())
    }

    async fn follow_and_renew(&self) -> Result<(), AcmeError> {
        let now_s = self.store.now_s().await?;
        let is_due = self
            .update(|state| {
                state.acknowledge_challenges(self.gateway);
                state.begin_order(&self.subject, self.gateway, now_s)
            })
            .await?;
        if !is_due {
            return Ok(());
        }

        info!(names = %self.names.join(", "), directory = %self.config.directory, "ordering public certificate");
        let started = Instant::now();
        let result = timeout(ORDER_TIMEOUT, Box::pin(self.order()))
            .await
            .unwrap_or(Err(AcmeError::Timeout));
        if let Err(error) = &result {
            warn!(error = %error.detail(), "failed to order public certificate");
        }

        // A CA issues few certificates for the same names, so a store outage must not lose one.
        loop {
            let saved = self.update(|state| {
                let end_s = now_s + started.elapsed().as_secs();
                state.finish_order(&self.subject, self.gateway, &result, end_s);
            });
            let Err(error) = saved.await else {
                return Ok(());
            };

            warn!(
                error = &error as &dyn Error,
                "failed to save the result of an ACME order, retrying"
            );
            sleep(self.timeouts.save_retry_interval).await;
        }
    }

    async fn order(&self) -> Result<SealedCertificate, AcmeError> {
        let account_key = self.load_or_create_account_key().await?;
        let mut order = AcmeOrder::create(&self.config, account_key, &self.names).await?;
        let mut challenges = order.fetch_challenges().await?;
        // The server chooses these names, and every gateway must be able to load them.
        challenges.retain(|name, _| self.names.iter().any(|own| own.eq_ignore_ascii_case(name)));
        if !challenges.is_empty() {
            self.update(|state| state.publish_challenges(self.gateway, challenges.clone()))
                .await?;

            // The order goes ahead without the gateways that do not respond in time.
            if let Ok(result) = timeout(self.timeouts.peer, self.wait_for_gateways()).await {
                result?;
            }
        }
        let issued = order.complete(&self.names).await?;
        self.seal(issued)
    }

    /// Waits until every live gateway can respond to the challenges.
    async fn wait_for_gateways(&self) -> Result<(), AcmeError> {
        let mut waiting = Vec::new();
        if self.store.is_shared() {
            waiting = self.store.gateways().list().await?;
        }
        loop {
            let loaded_by = self
                .update(|state| state.acknowledge_challenges(self.gateway))
                .await?;
            waiting.retain(|peer| peer.is_alive() && !loaded_by.contains(&peer.id));
            if waiting.is_empty() {
                return Ok(());
            }
            sleep(self.timeouts.peer_poll_interval).await;
        }
    }

    async fn load_or_create_account_key(&self) -> Result<PrivatePkcs8KeyDer<'static>, AcmeError> {
        let (_, generated) = instant_acme::Key::generate_pkcs8()?;
        let sealed = self
            .row_key
            .seal(ACCOUNT_KEY_PURPOSE, generated.secret_pkcs8_der())?;
        let settings = self.store.settings();
        let sealed = settings.get_or_insert(ACCOUNT_KEY_SETTING, &sealed).await?;
        let key = self.row_key.open(ACCOUNT_KEY_PURPOSE, &sealed)?;
        Ok(key.to_vec().into())
    }

    /// Checks that the certificate can be used, and encrypts its key.
    fn seal(&self, issued: IssuedPem) -> Result<SealedCertificate, AcmeError> {
        let validity = check_issued(&issued, &self.names, SystemTime::now())?;
        Ok(SealedCertificate {
            sealed_key: self
                .row_key
                .seal(CERTIFICATE_KEY_PURPOSE, issued.key.as_bytes())?,
            chain_pem: issued.chain,
            not_before_s: unix_seconds(validity.not_before),
            not_after_s: unix_seconds(validity.not_after),
        })
    }

    /// Loads the shared state, applies `change` to it, and saves it if it has changed.
    async fn update<T>(&self, change: impl Fn(&mut AcmeState) -> T) -> Result<T, AcmeError> {
        for _ in 0..MAX_SWAP_ATTEMPTS {
            let (text, before) = self.load().await?;
            let mut after = before.clone();
            let result = change(&mut after);
            if after == before {
                return Ok(result);
            }

            let changed = serde_json::to_string(&after)?;
            let settings = self.store.settings();
            if settings
                .compare_and_swap(STATE_SETTING, &text, &changed)
                .await?
            {
                return Ok(result);
            }
        }
        Err(AcmeError::ConcurrentUpdate)
    }

    /// Reads the shared state and puts it into effect. Returns it with its stored text.
    async fn load(&self) -> Result<(String, AcmeState), AcmeError> {
        let settings = self.store.settings();
        let text = match self.store.read_setting(STATE_SETTING).await? {
            Some(text) => text,
            None => {
                let empty = serde_json::to_string(&AcmeState::default())?;
                settings.get_or_insert(STATE_SETTING, &empty).await?
            }
        };

        let state: AcmeState = serde_json::from_str(&text)?;
        if let Some(certificate) = state.certificate(&self.subject, &self.host) {
            self.install(certificate)?;
        }

        let challenges = state.order.iter().flat_map(|order| &order.challenges);
        let responses = challenges
            .map(|(name, digest)| Ok((name.clone(), build_challenge_response(name, digest)?)))
            .collect::<Result<_, AcmeError>>()?;
        self.certificate.set_challenges(responses);

        let record = state.records.get(&self.subject);
        self.set_condition(record.and_then(|record| record.error.as_deref()));
        Ok((text, state))
    }

    fn install(&self, certificate: &SealedCertificate) -> Result<(), AcmeError> {
        let mut installed = self.installed.lock();
        if installed.as_ref() != Some(certificate) {
            let key = self
                .row_key
                .open(CERTIFICATE_KEY_PURPOSE, &certificate.sealed_key)?;
            self.certificate
                .install(&certificate.chain_pem, &String::from_utf8_lossy(&key))?;
            info!(expires = %format_timestamp(certificate.not_after_s), "public certificate installed");
            *installed = Some(certificate.clone());
        }
        Ok(())
    }

    fn set_condition(&self, error: Option<&str>) {
        let conditions = self.registry.health().gateway_conditions();
        conditions.set(ConditionKind::AcmeFailed, error);
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Checks that callers would accept a new certificate, before it replaces the previous one.
fn check_issued(
    issued: &IssuedPem,
    names: &[String],
    now: SystemTime,
) -> Result<Validity, AcmeError> {
    let key = SwappableKey::key_from_pem(&issued.key)?;
    let certificate = SwappableKey::new(&issued.chain, key)?;
    let validity = certificate.validity()?;
    let soon = validity.not_before.clamp(now, now + MAX_CLOCK_SKEW);
    check_certificate(&certificate, names, soon)?;
    Ok(validity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issued_certificate_must_be_valid_now_and_have_every_name() {
        let generated = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        let issued = IssuedPem {
            chain: generated.cert.pem(),
            key: generated.signing_key.serialize_pem(),
        };
        let check = |name: &str, now| check_issued(&issued, &[name.to_owned()], now);
        let validity = check("a.example", SystemTime::now()).unwrap();
        assert!(check("a.example", validity.not_before - MAX_CLOCK_SKEW).is_ok());
        for (name, now) in [
            ("b.example", SystemTime::now()),
            ("a.example", validity.not_before - 2 * MAX_CLOCK_SKEW),
            ("a.example", validity.not_after + Duration::from_secs(1)),
        ] {
            assert!(matches!(check(name, now), Err(AcmeError::Rejected(_))));
        }
    }
}
