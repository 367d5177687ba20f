//! Sends one event to a webhook that an API user has set up, and so does not trust its URL.
//!
//! Each attempt resolves the host once, checks every address against the gateway's egress policy,
//! and connects only to those that passed. Redirects are not followed, and the response's body is
//! never read.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket},
    sync::Arc,
};

use hyper::header::CONTENT_TYPE;
use thiserror::Error;
use tokio::task::spawn_blocking;
use warren_core::id::{CustomerId, WebhookId};
use warren_gateway_config::config::{WebhooksConfig, notify::WebhookUrl};
use warren_identity::{KeyRing, OperatorKey, SealError};
use warren_net::{
    descriptors::is_exhausted,
    http_client::{self, HttpError, ProxySelection, ServerTrust, Url},
    keyed_limiter::KeyedLimiter,
};
use warren_store::{EventRecord, WebhookRecord, clock::now_s};

use crate::{
    lifecycle::event::{CLOUD_EVENT_CONTENT_TYPE, EventData, TEST, render_body, unrecorded_event},
    outcome::{Accepted, DeliveryError, TEST_TIMEOUT, internal, with_timeout},
    signature::{WebhookSigner, generate_secret},
    webhook::{check_status, signed_post},
};

const MAX_URL_BYTES: usize = 2_048;
const MAX_TESTS: usize = 64;
const MAX_TESTS_PER_CUSTOMER: usize = 2;
/// A DNS lookup blocks a thread and outlives an attempt that times out, so lookups have their own
/// limit.
const MAX_LOOKUPS: usize = 256;
const MAX_LOOKUPS_PER_CUSTOMER: usize = 16;

/// Signs and sends webhook requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct WebhookSender {
    config: Arc<WebhooksConfig>,
    /// Encrypts the URLs and signing secrets in the store.
    key: Arc<OperatorKey>,
    /// The gateway's public URL.
    source: Arc<str>,
    lookups: KeyedLimiter<Option<CustomerId>>,
    tests: KeyedLimiter<Option<CustomerId>>,
}

/// A new signing secret, as it is shown to the user and as it is stored.
#[allow(missing_debug_implementations, reason = "holds a secret")]
pub struct SigningSecret {
    pub plaintext: String,
    pub encrypted: String,
}

/// Why a URL cannot be used for a webhook. Messages never include the URL, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum WebhookUrlError {
    #[error(
        "expected a URL such as https://example.com/hooks, of at most {MAX_URL_BYTES} bytes and without credentials"
    )]
    Invalid,
    #[error("must use https, unless the address is in the gateway's `webhooks.allowed_networks`")]
    Plaintext,
    #[error("must have a public address, or one in the gateway's `webhooks.allowed_networks`")]
    Forbidden,
}

impl WebhookSender {
    /// `source` is the gateway's public URL.
    pub fn new(config: WebhooksConfig, key_ring: &KeyRing, source: &str) -> Self {
        Self {
            config: Arc::new(config),
            key: Arc::new(key_ring.row_key()),
            source: source.into(),
            lookups: KeyedLimiter::fair_share(MAX_LOOKUPS, 1),
            tests: KeyedLimiter::fair_share(MAX_TESTS, 1),
        }
    }

    /// Returns the canonical form of a URL. Host names are not resolved until an event is sent.
    ///
    /// # Errors
    ///
    /// Fails if the URL is malformed, or if it is already clear that the gateway may not connect to
    /// it.
    pub fn normalize_url(&self, text: &str) -> Result<String, WebhookUrlError> {
        let url = Url::parse(text).map_err(|_| WebhookUrlError::Invalid)?;
        if url.as_str().len() > MAX_URL_BYTES || url.as_str().parse::<WebhookUrl>().is_err() {
            return Err(WebhookUrlError::Invalid);
        }
        let egress = self.config.egress();
        let uses_tls = url.scheme() == "https";
        match host_of(&url).parse::<IpAddr>() {
            Ok(address) if !egress.permits(address, true) => Err(WebhookUrlError::Forbidden),
            Ok(address) if !egress.permits(address, uses_tls) => Err(WebhookUrlError::Plaintext),
            Err(_) if !uses_tls && egress.allowed_networks.is_empty() => {
                Err(WebhookUrlError::Plaintext)
            }
            _ => Ok(url.into()),
        }
    }

