//! The sealed secrets in a group's replicated state. Decrypting them requires the site key.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{GroupState, Proposal, ProposalRejection};
use crate::id::Name;

/// Maximum number of secrets in a group.
pub const MAX_SECRETS: usize = 200;

/// A sealed secret and its author. The sealed text never appears in gateway snapshots, history or diffs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredSecret {
    pub text: String,
    pub author: String,
    /// When the secret was stored, in Unix milliseconds by the leader's clock.
    pub at_ms: u64,
}

impl GroupState {
    /// Stores a secret, or deletes it if `text` is `None`.
    pub(super) fn set_secret(
        &mut self,
        name: &Name,
        text: Option<&String>,
        proposal: &Proposal,
    ) -> Result<(), ProposalRejection> {
        let Some(text) = text else {
            self.secrets.remove(name).ok_or_else(|| ProposalRejection::UnknownSecret(name.clone()))?;
            return Ok(());
        };
        if self.secrets.len() >= MAX_SECRETS && !self.secrets.contains_key(name) {
            return Err(ProposalRejection::TooManySecrets(MAX_SECRETS));
        }
        let sealed =
            StoredSecret { text: text.clone(), author: proposal.author.clone(), at_ms: proposal.at_ms };
        self.secrets.insert(name.clone(), Arc::new(sealed));
        Ok(())
    }
}
