//! Protects the identity and the site key of an installed agent from an install command for another
//! one.

use serde::Deserialize;
use warren_agent_config::RegistrationToken;
use warren_core::id::GroupId;
use warren_terminal::exit::CliError;

/// The part of an agent's `agent.json` that the installer needs.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct AgentIdFile {
    pub(super) agent: String,
    pub(super) group: GroupId,
}

/// What to do about a command that is meant for a second agent.
const SECOND_AGENT_ADVICE: &str =
    "to run a second agent on this machine, add --instance NAME --peer-listen ADDR";

/// Fails if `token` is for another group than `enrolled_in`. An enrolled agent ignores its token,
/// so the other settings of the command would be applied to the wrong group's agent.
pub(super) fn check_token_group(
    token: Option<&str>,
    enrolled_in: Option<GroupId>,
) -> Result<(), CliError> {
    match (
        token.and_then(RegistrationToken::claimed_group),
        enrolled_in,
    ) {
        (Some(wanted), Some(own)) if wanted != own => {
            let replace = if cfg!(windows) {
                "run `warren agent uninstall --purge` first"
            } else {
                "add --re-enroll"
            };
            let message = format!(
                "the installed agent belongs to group {own}, but the token is for group {wanted}; \
                 {SECOND_AGENT_ADVICE}; to replace the installed agent, {replace}"
            );
            Err(CliError::refused(message))
        }
        _ => Ok(()),
    }
}

/// Returns whether installing the site key `new` would replace another one.
pub(super) fn replaces_site_key(new: Option<&str>, installed: Option<&[u8]>) -> bool {
    new.zip(installed)
        .is_some_and(|(new, installed)| new.as_bytes().trim_ascii() != installed.trim_ascii())
}

/// The refusal to replace a site key without `--force`.
pub(super) fn site_key_conflict() -> CliError {
    let message = format!(
        "a different site key is already installed, and only it can decrypt the group's secrets; \
         {SECOND_AGENT_ADVICE}; to back up and replace the key, add --force"
    );
    CliError::refused(message)
}

/// Returns the current time in a form that can name a backup, such as `20300131T235959.123Z`.
pub(super) fn backup_timestamp() -> String {
    jiff::Timestamp::now()
        .strftime("%Y%m%dT%H%M%S%.3fZ")
        .to_string()
}
