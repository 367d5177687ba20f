//! The only access to a secret's bytes.
//!
//! The fields of [`SecretValue`] and [`Secret`] are private to this module, and [`Secret::release`]
//! is the only function that returns the bytes. It checks the intended use against the secret's
//! policy first.

use std::{
    fmt,
    hash::{BuildHasher, RandomState},
    sync::{Arc, LazyLock},
};

use warren_core::{
    group::signed_config::StoredSecret,
    id::Name,
    net::destination::Target,
    secret_policy::{
        AccountLimits, AuthMethod, IntendedUse, MinTls, PolicyRefusal, Recipient, SecretPolicy,
        SecretUse, Transport, ValueKind,
    },
};
use warren_identity::SitePublicKey;
use warren_net::{
    logins::{Lockout, ValueChange, short_digest},
    tls::{CertVerification, ClientCertificate, ClientCertificateError, TlsPeer},
};
use warren_protocols::site_account::SecretNotAllowed;
use zeroize::Zeroizing;

/// Name of the counter of uses that a policy refused, labeled by `rule`.
pub const SECRET_REFUSALS_TOTAL: &str = "warren_agent_secret_refusals_total";

/// A raw value from a source. Its bytes are inaccessible until a [`Secret`] gives it a policy.
/// Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretValue {
    bytes: Arc<Zeroizing<Vec<u8>>>,
    kind: ValueKind,
    user: Option<Arc<str>>,
}

/// A secret value with its usage policy. Cheap to clone.
///
/// A secret stored in the group never compares equal to one from the agent's config file, even if
/// their values match. Otherwise a gateway could store a guessed password and confirm it through a
/// cache hit.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    name: Name,
    /// `None` if the agent's config file defines the secret.
    sealed: Option<SealedOrigin>,
    policy: Arc<SecretPolicy>,
    value: SecretValue,
    observer: SecretObserver,
}

/// The encrypted form of a secret that is stored in the group, and the key that decrypted it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SealedOrigin {
    pub(crate) stored: Arc<StoredSecret>,
    pub(crate) key: SitePublicKey,
}

/// A callback for every release of a secret, and every refusal. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct SecretObserver(pub(crate) Option<Arc<ObserverFn>>);

type ObserverFn = dyn Fn(SecretEvent<'_>) + Send + Sync;

/// A secret was released or refused.
#[derive(Debug)]
pub struct SecretEvent<'a> {
    pub secret: &'a Name,
    /// The server or the token endpoint that it was meant for.
    pub recipient: String,
    /// What it was released as, or the name of the rule that refused it.
    pub result: Result<&'a SecretUse, &'static str>,
}

/// What the agent is about to do with a secret.
#[derive(Debug, Clone)]
pub struct SecretPurpose<'a> {
    pub recipient: Recipient<'a>,
    pub usage: SecretUse,
    /// The `Host` header and TLS server name values that select a virtual host on the receiving
    /// server.
    pub virtual_hosts: &'a [&'a str],
    pub method: AuthMethod,
}

/// The connection on which a secret will be sent.
#[derive(Debug, Clone, Copy)]
pub enum SecretChannel<'a> {
    Plain,
    Tls {
        peer: &'a TlsPeer,
        server_name: &'a str,
    },
    /// A TLS handshake that has not happened yet, and that will verify the server if the policy
    /// requires it.
    Handshake(VerifiesServer),
}

/// Proof that a TLS handshake will verify the server. Only
/// [`Secret::release_as_client_certificate`] can construct it.
#[derive(Debug, Clone, Copy)]
pub struct VerifiesServer(());

impl<'a> SecretChannel<'a> {
    /// Describes a connection. `peer` is `None` if it does not use TLS.
    pub fn for_connection(peer: Option<&'a TlsPeer>, server_name: &'a str) -> Self {
        peer.map_or(Self::Plain, |peer| Self::Tls { peer, server_name })
    }
}

impl Secret {
    /// Creates a secret. If `policy` lists no uses, it gets the default uses for this kind of
    /// value.
    pub(crate) fn new(
        name: Name,
        value: SecretValue,
        mut policy: SecretPolicy,
        sealed: Option<SealedOrigin>,
    ) -> Self {
        if policy.uses.is_empty() {
            policy.uses = value.kind.default_uses(policy.token_url.is_some());
        }
        Self {
            name,
            sealed,
            policy: Arc::new(policy),
            value,
            observer: SecretObserver::default(),
        }
    }

    pub(crate) fn with_observer(self, observer: SecretObserver) -> Self {
        Self { observer, ..self }
    }

