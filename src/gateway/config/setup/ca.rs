//! The certificate authority (CA) shared by all gateways on a store, and its states during a rotation.
//!
//! ```text
//! generation       1        2 (begin)    3 (agents trust both)    4 (finish)
//! trusted roots    old      old, new     old, new                 new
//! signs agents     old      old          new                      new
//! signs gateways   old      old          old                      new
//! ```
//! A peer rejects certificates from a root that it does not trust yet, so the new root signs nothing until
//! all agents trust it. Agents receive it with their next certificate. Gateways keep presenting certificates
//! from the old root until the rotation finishes, because users and new agents have only that root in their
//! CA file. Each step changes one setting in the store, which every gateway reloads.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_identity::{
    AgentRequest, Authority, AuthorityError, IssuedCertificate, OperatorKey, PrivateKey, SealedAuthority,
    Trust, tls,
};
use warren_store::Store;

use super::{SetupError, write_public};

/// Key of the store setting that holds the CA.
pub(super) const AUTHORITY: &str = "authority";

/// The CA as saved in the store: the active root and, during a rotation, the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    #[serde(flatten)]
    pub(super) root: Root,
    /// Incremented by each rotation step. An agent trusts the roots of the generation that issued its
    /// certificate.
    #[serde(default = "initial_generation")]
    pub(super) generation: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) next: Option<Next>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Root {
    pub(super) sealed_key: String,
    pub(super) certificate_pem: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Next {
    #[serde(flatten)]
    pub(super) root: Root,
    /// Whether this root already signs agent certificates.
    pub(super) signs: bool,
}

const fn initial_generation() -> u64 {
    1
}

impl Kept {
    pub(super) fn new(root: Root) -> Self {
        Self { root, generation: initial_generation(), next: None }
    }

    pub(super) fn read(text: &str) -> Result<Self, SetupError> {
        serde_json::from_str(text).map_err(|_| SetupError::Setting { key: AUTHORITY })
    }

    pub(super) fn to_text(&self) -> Result<String, SetupError> {
        serde_json::to_string(self).map_err(|_| SetupError::Setting { key: AUTHORITY })
    }

    /// Starts a rotation by adding the next root. Returns `None` if one is already in progress.
    pub(super) fn begin(self, fresh: Root) -> Option<Self> {
        let next = Some(Next { root: fresh, signs: false });
        self.next.is_none().then_some(Self { next, generation: self.generation + 1, ..self })
    }

    /// Makes the next root sign agent certificates. Returns `None` if it already does or if there is none.
    pub(super) fn sign_with_next(self) -> Option<Self> {
        let next = self.next.filter(|next| !next.signs)?;
        let next = Some(Next { signs: true, ..next });
        Some(Self { next, generation: self.generation + 1, ..self })
    }

    /// Replaces the active root with the next one. Returns `None` if no rotation is in progress.
    pub(super) fn finish(self) -> Option<Self> {
        Some(Self { root: self.next?.root, generation: self.generation + 1, next: None })
    }
}

impl Root {
    pub(super) fn generate(operator: &OperatorKey, now: SystemTime) -> Result<Self, SetupError> {
        let SealedAuthority { sealed_key, certificate_pem } = Authority::generate(now)?.export(operator)?;
        Ok(Self { sealed_key, certificate_pem })
    }

    pub(super) fn open(&self, operator: &OperatorKey) -> Result<Authority, SetupError> {
        let Self { sealed_key, certificate_pem } = self.clone();
        Ok(Authority::import(&SealedAuthority { sealed_key, certificate_pem }, operator)?)
    }
}

/// A handle to the gateway's CA. Cheap to clone; a [`reload`](Self::reload) affects all clones.
#[derive(Debug, Clone)]
pub struct Ca(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    operator: OperatorKey,
    current: ArcSwap<Current>,
    trust: Arc<Trust>,
    /// The file to which the trusted CA certificates are written for users.
    path: PathBuf,
}

/// An immutable snapshot of the CA in one generation.
#[derive(Debug)]
pub struct Current {
    generation: u64,
    spreading: bool,
    agents: Authority,
    gateways: Authority,
}

impl Ca {
    /// Loads the CA from the store, or creates it, and writes its certificates to `path`.
    pub(super) async fn open(
        store: &Store,
        operator: OperatorKey,
        path: &Path,
        now: SystemTime,
    ) -> Result<Self, SetupError> {
        let text = match store.settings().get(AUTHORITY).await? {
            Some(text) => text,
            None => {
                store
                    .settings()
                    .get_or_insert(AUTHORITY, &Kept::new(Root::generate(&operator, now)?).to_text()?)
                    .await?
            }
        };
        let current = Current::open(Kept::read(&text)?, &operator)?;
        let trust = Trust::from_pem(&current.bundle_pem())?;
        write_public(path, &current.bundle_pem())?;
        let current = ArcSwap::from_pointee(current);
        Ok(Self(Arc::new(Shared { operator, current, trust, path: path.to_owned() })))
    }

    /// Reloads the CA from the store. Returns whether its generation has changed.
    ///
    /// # Errors
    ///
    /// Fails if the stored CA cannot be read or decrypted, or if the CA file cannot be written.
    pub async fn follow(&self, store: &Store) -> Result<bool, SetupError> {
        let text = store.settings().get(AUTHORITY).await?.ok_or(SetupError::Setting { key: AUTHORITY })?;
        let kept = Kept::read(&text)?;
        // Re-encrypting with another operator key changes the setting but not the generation.
        if kept.generation == self.current().generation {
            return Ok(false);
        }
        let current = Current::open(kept, &self.0.operator)?;
        self.0.trust.swap(tls::roots_from_pem(&current.bundle_pem())?)?;
        write_public(&self.0.path, &current.bundle_pem())?;
        self.0.current.store(Arc::new(current));
        Ok(true)
    }

    pub fn current(&self) -> Arc<Current> {
        self.0.current.load_full()
    }

    /// Returns the trust store that verifies agent and gateway certificates.
    pub fn trust(&self) -> Arc<Trust> {
        self.0.trust.clone()
    }
}

impl Current {
    fn open(kept: Kept, operator: &OperatorKey) -> Result<Self, SetupError> {
        let (mut agents, mut gateways) = (kept.root.open(operator)?, kept.root.open(operator)?);
        if let Some(Next { root, signs }) = &kept.next {
            if *signs {
                agents = root.open(operator)?;
                agents.also_trust(&kept.root.certificate_pem)?;
            } else {
                agents.also_trust(&root.certificate_pem)?;
            }
            gateways.also_trust(&root.certificate_pem)?;
        }
        let spreading = kept.next.is_some_and(|next| !next.signs);
        Ok(Self { generation: kept.generation, spreading, agents, gateways })
    }

    /// Returns the generation, which each rotation step increments.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether a new root is still being distributed to agents and does not sign yet.
    pub(super) fn is_spreading(&self) -> bool {
        self.spreading
    }

    /// Issues an agent certificate.
    ///
    /// # Errors
    ///
    /// See [`Authority::issue_agent`].
    pub fn issue_agent(
        &self,
        request: &AgentRequest,
        group: GroupId,
        agent: AgentId,
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<IssuedCertificate, AuthorityError> {
        self.agents.issue_agent(request, group, agent, now, lifetime)
    }

    /// Issues a gateway certificate and generates its private key.
    ///
    /// # Errors
    ///
    /// See [`Authority::issue_gateway`].
    pub fn issue_gateway(
        &self,
        gateway: GatewayId,
        names: &[String],
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<(IssuedCertificate, PrivateKey), AuthorityError> {
        self.gateways.issue_gateway(gateway, names, now, lifetime)
    }

    /// Returns the root that signs gateway certificates.
    pub fn root(&self) -> &Authority {
        &self.gateways
    }

    /// Returns all trusted roots in PEM format, starting with the one that signs gateway certificates.
    pub fn bundle_pem(&self) -> String {
        self.gateways.bundle_pem()
    }
}
