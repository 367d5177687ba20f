//! `warren secrets`

use std::{
    fs,
    io::{IsTerminal, Read, stdin},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use warren_core::{bound::bind, destination::Pattern};
use warren_identity::{SiteKey, SitePublicKey};
use warren_wire::v1;
use zeroize::Zeroizing;

use crate::{
    cli::Noun,
    client::{Api, answer},
    exit::{Exit, Failure},
    output::{Format, List, talk},
    pins::Pins,
    views::{Gone, Secret},
};

/// Longest secret, in bytes: a bundle of certificates fits.
const SECRET_MAX: u64 = 16 * 1024;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create or replace a secret
    ///
    /// The secret is encrypted with the site's public key before it is sent. Agents start using the new value within a
    /// second.
    #[command(
        after_help = "Examples:\n  warren secrets set orders-db --group site-1\n  warren secrets set corp-ca --group site-1 --from-file corp-ca.pem"
    )]
    Set(SetArgs),
    /// List a group's secrets, without their values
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
    name: String,
    /// Group name or ID
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// File to read the secret from, or - for stdin [default: prompt if run in a terminal, otherwise read stdin]
    #[arg(long, value_name = "FILE")]
    from_file: Option<PathBuf>,
    /// Server to which agents may send the decrypted secret, such as erp.corp.internal:443 (repeatable); required for HTTP resources
    #[arg(long = "for", value_name = "HOST:PORT")]
    servers: Vec<Pattern>,
    /// Site key file or public key to encrypt with [default: the key that the agents report, pinned on first use]
    #[arg(long, value_name = "FILE|KEY")]
    site_key: Option<String>,
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let (api, gateway) = (noun.api.connect().await?, noun.api.access()?.api);
    match noun.verb {
        Verb::Set(args) => set(&api, &gateway, args, format).await,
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

async fn set(api: &Api, gateway: &str, args: SetArgs, format: Format) -> anyhow::Result<()> {
    let listed = answer(api.secrets().list(v1::ListSecretsRequest { group: args.group.clone() })).await?;
    let key = match &args.site_key {
        Some(given) => {
            given.parse().or_else(|_| site_key(Path::new(given)).map(|key| key.public().clone()))?
        }
        None => reported(&listed, &format!("{gateway} {}", args.group))?,
    };
    let secret = read(args.from_file.as_deref())?;
    let bound = Zeroizing::new(bind(&args.servers, &secret));
    let sealed = key.seal(&format!("{}/{}", listed.group_id, args.name), &bound)?;
    let request = v1::SetSecretRequest { group: args.group, name: args.name, sealed_value: sealed };
    let set = Secret::from(answer(api.secrets().set(request)).await?);
    let told = format!("Saved secret {}, encrypted with site key {}.", set.name, key.fingerprint());
    format.done(&set, told)
}

/// The key that all members report. A gateway that is not to be trusted could name a key of its own, so the first key is
/// remembered, and its fingerprint is shown.
fn reported(listed: &v1::ListSecretsResponse, place: &str) -> anyhow::Result<SitePublicKey> {
    let mut keys: Vec<&str> = listed.site_keys.iter().map(|one| &*one.public_key).collect();
    keys.sort_unstable();
    keys.dedup();
    let key: SitePublicKey = match keys[..] {
        [] => {
            return Err(Failure::unreachable(
                "failed to get the site key: no agent in the group is connected to this gateway",
            )
            .into());
        }
        [""] => {
            let message = "no connected agent has loaded a site key; create one with `warren site-key new`, then restart each agent with --site-key FILE";
            return Err(Failure::usage(message).into());
        }
        [only] => only.parse()?,
        _ => {
            let told = |one: &v1::AgentSiteKey| {
                let key = one.public_key.parse::<SitePublicKey>();
                format!(
                    "{} {}",
                    one.agent_name,
                    key.map_or_else(|_| "none".to_owned(), |key| key.fingerprint())
                )
            };
            let all: Vec<_> = listed.site_keys.iter().map(told).collect();
            let message = format!(
                "the agents have different site keys ({}); choose one with --site-key FILE",
                all.join(", ")
            );
            return Err(Failure::new(Exit::Refused, message).into());
        }
    };
    let (mut pins, pin) = (Pins::load()?, format!("{} {key}", listed.group_id));
    match pins.check(place, &pin) {
        Some(true) => {}
        Some(false) => {
            let message = format!(
                "the site key has changed (new fingerprint: {}); if the key was replaced or the group was recreated, run \
                 `warren site-key show FILE` at the site and pass the public key with --site-key",
                key.fingerprint()
            );
            return Err(Failure::new(Exit::Refused, message).into());
        }
        None => {
            talk(format_args!(
                "Using site key {} for the first time. To verify the fingerprint, run `warren site-key show FILE` at the site.",
                key.fingerprint()
            ));
            pins.keep(place, &pin)?;
        }
    }
    Ok(key)
}

/// Without the line's end, which nobody means.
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

pub(super) fn site_key(path: &Path) -> Result<SiteKey, Failure> {
    let unreadable = || Failure::usage(format!("failed to read site key file `{}`", path.display()));
    let text = fs::read_to_string(path).map(Zeroizing::new).map_err(|error| unreadable().because(error))?;
    SiteKey::from_text(&text).map_err(|error| unreadable().because(error))
}