    /// Returns whether this is the result of decrypting `stored` with `key`.
    pub(crate) fn is_decrypted_from(
        &self,
        stored: &Arc<StoredSecret>,
        key: &SitePublicKey,
    ) -> bool {
        self.sealed
            .as_ref()
            .is_some_and(|origin| origin.stored == *stored && origin.key == *key)
    }

    /// Returns the secret's bytes if its policy allows `purpose` on `channel`.
    ///
    /// # Errors
    ///
    /// Returns the policy rule that refuses the use, and counts the refusal.
    pub fn release(
        &self,
        purpose: &SecretPurpose<'_>,
        channel: SecretChannel<'_>,
    ) -> Result<&[u8], SecretNotAllowed> {
        let (transport, certificate) = match channel {
            SecretChannel::Plain => (Transport::Plain, None),
            SecretChannel::Tls { peer, server_name } if self.needs_verified_tls(purpose.method) => {
                match peer.verify(&self.policy, server_name) {
                    Ok(()) => (Transport::VerifiedTls, None),
                    Err(failure) => (Transport::UnverifiedTls, Some(Box::new(failure))),
                }
            }
            SecretChannel::Tls { .. } => (Transport::UnverifiedTls, None),
            SecretChannel::Handshake(VerifiesServer(())) => (Transport::VerifiedTls, None),
        };

        if let Err(refusal) = self.check_policy(purpose, transport) {
            let certificate = if refusal.rule == PolicyRefusal::TlsUnverified {
                certificate
            } else {
                None
            };
            return Err(SecretNotAllowed {
                certificate,
                ..refusal
            });
        }

        self.report(purpose.recipient, Ok(&purpose.usage));
        Ok(self.value.bytes.as_slice())
    }

    /// Checks the policy before a connection is opened, assuming that the server's certificate will
    /// be trusted.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::release`] would fail whatever certificate the server presents.
    pub fn precheck_policy(
        &self,
        purpose: &SecretPurpose<'_>,
        may_use_tls: bool,
    ) -> Result<(), SecretNotAllowed> {
        self.check_policy(
            purpose,
            if may_use_tls {
                Transport::VerifiedTls
            } else {
                Transport::Plain
            },
        )
    }

    /// Checks the policy's limits for a login to `target` as `user`. See
    /// [`AccountLimits::check_login`].
    ///
    /// # Errors
    ///
    /// Returns the limit that refuses the login, and counts the refusal.
    pub fn check_login(
        &self,
        target: &Target,
        user: Option<&str>,
        enforces_read_only: bool,
    ) -> Result<(), SecretNotAllowed> {
        // A user name that came with the password is the site's own choice.
        let user = if self.user().is_some() { None } else { user };

        let decision = self.policy.limits.check_login(user, enforces_read_only);
        decision.map_err(|rule| self.record_refusal(Recipient::Server(target), rule))
    }

    pub fn limits(&self) -> &AccountLimits {
        &self.policy.limits
    }

    /// Releases the secret as a client certificate for one handshake with `target`.
    ///
    /// # Errors
    ///
    /// The outer error is a policy refusal. The inner one means that the value is not a valid
    /// certificate and key.
    pub fn release_as_client_certificate(
        &self,
        target: &Target,
        server_name: &str,
    ) -> Result<Result<ClientCertificate, ClientCertificateError>, SecretNotAllowed> {
        let hosts = [server_name];
        let purpose = SecretPurpose::client_certificate(target, &hosts);
        let pem = self.release(&purpose, SecretChannel::Handshake(VerifiesServer(())))?;
        let anchors = self
            .needs_verified_tls(purpose.method)
            .then(|| self.policy.clone());
        Ok(ClientCertificate::from_pem(pem, anchors))
    }

    /// Releases the secret as the CA bundle against which a resource verifies `target`.
    ///
    /// # Errors
    ///
    /// Fails if the policy does not allow this use for `target`.
    pub fn release_as_ca_bundle(
        &self,
        target: &Target,
    ) -> Result<CertVerification, SecretNotAllowed> {
        let purpose = SecretPurpose {
            recipient: Recipient::Server(target),
            usage: SecretUse::CaBundle,
            virtual_hosts: &[],
            method: AuthMethod::ChallengeResponse,
        };
        let pem = self.release(&purpose, SecretChannel::Plain)?;
        Ok(CertVerification::Roots(
            String::from_utf8_lossy(pem).into_owned(),
        ))
    }

