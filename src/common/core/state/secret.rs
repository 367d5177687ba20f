//! Secrets that a group keeps for its members. The group cannot read them: they are sealed for the site's key.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{GroupState, Proposal, Refusal};
use crate::id::Name;

/// The most secrets of one group.
pub const SECRETS_MAX: usize = 200;

/// A secret as the group keeps it. It is in no snapshot for gateways, in no history and in no diff.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sealed {
    pub text: String,
    pub author: String,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub at_ms: u64,
}

impl GroupState {
    /// Sets the secret, or deletes it without a text.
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
