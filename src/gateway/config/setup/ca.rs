//! The certificate authority (CA) shared by all gateways on a store, and its states during a
//! rotation.
//!
//! ```text
//! generation       1        2 (begin)    3 (agents trust both)    4 (finish)
//! trusted roots    old      old, new     old, new                 new
//! signs agents     old      old          new                      new
//! signs gateways   old      old          old                      new
//! ```
//! A peer rejects certificates from a root that it does not trust yet, so the new root signs
//! nothing until all agents trust it. Agents receive it with their next certificate. Gateways keep
//! presenting certificates from the old root until the rotation finishes, because users and new
//! agents have only that root in their CA file. Each step changes one setting in the store, which
//! every gateway reloads.
//!
//! In the last step, the old root cross-signs the new one. An agent that was offline during the
//! rotation can then still verify the gateway, and gets the new root with its next certificate.

use std::{
    error::Error,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::{debug, warn};
use warren_core::id::GatewayId;
use warren_identity::{
    CaError, CertificateAuthority, IssuedCertificate, OperatorKey, PrivateKey, SealedCa,
    TrustStore, tls,
};
use warren_net::offload;
use warren_store::Store;

use super::{
    SetupError, certificate_aliases, load_operator_key, read_setting,
    server_certificate::server_names, write_public_file,
};
use crate::config::GatewayConfig;

/// Key of the store setting that holds the CA.
pub(super) const CA_SETTING: &str = "authority";
const BUNDLE_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many rotations an offline agent may miss.
const MAX_CROSS_CERTIFICATES: usize = 3;

/// The CA as saved in the store: the active root and, during a rotation, the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredCa {
    #[serde(flatten)]
    pub(super) root: SealedCa,
    /// The CA's version number, which each rotation step increments. An agent trusts the root
    /// certificates of the generation that issued its certificate.
    #[serde(default = "initial_generation")]
    pub(super) generation: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) next: Option<NextRoot>,
    /// PEM certificates that link the active root to the earlier ones, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cross_certificates: Vec<String>,
    /// The PEM certificates of those earlier roots. Registration tokens may still carry their
    /// fingerprints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_roots: Vec<String>,
    /// The [`tls::revocation_lines`] of the roots that may have been stolen.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    revocations: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NextRoot {
    #[serde(flatten)]
    pub(super) root: SealedCa,
    /// Whether this root already signs agent certificates.
    pub(super) signs: bool,
}

const fn initial_generation() -> u64 {
    1
}

impl StoredCa {
    pub(super) fn new(root: SealedCa) -> Self {
        Self {
            root,
            generation: initial_generation(),
            next: None,
            cross_certificates: Vec::new(),
            former_roots: Vec::new(),
            revocations: String::new(),
        }
    }

    pub(super) fn from_json(text: &str) -> Result<Self, SetupError> {
        serde_json::from_str(text).map_err(|_| SetupError::CorruptSetting { key: CA_SETTING })
    }

    pub(super) fn to_json(&self) -> Result<String, SetupError> {
        serde_json::to_string(self).map_err(|_| SetupError::CorruptSetting { key: CA_SETTING })
    }

    /// Starts a rotation by adding the next root. Returns `None` if one is already in progress.
    pub(super) fn begin_rotation(self, new_root: SealedCa) -> Option<Self> {
        if self.next.is_some() {
            return None;
        }

        Some(Self {
            next: Some(NextRoot {
                root: new_root,
                signs: false,
            }),
            generation: self.generation + 1,
            ..self
        })
    }

    /// Advances a rotation so that the new root signs agent certificates. Returns `None` if it
    /// already does or no rotation is in progress.
    pub(super) fn start_signing_with_new_root(self) -> Option<Self> {
        let next = self.next.filter(|next| !next.signs)?;
        let next = Some(NextRoot {
            signs: true,
            ..next
        });
        Some(Self {
            next,
            generation: self.generation + 1,
            ..self
        })
    }

    /// Replaces the active root with the next one, which it cross-signs first.
    pub(super) fn finish_rotation(self, operator_key: &OperatorKey) -> Result<Self, SetupError> {
        let root = self.next.clone().ok_or(SetupError::NoRotation)?.root;
        let new = CertificateAuthority::import(&root, operator_key)?;
        self.replace_root(&new, root, operator_key)
    }