    /// Puts a value that was obtained with this secret, such as an access token, under the same
    /// policy.
    pub fn with_derived_value(&self, value: SecretValue) -> Self {
        Self {
            value,
            ..self.clone()
        }
    }

    /// Returns how this differs from an `earlier` value of the same secret.
    ///
    /// That one may be used in its place only if nothing but the value differs. Otherwise it would
    /// outlive a stricter policy, a replaced site key or its removal from the agent's config file.
    pub fn compare(&self, earlier: &Self) -> ValueChange {
        if self == earlier {
            return ValueChange::None;
        }

        let key = self.sealed.as_ref().map(|origin| &origin.key);
        let earlier_key = earlier.sealed.as_ref().map(|origin| &origin.key);
        if self.name != earlier.name || self.policy != earlier.policy || key != earlier_key {
            ValueChange::Unrelated
        } else if self.value == earlier.value {
            ValueChange::SetAgain
        } else {
            ValueChange::Rotated
        }
    }

    /// Returns what the policy says that the server does about failed logins.
    pub fn lockout(&self) -> Lockout {
        self.policy.lockout()
    }

    /// Returns 16 bits that tell most values of a local secret apart across a restart. A secret in
    /// the group has [`Self::stored_at_ms`] for that, so its digest is 0.
    pub fn digest(&self) -> u16 {
        if self.sealed.is_some() {
            return 0;
        }

        let policy = self.policy.to_string();
        let user = self.user().unwrap_or_default();
        short_digest(&[policy.as_bytes(), user.as_bytes(), &self.value.bytes])
    }

    /// Returns whether, for `method`, [`Self::release`] verifies the server against a CA or
    /// certificate pins that the secret's policy specifies.
    pub fn verifies_with_own_anchors(&self, method: AuthMethod) -> bool {
        self.needs_verified_tls(method)
            && (self.policy.server_ca.is_some() || !self.policy.server_pins.is_empty())
    }

    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns when this value was stored in the group, in Unix milliseconds, which identifies it
    /// on every agent. Returns `None` if the agent's config file defines the secret.
    pub fn stored_at_ms(&self) -> Option<u64> {
        self.sealed.as_ref().map(|origin| origin.stored.at_ms)
    }

    /// Identifies this version of the secret within this process, without revealing it.
    pub fn fingerprint(&self) -> u64 {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        KEY.hash_one((
            &self.name,
            self.stored_at_ms(),
            self.user(),
            self.value.bytes.as_slice(),
        ))
    }

    /// Returns the username that came with this password, if any. It overrides the resource's user.
    pub fn user(&self) -> Option<&str> {
        self.value.user()
    }

    /// Counts a refusal and returns its error.
    pub fn record_refusal(
        &self,
        recipient: Recipient<'_>,
        rule: PolicyRefusal,
    ) -> SecretNotAllowed {
        metrics::counter!(SECRET_REFUSALS_TOTAL, "rule" => rule.into_str()).increment(1);
        self.report(recipient, Err(rule.into_str()));
        SecretNotAllowed {
            secret: self.name.clone(),
            recipient: describe_recipient(recipient),
            rule,
            certificate: None,
        }
    }

    fn report(&self, recipient: Recipient<'_>, result: Result<&SecretUse, &'static str>) {
        if let Some(observe) = &self.observer.0 {
            observe(SecretEvent {
                secret: &self.name,
                recipient: describe_recipient(recipient),
                result,
            });
        }
    }

    fn needs_verified_tls(&self, method: AuthMethod) -> bool {
        self.policy.required_tls(method) == MinTls::Verify
    }

    fn check_policy(
        &self,
        purpose: &SecretPurpose<'_>,
        transport: Transport,
    ) -> Result<(), SecretNotAllowed> {
        let intended = IntendedUse {
            recipient: purpose.recipient,
            usage: &purpose.usage,
            virtual_hosts: purpose.virtual_hosts,
            method: purpose.method,
            transport,
        };
        self.policy
            .check(&intended, self.value.kind)
            .map_err(|rule| self.record_refusal(purpose.recipient, rule))
    }
}

