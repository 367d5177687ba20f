//! `warren secrets`: encrypts secrets for a site and stores them in its group.

use std::{
    fs,
    io::{IsTerminal, Read, stdin},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use warren_api::{convert, v1};
use warren_core::{id::Name, sealed_secret::SEALED_VALUE_MAX, secret_policy::ValueKind};
use zeroize::Zeroizing;

use self::policy_flags::PolicyFlags;
use super::Noun;
use crate::{
    client::{Api, answer},
    exit::Failure,
    output::{Format, List},
    views::{Gone, Secret},
};

mod policy_flags;
mod sealing_key;

/// Maximum size of a value, in bytes.
const SECRET_MAX: u64 = SEALED_VALUE_MAX as u64;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create or replace a secret
    ///
    /// The value is encrypted with the site's public key before it is sent, together with a policy that says where and how
    /// agents may use it. Agents start using the new value within a second.
    #[command(
        after_help = "Examples:\n  warren secrets set orders-db --group site-1 --for db.corp:5432\n  warren secrets set erp --group site-1 --for erp.corp:443 --from-file erp.token --site-key site.key"
    )]
    Set(Box<SetArgs>),
    /// List a group's secrets and their policies, without their values
    List {
        /// Group name or ID
        #[arg(long, value_name = "GROUP")]
        group: String,
    },
    /// Delete a secret
    Delete {
        /// Secret name
        name: String,
        /// Group name or ID
        #[arg(long, value_name = "GROUP")]
        group: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Secret name: up to 63 lowercase letters, digits, hyphens, underscores and periods, starting with a letter or digit
    name: Name,
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// File to read the secret from, or - for stdin [default: prompt if run in a terminal, otherwise read stdin]
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Site key file or public key to encrypt with; required without a terminal [default: the key that the agents report, after you confirm its fingerprint]
    #[arg(long, value_name = "FILE|KEY")]
    site_key: Option<String>,
    #[command(flatten)]
    policy: PolicyFlags,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let api = noun.api.connect().await?;
    match noun.verb {
        Verb::Set(args) => set(&api, *args, format).await,
        Verb::List { group } => {
            let found = answer(api.secrets().list(v1::ListSecretsRequest { group })).await?;
            format.show(&found.secrets.into_iter().map(Secret::from).collect::<List<_>>())
        }
        Verb::Delete { name, group } => {
            answer(api.secrets().delete(v1::DeleteSecretRequest { group, name: name.clone() })).await?;
            format.done(&Gone { deleted: &name }, format!("Deleted secret {name}."))
        }
    }
}

async fn set(api: &Api, args: SetArgs, format: Format) -> anyhow::Result<()> {
    let SetArgs { name, group, from_file, site_key, policy: flags } = args;
    let given_key = sealing_key::from_flag(site_key.as_deref())?;
    // Validate the flags before prompting for anything.
    let policy = flags.policy()?;
    let listed = answer(api.secrets().list(v1::ListSecretsRequest { group: group.clone() })).await?;
    let group_id = sealing_key::group_id(&group, &listed.group_id)?;
    let key = match given_key {
        Some(key) => key,
        None => sealing_key::confirm_reported(&group, group_id, &listed.site_keys)?,
    };
    let value = read(from_file.as_deref())?;
    let policy = flags.fit(policy, ValueKind::of(&value))?;
    let sealed_value = key.seal(&format!("{group_id}/{name}"), &value, &policy)?;
    let request = v1::SetSecretRequest { group: group.clone(), name: name.to_string(), sealed_value };
    let stored = answer(api.secrets().set(request)).await?;
    sealing_key::update_pin(&group, group_id, &key)?;
    // Show what was sealed here, not what the gateway says about it.
    let secret = Secret::from(v1::Secret {
        name: name.to_string(),
        site_key_fingerprint: key.fingerprint(),
        policy: Some(convert::secret_policy(&policy)),
        ..stored
    });
    format.show(&secret)
}

/// Reads the secret from a file, a prompt or stdin, and strips trailing newlines.
fn read(from: Option<&Path>) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let mut secret = Zeroizing::new(Vec::new());
    match from.filter(|path| *path != Path::new("-")) {
        Some(path) => {
            let unreadable = || Failure::usage(format!("failed to read `{}`", path.display()));
            let file = fs::File::open(path).map_err(|error| unreadable().because(error))?;
            file.take(SECRET_MAX + 1)
                .read_to_end(&mut secret)
                .map_err(|error| unreadable().because(error))?;
        }
        None => {
            if from.is_none() && stdin().is_terminal() {
                let typed = rpassword::prompt_password("Secret (input is hidden): ").map(Zeroizing::new)?;
                secret.extend_from_slice(typed.as_bytes());
            } else {
                stdin().lock().take(SECRET_MAX + 1).read_to_end(&mut secret)?;
            }
        }
    }
    while secret.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        secret.pop();
    }
    if secret.is_empty() {
        return Err(Failure::usage("the secret must not be empty").into());
    }
    if secret.len() as u64 > SECRET_MAX {
        return Err(Failure::usage(format!("the secret exceeds the size limit of {SECRET_MAX} bytes")).into());
    }
    Ok(secret)
}