    /// Replaces the active root with `new` at once, and makes agents distrust all earlier ones.
    pub(super) fn revoke_for(
        mut self,
        new: &CertificateAuthority,
        old_key: &OperatorKey,
        new_key: &OperatorKey,
    ) -> Result<Self, SetupError> {
        let mut roots = self.former_roots.concat() + self.root.certificate_pem.as_str();
        roots.extend(self.next.take().map(|next| next.root.certificate_pem));
        self.revocations += &tls::revocation_lines(&roots)?;
        self.replace_root(new, new.export(new_key)?, old_key)
    }

    fn replace_root(
        self,
        new: &CertificateAuthority,
        root: SealedCa,
        old_key: &OperatorKey,
    ) -> Result<Self, SetupError> {
        let old = CertificateAuthority::import(&self.root, old_key)?;

        let mut cross_certificates = self.cross_certificates;
        cross_certificates.insert(0, old.cross_sign(new)?);
        cross_certificates.truncate(MAX_CROSS_CERTIFICATES);

        let mut former_roots = self.former_roots;
        former_roots.insert(0, self.root.certificate_pem);
        former_roots.truncate(MAX_CROSS_CERTIFICATES);

        Ok(Self {
            root,
            generation: self.generation + 1,
            next: None,
            cross_certificates,
            former_roots,
            revocations: self.revocations,
        })
    }
}

/// A handle to the gateway's CA. Cheap to clone; a [`reload`](Self::reload) affects all clones.
#[derive(Debug, Clone)]
pub struct Ca(Arc<CaInner>);

#[derive(Debug)]
struct CaInner {
    operator_key: OperatorKey,
    current: ArcSwap<CaSnapshot>,
    trust: Arc<TrustStore>,
    /// The file to which the trusted CA certificates are written for users.
    bundle_path: PathBuf,
}

/// An immutable snapshot of the CA in one generation.
#[derive(Debug)]
pub struct CaSnapshot {
    generation: u64,
    distributing: bool,
    agent_issuer: CertificateAuthority,
    gateway_issuer: CertificateAuthority,
    /// The PEM cross-certificates that follow a gateway's own certificate in its chain.
    cross_chain: String,
    former_roots: String,
    revocations: String,
}

impl Ca {
    /// Loads the CA from the store, or creates it, and writes its certificates to `path`.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub(super) async fn open(
        store: &Store,
        operator_key: OperatorKey,
        path: &Path,
        now: SystemTime,
    ) -> Result<Self, SetupError> {
        let text = match store.read_setting(CA_SETTING).await? {
            Some(text) => text,
            None => {
                let generated =
                    StoredCa::new(CertificateAuthority::generate(now)?.export(&operator_key)?)
                        .to_json()?;
                store
                    .settings()
                    .get_or_insert(CA_SETTING, &generated)
                    .await?
            }
        };

        let current = CaSnapshot::from_stored(StoredCa::from_json(&text)?, &operator_key)?;
        let trust = TrustStore::from_pem(&current.bundle_pem())?;
        if let Err(error) = write_public_file(path, &current.bundle_pem()) {
            warn!(
                error = &error as &dyn Error,
                "failed to write the CA certificate file, retrying"
            );
        }

        let current = ArcSwap::from_pointee(current);
        Ok(Self(Arc::new(CaInner {
            operator_key,
            current,
            trust,
            bundle_path: path.to_owned(),
        })))
    }

    /// Reloads the CA from the store. Returns whether its generation has changed.
    pub async fn reload(&self, store: &Store) -> Result<bool, SetupError> {
        let text = read_setting(store, CA_SETTING).await?;
        let stored = StoredCa::from_json(&text)?;

        // Re-encrypting with another operator key changes the setting but not the generation.
        let has_changed = stored.generation != self.current().generation;
        if has_changed {
            let current = CaSnapshot::from_stored(stored, &self.0.operator_key)?;
            self.0
                .trust
                .swap(tls::roots_from_pem(&current.bundle_pem())?)?;
            self.0.current.store(Arc::new(current));
        }

        // The file is only for users, so the disk must not hold up a rotation. The next call
        // retries.
        let path = self.0.bundle_path.clone();
        let bundle = self.current().bundle_pem();
        let writing = offload!(write_public_file(&path, &bundle));
        if let Ok(Err(error)) = timeout(BUNDLE_WRITE_TIMEOUT, writing).await {
            debug!(
                error = &error as &dyn Error,
                "failed to write the CA certificate file"
            );
        }

        Ok(has_changed)
    }

    pub fn current(&self) -> Arc<CaSnapshot> {
        self.0.current.load_full()
    }

    /// Returns the trust store that verifies agent and gateway certificates.
    pub fn trust(&self) -> Arc<TrustStore> {
        self.0.trust.clone()
    }
}

