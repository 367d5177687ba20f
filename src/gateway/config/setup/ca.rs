//! The certificate authority that all gateways of a store share, also while its root is replaced.
//!
//! ```text
//! generation      1          2 begin              3 all agents know both     4 finish
//! trusted         old        old, new             old, new                   new
//! agents' certs   by old     by old               by new                     by new
//! gateways' certs by old     by old               by old                     by new
//! ```
//! A certificate of the new root is useless to a peer that does not know that root. So the new root signs
//! nothing until all agents know it. Agents learn it with their next certificate. Gateways present a
//! certificate of the old root until the end: people and new agents have that root in a file. Each step
//! changes one setting in the store, and every gateway follows it.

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

/// The setting that holds the authority.
pub(super) const AUTHORITY: &str = "authority";

/// What the store keeps: the root in use and, while it is replaced, the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    #[serde(flatten)]
    pub(super) root: Root,
    /// Rises with each step. An agent knows the roots of the generation in which it got its certificate.
    #[serde(default = "first")]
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
    /// Whether it signs agents' certificates.
    pub(super) signs: bool,
}

const fn first() -> u64 {
    1
}

impl Kept {
    pub(super) fn new(root: Root) -> Self {
        Self { root, generation: first(), next: None }
    }

    pub(super) fn read(text: &str) -> Result<Self, SetupError> {
        serde_json::from_str(text).map_err(|_| SetupError::Setting { key: AUTHORITY })
    }

    pub(super) fn to_text(&self) -> Result<String, SetupError> {
        serde_json::to_string(self).map_err(|_| SetupError::Setting { key: AUTHORITY })
    }

    /// Adds a second root beside the one in use; `None` if there is one.
    pub(super) fn begin(self, fresh: Root) -> Option<Self> {
        let next = Some(Next { root: fresh, signs: false });
        self.next.is_none().then_some(Self { next, generation: self.generation + 1, ..self })
    }

    /// Lets the next root sign from now on; `None` if it does already, or if there is none.
    pub(super) fn sign_with_next(self) -> Option<Self> {
        let next = self.next.filter(|next| !next.signs)?;
        let next = Some(Next { signs: true, ..next });
        Some(Self { next, generation: self.generation + 1, ..self })
    }

    /// Keeps only the next root; `None` if there is none.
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

/// The authority in this process. Cheap to clone; all clones [`follow`](Self::follow) together.
#[derive(Debug, Clone)]
pub struct Ca(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    operator: OperatorKey,
    current: ArcSwap<Current>,
    trust: Arc<Trust>,
    /// The file in which people find the roots to trust.
    path: PathBuf,
}

/// The authority in one generation.
#[derive(Debug)]
pub struct Current {
    generation: u64,
    spreading: bool,
    agents: Authority,
    gateways: Authority,
}

impl Ca {
    /// Opens the authority in the store, or creates it; writes the roots to `path`.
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

    /// Takes over changes that another process made in the store. Returns whether there were any.
    pub async fn follow(&self, store: &Store) -> Result<bool, SetupError> {
        let text = store.settings().get(AUTHORITY).await?.ok_or(SetupError::Setting { key: AUTHORITY })?;
        let kept = Kept::read(&text)?;
        // The secrets may have been sealed again, which changes nothing here.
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

    /// The roots that may sign certificates of agents and gateways.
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

    /// Rises with each change.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether agents must still learn a new root before it signs.
    pub(super) fn is_spreading(&self) -> bool {
        self.spreading
    }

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

    /// The root that signs for gateways.
    pub fn root(&self) -> &Authority {
        &self.gateways
    }

    /// Every root to trust, that of gateways first.
    pub fn bundle_pem(&self) -> String {
        self.gateways.bundle_pem()
    }
}