    /// Encrypts a URL for the store. The result is valid only for this webhook.
    pub fn encrypt_url(&self, webhook: WebhookId, url: &str) -> Result<String, SealError> {
        self.key
            .seal(&WebhookRecord::url_purpose(webhook), url.as_bytes())
    }

    /// Returns a webhook's URL.
    ///
    /// # Errors
    ///
    /// Fails if the stored URL is corrupt or belongs to another webhook.
    pub fn decrypt_url(&self, webhook: &WebhookRecord) -> Result<String, SealError> {
        let url = self.key.open(
            &WebhookRecord::url_purpose(webhook.id),
            &webhook.encrypted_url,
        )?;
        Ok(String::from_utf8_lossy(&url).into_owned())
    }

    /// Generates a signing secret. Its encrypted form is valid only for this webhook.
    pub fn generate_secret(&self, webhook: WebhookId) -> Result<SigningSecret, SealError> {
        let plaintext = generate_secret();
        let encrypted = self.encrypt_secret(webhook, &plaintext)?;
        Ok(SigningSecret {
            plaintext,
            encrypted,
        })
    }

    /// Encrypts a signing secret for the store. The result is valid only for this webhook.
    pub fn encrypt_secret(&self, webhook: WebhookId, secret: &str) -> Result<String, SealError> {
        self.key
            .seal(&WebhookRecord::secret_purpose(webhook), secret.as_bytes())
    }

    /// Returns whether `secret` is a webhook's current signing secret.
    pub fn has_secret(&self, webhook: &WebhookRecord, secret: &str) -> bool {
        let purpose = WebhookRecord::secret_purpose(webhook.id);
        let current = self.key.open(&purpose, &webhook.encrypted_secret);
        current.is_ok_and(|current| current[..] == *secret.as_bytes())
    }

    /// Sends a test event once. It is not recorded.
    ///
    /// # Errors
    ///
    /// Fails unless the endpoint responds with a 2xx status in time.
    pub async fn send_test(&self, webhook: &WebhookRecord) -> Result<(), DeliveryError> {
        let permit = self
            .tests
            .try_acquire_up_to(owner_of(webhook), MAX_TESTS_PER_CUSTOMER);
        let _permit = permit.map_err(|_| DeliveryError::Overloaded)?;
        let subject = webhook.id.to_string();
        let event = unrecorded_event(TEST, &subject, &self.source, &EventData::default());
        with_timeout(TEST_TIMEOUT, self.send(webhook, &event))
            .await
            .map(drop)
    }

    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    pub(crate) async fn send(
        &self,
        webhook: &WebhookRecord,
        event: &EventRecord,
    ) -> Result<Accepted, DeliveryError> {
        let text = self.decrypt_url(webhook).map_err(internal)?;
        let addresses = self
            .resolve(&Url::parse(&text).map_err(internal)?, owner_of(webhook))
            .await?;
        let url: WebhookUrl = text.parse().map_err(internal)?;

        let body = render_body(event);
        let now_s = now_s();
        let request = signed_post(
            &url,
            &event.id.to_string(),
            now_s,
            &body,
            &self.signers(webhook, now_s)?,
        );
        let request = request.header(CONTENT_TYPE, CLOUD_EVENT_CONTENT_TYPE);

        let trust = ServerTrust::CaFile(self.config.ca.as_deref());
        let proxy = if self.config.use_proxy {
            ProxySelection::Environment
        } else {
            ProxySelection::Direct
        };
        match http_client::send_to(&addresses, request, body.into_bytes(), trust, proxy).await {
            Ok(response) => check_status(&url, &response),
            Err(
                error @ (HttpError::Connect { .. }
                | HttpError::Tls { .. }
                | HttpError::Request { .. }),
            ) => Err(DeliveryError::Connection(error)),
            // The other errors name the gateway's files or its proxy.
            Err(error) => Err(internal(error)),
        }
    }