/// Returns the trusted roots as PEM, constrained to the names in this gateway's certificate.
///
/// # Errors
///
/// Fails if the store is unavailable or the operator key is wrong.
pub async fn caller_ca(config: &GatewayConfig) -> Result<String, SetupError> {
    let store = Store::open_existing(&config.store).await?;
    let stored = StoredCa::from_json(&read_setting(&store, CA_SETTING).await?)?;
    store.close().await;
    let key = load_operator_key(&config.operator_key)?;
    let names = server_names(&config.url(), &certificate_aliases(config), config.listen);
    let mut pem = String::new();
    for root in [stored.root]
        .into_iter()
        .chain(stored.next.map(|next| next.root))
    {
        pem += &CertificateAuthority::import(&root, &key)?.constrained_pem(&names)?;
    }
    Ok(pem)
}

impl CaSnapshot {
    fn from_stored(stored: StoredCa, operator_key: &OperatorKey) -> Result<Self, SetupError> {
        let mut agent_issuer = CertificateAuthority::import(&stored.root, operator_key)?;
        let mut gateway_issuer = CertificateAuthority::import(&stored.root, operator_key)?;
        if let Some(NextRoot { root, signs }) = &stored.next {
            if *signs {
                agent_issuer = CertificateAuthority::import(root, operator_key)?;
                agent_issuer.add_trusted_root(&stored.root.certificate_pem)?;
            } else {
                agent_issuer.add_trusted_root(&root.certificate_pem)?;
            }
            gateway_issuer.add_trusted_root(&root.certificate_pem)?;
        }

        let cross_chain = stored.cross_certificates.concat();
        let former_roots = stored.former_roots.concat();
        let distributing = stored.next.is_some_and(|next| !next.signs);
        Ok(Self {
            generation: stored.generation,
            distributing,
            agent_issuer,
            gateway_issuer,
            cross_chain,
            former_roots,
            revocations: stored.revocations,
        })
    }

    /// Returns the generation, which each rotation step increments.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether a new root is still being distributed to agents and does not sign yet.
    pub(super) fn is_distributing_new_root(&self) -> bool {
        self.distributing
    }

    /// Returns the root that signs agent certificates.
    pub fn agent_root(&self) -> &CertificateAuthority {
        &self.agent_issuer
    }

    /// Issues a gateway certificate and generates its private key.
    ///
    /// # Errors
    ///
    /// See [`CertificateAuthority::issue_gateway`].
    pub fn issue_gateway(
        &self,
        gateway: GatewayId,
        names: &[String],
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<(IssuedCertificate, PrivateKey), CaError> {
        let (mut issued, key) = self
            .gateway_issuer
            .issue_gateway(gateway, names, now, lifetime)?;
        issued.pem += &self.cross_chain;
        Ok((issued, key))
    }

    /// Returns the root that signs gateway certificates.
    pub fn gateway_root(&self) -> &CertificateAuthority {
        &self.gateway_issuer
    }

    /// Returns every root with which a client can verify the gateway, directly or by
    /// cross-certificates, as PEM.
    pub fn current_and_former_roots_pem(&self) -> String {
        self.gateway_issuer.certificate_pem() + self.former_roots.as_str()
    }

    /// Returns [`Self::bundle_pem`], followed by the roots that agents must no longer trust.
    pub fn agent_bundle(&self) -> String {
        self.bundle_pem() + self.revocations.as_str()
    }

    /// Returns all trusted roots in PEM format, starting with the one that signs gateway
    /// certificates.
    pub fn bundle_pem(&self) -> String {
        self.gateway_issuer.bundle_pem()
    }
}
