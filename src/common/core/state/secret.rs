//! The sealed secrets in a group's replicated state. Decrypting them requires the site key.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{GroupState, Proposal, Refusal};
use crate::id::Name;

/// Maximum number of secrets in a group.
pub const SECRETS_MAX: usize = 200;

/// A sealed secret and its author. The sealed text never appears in gateway snapshots, history or diffs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sealed {
    pub text: String,
    pub author: String,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub at_ms: u64,
}

impl GroupState {
    /// Stores a secret, or deletes it if `text` is `None`.
    pub(super) fn set_secret(
        &mut self,
        name: &Name,
        text: Option<&String>,
        by: &Proposal,
    ) -> Result<(), Refusal> {
        let Some(text) = text else {
            self.secrets.remove(name).ok_or_else(|| Refusal::UnknownSecret(name.clone()))?;
            return Ok(());
        };
        if self.secrets.len() >= SECRETS_MAX && !self.secrets.contains_key(name) {
            return Err(Refusal::TooManySecrets(SECRETS_MAX));
        }
        let sealed = Sealed { text: text.clone(), author: by.author.clone(), at_ms: by.at_ms };
        self.secrets.insert(name.clone(), Arc::new(sealed));
        Ok(())
    }
}