    /// Returns the addresses of the URL's host that the gateway may connect to.
    async fn resolve(
        &self,
        url: &Url,
        owner: Option<CustomerId>,
    ) -> Result<Vec<IpAddr>, DeliveryError> {
        let host = host_of(url).to_owned();
        let limit = if owner.is_some() {
            MAX_LOOKUPS_PER_CUSTOMER
        } else {
            MAX_LOOKUPS
        };
        let permit = self
            .lookups
            .try_acquire_up_to(owner, limit)
            .map_err(|_| DeliveryError::Overloaded)?;

        let name = host.clone();
        let lookup = spawn_blocking(move || {
            let _permit = permit;
            (name.as_str(), 0).to_socket_addrs()
        });
        let resolved = lookup
            .await
            .map_err(internal)?
            .map_err(|source| DeliveryError::Dns {
                host: host.clone(),
                source,
            })?;

        // A connection to the gateway's own public address would bypass its firewall.
        let egress = self.config.egress();
        let uses_tls = url.scheme() == "https";
        let (permitted, forbidden): (Vec<_>, Vec<_>) =
            resolved.map(|address| address.ip()).partition(|address| {
                // Only the allowed networks are permitted without TLS.
                let is_listed = egress.permits(*address, false);
                is_listed || (egress.permits(*address, uses_tls) && !is_own_address(*address))
            });

        // A proxy chooses among the addresses by itself.
        if permitted.is_empty() || self.config.use_proxy && !forbidden.is_empty() {
            return Err(DeliveryError::Forbidden { host });
        }
        Ok(permitted)
    }

    fn signers(
        &self,
        webhook: &WebhookRecord,
        now_s: u64,
    ) -> Result<Vec<WebhookSigner>, DeliveryError> {
        let mut signers = vec![self.decrypt_signer(webhook.id, &webhook.encrypted_secret)?];
        if let Some(previous) = &webhook.previous_secret
            && now_s < previous.expires_s
        {
            signers.push(self.decrypt_signer(webhook.id, &previous.encrypted)?);
        }
        Ok(signers)
    }

    fn decrypt_signer(
        &self,
        id: WebhookId,
        encrypted: &str,
    ) -> Result<WebhookSigner, DeliveryError> {
        let secret = self
            .key
            .open(&WebhookRecord::secret_purpose(id), encrypted)
            .map_err(internal)?;
        WebhookSigner::new(&String::from_utf8_lossy(&secret)).map_err(internal)
    }
}

/// Whether `address` belongs to this host. Sends no packet. If there is no descriptor or port with
/// which to find out, it counts as one of this host's.
fn is_own_address(address: IpAddr) -> bool {
    probe_address(address.to_canonical())
        .unwrap_or_else(|error| is_exhausted(&error) || error.kind() == io::ErrorKind::AddrInUse)
}

/// Fails if `address` cannot be bound. Otherwise returns whether it belongs to this host.
fn probe_address(address: IpAddr) -> io::Result<bool> {
    const DISCARD_PORT: u16 = 9;

    let (unspecified, unassigned): (IpAddr, IpAddr) = match address {
        IpAddr::V4(_) => (
            Ipv4Addr::UNSPECIFIED.into(),
            Ipv4Addr::new(192, 0, 2, 213).into(),
        ),
        IpAddr::V6(_) => (
            Ipv6Addr::UNSPECIFIED.into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0xd5).into(),
        ),
    };

    let _bound = UdpSocket::bind((address, 0))?;
    if UdpSocket::bind((unassigned, 0)).is_err() {
        return Ok(true);
    }

    // With `ip_nonlocal_bind`, every address can be bound. The route to an own address then has it
    // as its source.
    let socket = UdpSocket::bind((unspecified, 0))?;
    socket.connect((address, DISCARD_PORT))?;
    Ok(socket.local_addr()?.ip() == address)
}

fn host_of(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn owner_of(webhook: &WebhookRecord) -> Option<CustomerId> {
    webhook.customer.as_ref().map(|customer| customer.id)
}

#[cfg(test)]
mod tests;
