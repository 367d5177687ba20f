//! Selects the public key that a secret is encrypted for. The gateway must not be able to choose
//! this key, because it could then read the secret.

use std::{
    io::{IsTerminal, stdin},
    path::Path,
};

use warren_api::v1;
use warren_client::site_key_pins::{PinStatus, SiteKeyPin, SiteKeyPins};
use warren_core::id::GroupId;
use warren_identity::SitePublicKey;
use warren_terminal::{
    exit::CliError,
    output::{confirm, print_stderr},
};

use crate::commands::site::site_key::{parse_site_key, read_key_file};

/// Returns the public key that `--site-key` gives, either directly or as a file. Without the flag,
/// returns `None` if stdin is a terminal and fails otherwise.
pub(super) fn read_key_from_flag(flag: Option<&str>) -> anyhow::Result<Option<SitePublicKey>> {
    match flag {
        Some(text) if text.starts_with(SitePublicKey::PREFIX) => {
            Ok(Some(text.parse::<SitePublicKey>().map_err(|error| CliError::usage(error.to_string()))?))
        }
        Some(path) => {
            let text = read_key_file(Path::new(path))?;
            let key = match text.parse::<SitePublicKey>() {
                Ok(public_key) => public_key,
                Err(_) => parse_site_key(Path::new(path), &text)?.public().clone(),
            };
            Ok(Some(key))
        }
        None if stdin().is_terminal() => Ok(None),
        None => Err(CliError::usage(
            "--site-key is required when stdin is not a terminal; run `warren site-key show FILE` at the site and \
             pass the public key that it prints",
        )
        .into()),
    }
}

/// Parses the group ID that the gateway returned. If `group` is itself an ID, the two must match,
/// because the secret is encrypted for that ID.
pub(super) fn verify_group_id(group: &str, returned: &str) -> Result<GroupId, CliError> {
    let requested = group.parse::<GroupId>().ok();
    let id = returned
        .parse::<GroupId>()
        .ok()
        .filter(|id| requested.is_none_or(|requested| requested == *id));
    id.ok_or_else(|| {
        CliError::refused(format!("the gateway returned a wrong ID for group {group}"))
    })
}

/// Returns the key that the gateway reports, once the user has confirmed its fingerprint now or
/// earlier.
pub(super) fn confirm_reported_key(
    group: &str,
    id: GroupId,
    reported: &[v1::AgentSiteKey],
) -> anyhow::Result<SitePublicKey> {
    let key = unanimous_site_key(reported)?;
    let mut pins = SiteKeyPins::load()?;
    let new_pin = new_pin(id, &key);
    let fingerprint = key.fingerprint();

    match pins.status(group, &new_pin) {
        PinStatus::Confirmed => {}
        PinStatus::Changed => {
            let message = format!(
                "the site key or the ID of group {group} has changed since you confirmed it (fingerprint now: \
                 {fingerprint}); if you expect this, run `warren site-key show FILE` at the site and pass the \
                 public key with --site-key"
            );
            return Err(CliError::refused(message).into());
        }
        PinStatus::Unconfirmed => {
            print_stderr(format_args!(
                "The gateway reports this site key for group {group}:"
            ));
            print_stderr(format_args!("  {fingerprint}"));
            print_stderr(
                "Compare it with the fingerprint that `warren site-key show FILE` prints at the site.",
            );
            if !confirm("Do the fingerprints match? [y/N]", false)? {
                return Err(CliError::usage("canceled; the site key was not confirmed").into());
            }

            pins.insert(group, new_pin);
            pins.save()?;
        }
    }

    Ok(key)
}

/// Pins `key` for `group` if a different key was pinned before, so that the old key is no longer
/// trusted.
pub(super) fn replace_changed_pin(
    group: &str,
    id: GroupId,
    key: &SitePublicKey,
) -> anyhow::Result<()> {
    // Scripts may have no home directory. Pins that cannot be read cannot be trusted either.
    let Ok(mut pins) = SiteKeyPins::load() else {
        return Ok(());
    };
    let new_pin = new_pin(id, key);
    if pins.status(group, &new_pin) == PinStatus::Changed {
        pins.insert(group, new_pin);
        pins.save()?;
    }
    Ok(())
}

fn new_pin(id: GroupId, key: &SitePublicKey) -> SiteKeyPin {
    SiteKeyPin {
        group_id: id.to_string(),
        public_key: key.to_string(),
    }
}

/// Returns the key that all connected agents report.
fn unanimous_site_key(reported: &[v1::AgentSiteKey]) -> anyhow::Result<SitePublicKey> {
    let Some(first) = reported.first() else {
        let message =
            "failed to get the site key: no agent in the group is connected to this gateway";
        return Err(CliError::unreachable(message).into());
    };

    if reported
        .iter()
        .any(|agent| agent.public_key != first.public_key)
    {
        let keys: Vec<_> = reported.iter().map(describe_reported_key).collect();
        let keys = keys.join(", ");
        let message =
            format!("the agents have different site keys ({keys}); choose one with --site-key");
        return Err(CliError::refused(message).into());
    }

    if first.public_key.is_empty() {
        let message = "no connected agent has loaded a site key; set `site_key` in each agent's config file and \
                       reload the agents; if the site has no key yet, create one with `warren site-key new`";
        return Err(CliError::usage(message).into());
    }
    Ok(first.public_key.parse()?)
}

fn describe_reported_key(agent: &v1::AgentSiteKey) -> String {
    match agent.public_key.parse::<SitePublicKey>() {
        Ok(key) => format!("{} {}", agent.agent_name, key.fingerprint()),
        Err(_) => format!("{} none", agent.agent_name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_cannot_substitute_a_typed_group_id() {
        let [typed, other] = [1, 2].map(|number| GroupId::from_random(number).to_string());
        assert!(
            verify_group_id(&typed, &typed).is_ok() && verify_group_id("site-1", &other).is_ok()
        );
        assert!(verify_group_id(&typed, &other).is_err());
        assert!(verify_group_id("site-1", &format!("{other}/x")).is_err());
    }
}
