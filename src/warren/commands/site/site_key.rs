//! `warren site-key`: generates and inspects site keys.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;
use warren_fs::text_file;
use warren_identity::SiteKey;
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::{OutputFormat, print, print_stderr},
};
use zeroize::Zeroizing;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteKeyCommand {
    /// Generate and print a site key, which you then copy to every agent at the site
    #[command(
        after_help = "Example:\n  (umask 077; set -o noclobber; warren site-key new > site.key)"
    )]
    New,
    /// Show a site key's public key and fingerprint
    Show {
        /// Path to the site key file
        file: PathBuf,
    },
}

#[derive(Debug, Serialize)]
struct SiteKeyOutput<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    public_key: String,
    fingerprint: String,
}

pub(crate) fn run(command: &SiteKeyCommand, format: OutputFormat) -> anyhow::Result<()> {
    let text;
    let (key, text) = match command {
        SiteKeyCommand::New => {
            text = SiteKey::generate();
            (SiteKey::from_text(&text)?, Some(text.as_str()))
        }
        SiteKeyCommand::Show { file } => (parse_site_key(file, &read_key_file(file)?)?, None),
    };

    let public = key.public().to_string();
    let fingerprint = key.public().fingerprint();
    if !format.is_table() {
        return format.show_result(
            &SiteKeyOutput {
                key: text,
                public_key: public,
                fingerprint,
            },
            "",
        );
    }

    print_stderr(format_args!("Fingerprint: {fingerprint}"));
    // Print only the key on stdout, for use in a redirection or another command.
    print(&format!("{}\n", text.unwrap_or(&public)))
}

pub(crate) fn read_key_file(path: &Path) -> Result<Zeroizing<String>, CliError> {
    // Errors quote the path, so catch a key that was pasted instead of a path.
    if path
        .to_str()
        .is_some_and(|text| text.starts_with(SiteKey::PREFIX))
        && !path.exists()
    {
        return Err(CliError::usage(
            "expected the path of a site key file, but got the private key itself",
        ));
    }
    text_file::read(path)
        .map(Zeroizing::new)
        .or_usage(unreadable_message(path))
}

/// Parses the `text` of the key file at `path`.
pub(crate) fn parse_site_key(path: &Path, text: &str) -> Result<SiteKey, CliError> {
    SiteKey::from_text(text).or_usage(unreadable_message(path))
}

fn unreadable_message(path: &Path) -> String {
    format!("failed to read site key file `{}`", path.display())
}
