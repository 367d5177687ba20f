//! `warren secrets`: encrypts secrets for a site and stores them in its group.

use std::{
    fs,
    io::{IsTerminal, Read, stdin},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use warren_api::{convert, v1};
use warren_client::{AdminClient, with_deadline};
use warren_core::{
    id::Name,
    secret_policy::{ValueKind, sealed_secret_format::MAX_SEALED_VALUE_LEN},
    settings::text_file::decode_secret,
};
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::OutputFormat,
};
use zeroize::Zeroizing;

use self::policy_flags::PolicyFlags;
use super::ApiCommand;

mod policy_flags;
mod sealing_key;

/// Maximum size of a value, in bytes.
const MAX_SECRET_BYTES: u64 = MAX_SEALED_VALUE_LEN as u64;

#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Create or replace a secret
    ///
    /// The value is encrypted with the site's public key before it is sent, together with a policy
    /// that says where and how agents may use it. Agents start using the new value within a second.
    #[command(
        after_help = "Examples:\n  warren secrets set orders-db --group site-1 --for db.corp:5432\n  warren secrets set erp --group site-1 --for erp.corp:443 --from-file erp.token --site-key site.key"
    )]
    Set(Box<SetSecretArgs>),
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
pub(crate) struct SetSecretArgs {
    /// Secret name: up to 63 lowercase letters, digits, hyphens, underscores and periods, starting
    /// with a letter or digit
    name: Name,
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// File to read the secret from, or - for stdin [default: prompt if run in a terminal,
    /// otherwise read stdin]
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Site key file or public key to encrypt with; required without a terminal [default: the key
    /// that the agents report, after you confirm its fingerprint]
    #[arg(long, value_name = "FILE|KEY")]
    site_key: Option<String>,
    #[command(flatten)]
    policy: PolicyFlags,
}

pub(crate) async fn run(
    command: ApiCommand<SecretsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let api = command.api.connect().await?;

    match command.subcommand {
        SecretsCommand::Set(args) => set(&api, *args, format).await,
        SecretsCommand::List { group } => {
            let response =
                with_deadline(api.secrets().list(v1::ListSecretsRequest { group })).await?;
            format.show(&response)
        }
        SecretsCommand::Delete { name, group } => {
            let response = with_deadline(api.secrets().delete(v1::DeleteSecretRequest {
                group,
                name: name.clone(),
            }))
            .await?;
            format.show_result(&response, format!("Deleted secret {name}."))
        }
    }
}

async fn set(api: &AdminClient, args: SetSecretArgs, format: OutputFormat) -> anyhow::Result<()> {
    let SetSecretArgs {
        name,
        group,
        from_file,
        site_key,
        policy: flags,
    } = args;

    let explicit_key = sealing_key::read_key_from_flag(site_key.as_deref())?;
    // Validate the flags before prompting for anything.
    let policy = flags.policy()?;

    let listed = with_deadline(api.secrets().list(v1::ListSecretsRequest {
        group: group.clone(),
    }))
    .await?;
    let group_id = sealing_key::verify_group_id(&group, &listed.group_id)?;
    let key = match explicit_key {
        Some(key) => key,
        None => sealing_key::confirm_reported_key(&group, group_id, &listed.site_keys)?,
    };

    let value = read_secret_value(from_file.as_deref())?;
    let policy = flags.adapt_uses_to_value(policy, ValueKind::classify(&value))?;
    let sealed_value = key.seal(&format!("{group_id}/{name}"), &value, &policy)?;

    let request = v1::SetSecretRequest {
        group: group.clone(),
        name: name.to_string(),
        sealed_value,
    };
    let stored = with_deadline(api.secrets().set(request)).await?;
    sealing_key::replace_changed_pin(&group, group_id, &key)?;

    // Show what was sealed here, not what the gateway says about it.
    let secret = v1::Secret {
        name: name.to_string(),
        site_key_fingerprint: key.fingerprint(),
        policy: Some(convert::secret_policy_to_proto(&policy)),
        ..stored
    };
    format.show(&secret)
}

/// Reads the secret from a file, a prompt or stdin, and strips trailing newlines.
#[allow(clippy::disallowed_methods, reason = "one-shot command")]
fn read_secret_value(from: Option<&Path>) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let mut secret = Zeroizing::new(Vec::new());
    match from {
        Some(path) if path != Path::new("-") => {
            let unreadable = format!("failed to read `{}`", path.display());
            let file = fs::File::open(path).or_usage(&unreadable)?;
            let read = file.take(MAX_SECRET_BYTES + 1).read_to_end(&mut secret);
            read.or_usage(&unreadable)?;
        }
        None if stdin().is_terminal() => {
            let typed =
                rpassword::prompt_password("Secret (input is hidden): ").map(Zeroizing::new)?;
            secret.extend_from_slice(typed.as_bytes());
        }
        _ => {
            stdin()
                .lock()
                .take(MAX_SECRET_BYTES + 1)
                .read_to_end(&mut secret)?;
        }
    }

    // Check the size first, because the input was cut off at the limit.
    if secret.len() as u64 > MAX_SECRET_BYTES {
        let message = format!("the secret exceeds the size limit of {MAX_SECRET_BYTES} bytes");
        return Err(CliError::usage(message).into());
    }

    *secret = decode_secret(std::mem::take(&mut *secret)).or_usage("invalid secret")?;
    while secret
        .last()
        .is_some_and(|byte| matches!(byte, b'\n' | b'\r'))
    {
        secret.pop();
    }

    if secret.is_empty() {
        return Err(CliError::usage("the secret must not be empty").into());
    }
    Ok(secret)
}
