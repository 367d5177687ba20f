//! Opens a gateway's persistent state: the data directory, operator key, store and encrypted signing keys.
//!
//! The first start creates all of these and logs the path of the initial admin token. After that, a missing
//! or wrong operator key is fatal, because a new key could not decrypt the existing secrets.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use rand::Rng;
use thiserror::Error;
use tracing::warn;
use warren_core::id::GatewayId;
use warren_identity::{
    AuthorityError, OperatorKey, SealError, SwappableKey, TlsError, TokenError, TokenKey, Trust, authority,
    keyfile, leaf::issuer_of, owner,
};
use warren_store::{Store, StoreError};

use crate::config::{Alias, GatewayConfig, OperatorKeySource, PublicUrl};

mod admins;
mod ca;
mod caller_certificate;
mod operator;
mod rotation;

pub use admins::new_admin_token;
use admins::{TOKEN_FILE, first_admin};
use ca::AUTHORITY;
pub use ca::{Ca, Current};
pub use caller_certificate::{CallerCertificate, CallerCertificateError};
pub use operator::{add_operator_key, drop_other_operator_keys};
pub use rotation::advance;
pub use rotation::{Behind, Rotation, Stage, Step, rotate_ca};

const GATEWAY_ID: &str = "gateway_id";
const TOKEN_KEY: &str = "token_key";