impl<'a> SecretPurpose<'a> {
    /// The purpose of presenting a client certificate to `target`. It counts as challenge-response,
    /// because the server cannot replay the handshake signature.
    pub const fn client_certificate(target: &'a Target, virtual_hosts: &'a [&'a str]) -> Self {
        Self {
            recipient: Recipient::Server(target),
            usage: SecretUse::ClientCertificate,
            virtual_hosts,
            method: AuthMethod::ChallengeResponse,
        }
    }
}

impl SecretValue {
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    pub(crate) fn with_user(self, user: &str) -> Self {
        Self {
            user: Some(user.into()),
            ..self
        }
    }
}

impl From<Zeroizing<Vec<u8>>> for SecretValue {
    fn from(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self {
            kind: ValueKind::classify(&bytes),
            bytes: Arc::new(bytes),
            user: None,
        }
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(…)")
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The observer is no part of a secret's identity.
impl PartialEq for SecretObserver {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SecretObserver {}

fn describe_recipient(recipient: Recipient<'_>) -> String {
    match recipient {
        Recipient::Server(target) => target.to_string(),
        Recipient::TokenEndpoint(url) => url.to_string(),
    }
}

#[cfg(test)]
impl std::ops::Deref for SecretValue {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

#[cfg(any(test, feature = "testing"))]
impl Secret {
    /// A secret named `test` that only `erp.corp:443` may receive.
    pub fn for_test(value: &str) -> Self {
        let server = "erp.corp:443".parse().expect("a valid server");
        let policy = SecretPolicy {
            servers: vec![server],
            ..SecretPolicy::default()
        };
        Self::new(
            "test".parse().expect("a valid name"),
            Zeroizing::new(value.as_bytes().to_vec()).into(),
            policy,
            None,
        )
    }

    #[cfg(test)]
    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> Target {
        text.parse().unwrap()
    }

    fn release(
        secret: &Secret,
        server: &str,
        method: AuthMethod,
    ) -> Result<Vec<u8>, PolicyRefusal> {
        let target = target(server);
        let recipient = Recipient::Server(&target);
        let purpose = SecretPurpose {
            recipient,
            usage: SecretUse::Database,
            virtual_hosts: &[],
            method,
        };
        secret
            .release(&purpose, SecretChannel::Plain)
            .map(<[u8]>::to_vec)
            .map_err(|refused| refused.rule)
    }

    #[test]
    fn secret_and_derived_values_follow_policy() {
        let secret = Secret::for_test("hunter2");
        let derived = secret.with_derived_value(Zeroizing::new(b"hunter2".to_vec()).into());
        for secret in [secret, derived] {
            let challenge = AuthMethod::ChallengeResponse;
            assert_eq!(
                release(&secret, "erp.corp:443", challenge).unwrap(),
                b"hunter2"
            );
            assert_eq!(
                release(&secret, "erp.corp:444", challenge),
                Err(PolicyRefusal::Server)
            );
            assert_eq!(
                release(&secret, "erp.corp:443", AuthMethod::Weak),
                Err(PolicyRefusal::WeakAuth)
            );
            assert_eq!(
                release(&secret, "erp.corp:443", AuthMethod::Cleartext),
                Err(PolicyRefusal::TlsRequired)
            );
            assert!(!format!("{secret:?}").contains("hunter2"));
        }
    }

    #[test]
    fn fallback_requires_the_same_policy_and_origin() {
        let new = Secret::for_test("new");
        let old = Secret::for_test("old");
        assert_eq!(new.compare(&old), ValueChange::Rotated);
        let other_policy = Secret {
            policy: Arc::default(),
            ..new.clone()
        };
        assert_eq!(other_policy.compare(&old), ValueChange::Unrelated);
        let seal = |secret: &Secret| {
            let key =
                warren_identity::SiteKey::from_text(&warren_identity::SiteKey::generate()).unwrap();
            let stored = StoredSecret {
                text: String::new(),
                author: String::new(),
                at_ms: 0,
            };
            Secret {
                sealed: Some(SealedOrigin {
                    stored: Arc::new(stored),
                    key: key.public().clone(),
                }),
                ..secret.clone()
            }
        };
        assert_eq!(seal(&new).compare(&old), ValueChange::Unrelated);
        assert_eq!(
            seal(&new).compare(&seal(&old)),
            ValueChange::Unrelated,
            "the site key was replaced"
        );
    }

    #[test]
    fn password_or_key_is_not_released_as_ca_bundle() {
        let key = "-----BEGIN PRIVATE KEY----- MIGH -----END PRIVATE KEY-----";
        for (value, rule) in [
            ("hunter2", PolicyRefusal::Use),
            (key, PolicyRefusal::PrivateKey),
        ] {
            let refused = Secret::for_test(value)
                .release_as_ca_bundle(&"erp.corp:443".parse().unwrap())
                .unwrap_err();
            assert_eq!(refused.rule, rule);
        }
    }
}
