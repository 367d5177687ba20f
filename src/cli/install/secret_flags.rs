//! Tells `hide_secrets` which command is running.

/// The flags that may hold a secret. Commands give the same flag different meanings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretFlags {
    /// Those of `warren agent`, its installer and `warren doctor`.
    Agent,
    /// Those of `warren connect`.
    Connect,
}