/// Why a gateway's persistent state could not be opened or changed.
#[derive(Debug, Error)]
pub enum SetupError {
    #[error("failed to {act} `{}`", path.display())]
    Folder { act: &'static str, path: PathBuf, source: io::Error },
    #[error("operator key file `{}` not found; restore the file, because the secrets in the store are encrypted with that key", path.display())]
    OperatorKeyMissing { path: PathBuf },
    #[error("failed to load the operator key")]
    OperatorKey(#[source] SealError),
    #[error("failed to load the CA from the store")]
    Authority(#[from] AuthorityError),
    #[error("failed to load the token signing key from the store")]
    TokenKey(#[from] TokenError),
    #[error("stored setting `{key}` is missing or corrupt")]
    Setting { key: &'static str },
    #[error("no gateway data found at `{}`; start the gateway once to initialize it", path.display())]
    NoGateway { path: PathBuf },
    #[error("an operator key rotation is in progress; finish it first with --drop-other-operator-keys")]
    TwoOperatorKeys,
    #[error("a CA rotation is already in progress; check it with `--rotate-ca status`")]
    RotationBegun,
    #[error("no CA rotation is in progress; start one with `--rotate-ca begin`")]
    NoRotation,
    #[error("{}", incomplete_rotation_message(*stage, *behind))]
    RotationEarly { stage: Stage, behind: usize },
    #[error("another process changed the keys at the same time; check the current state and try again")]
    Overtaken,
    #[error("failed to write the admin token")]
    AdminToken(#[source] keyfile::KeyFileError),
    #[error("failed to save the gateway ID")]
    OwnId(#[source] keyfile::KeyFileError),
    #[error("failed to load the caller-facing TLS certificate")]
    CallerCertificate(#[from] CallerCertificateError),
    #[error("failed to load the gateway's TLS certificate")]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn incomplete_rotation_message(stage: Stage, behind: usize) -> String {
    let lost = match stage {
        Stage::Spreading => "all agents, because the new CA has not issued any certificates yet".to_owned(),
        Stage::Signing | Stage::Settled if behind == 1 => "1 agent".to_owned(),
        Stage::Signing | Stage::Settled => format!("{behind} agents"),
    };
    format!(
        "finishing the CA rotation now would lock out {lost}; run `--rotate-ca status` to list the \
         pending agents, then either wait for them to switch to the new CA or revoke them; to finish \
         anyway, use `--rotate-ca force-finish`"
    )
}

/// A gateway's ID, open store and decrypted keys.
#[derive(Debug, Clone)]
pub struct Foundation {
    pub gateway: GatewayId,
    pub store: Store,
    pub authority: Ca,
    pub tokens: Arc<TokenKey>,
    /// The CA certificates that verify agents.
    pub trust: Arc<Trust>,
    /// Path of the PEM file with the CA certificates that clients should trust.
    pub ca_path: PathBuf,
    /// Path to which the initial admin token was written. An operator may have removed the file.
    pub token_path: PathBuf,
}

impl Foundation {
    /// Opens the data directory, store and keys, and creates any that do not exist yet.
    ///
    /// # Errors
    ///
    /// Fails if the data directory or store is unusable, or if the operator key is missing or wrong.
    pub async fn open(config: &GatewayConfig, now: SystemTime) -> Result<Self, SetupError> {
        make_folder(&config.data_dir)?;
        let store = Store::open(&config.store).await?;
        let operator = operator_key(&config.operator_key, store.settings().get(AUTHORITY).await?.is_some())?;
        let (ca_path, token_path) = (config.data_dir.join("ca.pem"), config.data_dir.join(TOKEN_FILE));
        let tokens = open_token_key(&store, &operator).await?;
        let authority = Ca::open(&store, operator, &ca_path, now).await?;
        let gateway = own_id(&store, &config.data_dir.join(GATEWAY_ID)).await?;
        first_admin(&store, &token_path).await?;
        Ok(Self {
            gateway,
            store,
            trust: authority.trust(),
            authority,
            tokens: Arc::new(tokens),
            ca_path,
            token_path,
        })
    }

    /// Issues a TLS server certificate for all of the gateway's names. Called on every start.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be issued or loaded.
    pub fn server_certificate(
        &self,
        public_url: &PublicUrl,
        aliases: &[Alias],
        listen: SocketAddr,
        now: SystemTime,
    ) -> Result<ServerCertificate, SetupError> {
        let names = server_names(public_url, aliases, listen);
        let authority = self.authority.current();
        let (issued, key) =
            authority.issue_gateway(self.gateway, &names, now, authority::GATEWAY_LIFETIME)?;
        Ok(ServerCertificate {
            key: SwappableKey::new(&issued.pem, key.to_rustls())?,
            authority: self.authority.clone(),
            gateway: self.gateway,
            names,
        })
    }
}

/// The gateway's TLS server certificate, which can be renewed without a restart.
#[derive(Debug, Clone)]
pub struct ServerCertificate {
    pub key: Arc<SwappableKey>,
    authority: Ca,
    gateway: GatewayId,
    names: Vec<String>,
}

impl ServerCertificate {
    /// Renews the certificate if half of its lifetime has passed or the CA has changed, and returns whether
    /// it did. Existing connections are not affected. Call this at least every few hours.
    ///
    /// # Errors
    ///
    /// Fails if a new certificate cannot be issued. The current one then stays in use.
    pub fn renew_if_due(&self, now: SystemTime) -> Result<bool, SetupError> {
        let validity = self.key.validity().map_err(AuthorityError::from)?;
        let authority = self.authority.current();
        let issuer = issuer_of(&self.key.leaf()).map_err(AuthorityError::from)?;
        if now < validity.renew_at() && issuer == authority.root().name()? {
            return Ok(false);
        }
        let (issued, key) =
            authority.issue_gateway(self.gateway, &self.names, now, authority::GATEWAY_LIFETIME)?;
        self.key.swap(&issued.pem, key.to_rustls())?;
        Ok(true)
    }
}

async fn open_token_key(store: &Store, operator: &OperatorKey) -> Result<TokenKey, SetupError> {
    let kept = match store.settings().get(TOKEN_KEY).await? {
        Some(kept) => kept,
        None => store.settings().get_or_insert(TOKEN_KEY, &TokenKey::generate()?.export(operator)?).await?,
    };
    Ok(TokenKey::import(&kept, operator)?)
}

/// Loads the gateway ID from `path`, or creates it. A store that is not shared also holds the ID, so the
/// gateway keeps it if the file is lost.
async fn own_id(store: &Store, path: &Path) -> Result<GatewayId, SetupError> {
    let unreadable = |_| SetupError::Setting { key: GATEWAY_ID };
    let failed = |act| move |source| SetupError::Folder { act, path: path.to_owned(), source };
    match fs::read_to_string(path) {
        Ok(kept) => return kept.trim().parse().map_err(unreadable),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read")(error)),
    }
    let fresh = GatewayId::from_random(rand::rng().random());
    let id = match store.is_shared() {
        true => fresh,
        false => store
            .settings()
            .get_or_insert(GATEWAY_ID, &fresh.to_string())
            .await?
            .parse()
            .map_err(unreadable)?,
    };
    // If two processes start at once, the first one's ID wins.
    keyfile::create_private(path, format!("{id}\n").as_bytes()).map_err(SetupError::OwnId)?;
    fs::read_to_string(path).map_err(failed("read"))?.trim().parse().map_err(unreadable)
}

fn operator_key(source: &OperatorKeySource, needed: bool) -> Result<OperatorKey, SetupError> {
    match source {
        OperatorKeySource::Text(text) => OperatorKey::from_text(text),
        OperatorKeySource::File(path) if needed && !path.exists() => {
            return Err(SetupError::OperatorKeyMissing { path: path.clone() });
        }
        OperatorKeySource::File(path) => OperatorKey::load_or_create(path),
    }
    .map_err(SetupError::OperatorKey)
}

fn make_folder(path: &Path) -> Result<(), SetupError> {
    let failed = |act| move |source| SetupError::Folder { act, path: path.to_owned(), source };
    owner::make_folder(path).map_err(failed("create directory"))?;
    if let Some(mode) = owner::loose(&fs::metadata(path).map_err(failed("read the permissions of"))?) {
        // Only warn, because some volumes do not allow a stricter mode. Secret files have mode 0600 anyway.
        warn!(path = %path.display(), mode = format!("{mode:o}"), "data directory is accessible to other users");
    }
    Ok(())
}

/// Atomically writes a world-readable file, unless it already contains `text`.
fn write_public(path: &Path, text: &str) -> Result<(), SetupError> {
    let failed = |act| move |source| SetupError::Folder { act, path: path.to_owned(), source };
    if fs::read_to_string(path).is_ok_and(|found| found == text) {
        return Ok(());
    }
    let beside = path.with_extension("pem.new");
    fs::write(&beside, text).map_err(failed("write"))?;
    owner::open_to_readers(&beside).map_err(failed("set the permissions of"))?;
    fs::rename(&beside, path).map_err(failed("replace"))
}

fn server_names(public_url: &PublicUrl, aliases: &[Alias], listen: SocketAddr) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let host = Some(public_url.host().to_owned());
    let bound = (!listen.ip().is_unspecified()).then(|| listen.ip().to_string());
    let aliases = aliases.iter().map(|alias| alias.as_str().to_owned());
    for name in host.into_iter().chain(aliases).chain(bound) {
        // Nothing can connect to an unspecified address.
        if !names.contains(&name) && name != "0.0.0.0" && name != "::" {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests;
