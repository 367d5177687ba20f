//! Checks the agent's stored identity, and the CA certificates with which it verifies gateways.

use std::{io, path::PathBuf, sync::Arc, time::SystemTime};

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::task::spawn_blocking;
use warren_core::id::AgentId;
use warren_identity::{TlsError, Trust, tls};

use super::{
    Check, FOLDER_WITHIN, Sheet,
    check::Hop,
    verdict::{self, Known, TokenSeen},
};
use crate::{
    agent::{StartError, extra_roots, read_roots},
    cloud::causes,
    config::{AgentConfig, Token},
    enrol::{self, EnrolError},
    identity::{Folder, Identity},
    inspection::GatewayTls,
    uplink,
};

/// The CA certificates for verifying gateways could not be loaded.
#[derive(Debug, thiserror::Error)]
enum CaCheckError {
    #[error(transparent)]
    Read(#[from] StartError),
    #[error("invalid CA certificate in `{}`", path.display())]
    Invalid { path: PathBuf, source: TlsError },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The agent's certificate and trusted CAs, for use by the gateway checks.
#[derive(Debug, Default)]
pub(super) struct Own {
    identity: Option<Identity>,
    /// `None` if no CA certificates could be loaded.
    pub(super) tls: Option<GatewayTls>,
    vouchers: Vec<Voucher>,
}

/// A set of CA certificates, with a description of where it came from.
#[derive(Debug)]
struct Voucher {
    from: String,
    trust: Arc<Trust>,
}

impl Own {
    pub(super) fn agent(&self) -> Option<AgentId> {
        self.identity.as_ref().map(|identity| identity.facts.agent)
    }

    /// Returns the description of the first CA set that verifies `chain`.
    pub(super) fn voucher(&self, chain: &[CertificateDer<'_>], host: &str) -> Option<&str> {
        let ((leaf, between), name) = (chain.split_first()?, ServerName::try_from(host).ok()?);
        let vouches = |voucher: &&Voucher| {
            let verifier = voucher.trust.server_verifier();
            verifier.verify_server_cert(leaf, between, &name, &[], UnixTime::now()).is_ok()
        };
        self.vouchers.iter().find(vouches).map(|voucher| &*voucher.from)
    }
}

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) -> Own {
    let reading = {
        let config = config.clone();
        spawn_blocking(move || read(&config))
    };
    match sheet.step(FOLDER_WITHIN, reading).await {
        Ok(timed) => match timed.came {
            Ok((known, roots, own)) => {
                sheet.note(verdict::identity(&known, SystemTime::now()));
                sheet.note(roots);
                own
            }
            Err(panicked) => {
                let why = io::Error::from(panicked).to_string();
                let known = Known::Broken { why, is_denied: false };
                sheet.note(verdict::identity(&known, SystemTime::now()));
                Own::default()
            }
        },
        Err(late) => {
            sheet.note(verdict::late(Hop::Identity, late));
            Own::default()
        }
    }
}

fn read(config: &AgentConfig) -> (Known, Check, Own) {
    let given = given_roots(config);
    let (known, identity) = own_identity(config, given.as_ref().ok().and_then(Option::as_deref));
    let mut own = Own { identity, ..Own::default() };
    let hint = match &given {
        Err(_) => {
            "--ca must be a readable PEM file; run `warren ca` on the gateway host to print its CA certificate"
        }
        Ok(_) if !config.extra_ca.is_empty() => "check that every file in `extra_ca` is a readable PEM file",
        Ok(_) => "install the system CA certificates, or pass the gateway's CA certificate with --ca",
    };
    let roots = match given.and_then(|given| trust(config, given.as_deref(), &mut own)) {
        Ok(()) => {
            let from: Vec<_> = own.vouchers.iter().map(|voucher| &*voucher.from).collect();
            Check::ok(Hop::Ca, format!("trusting {}", from.join(" and ")))
        }
        Err(error) => Check::failed(Hop::Ca, causes(&error), hint),
    };
    (known, roots, own)
}

/// Reads the `ca` file, if configured, and checks that it contains a certificate.
fn given_roots(config: &AgentConfig) -> Result<Option<String>, CaCheckError> {
    let Some(path) = &config.ca else { return Ok(None) };
    let text = read_roots(path)?;
    tls::roots_from_pem(&text).map_err(|source| CaCheckError::Invalid { path: path.clone(), source })?;
    Ok(Some(text))
}

fn own_identity(config: &AgentConfig, ca: Option<&str>) -> (Known, Option<Identity>) {
    let folder = Folder::as_it_is(&config.data_dir);
    let token = || config.token.as_ref().ok_or(EnrolError::NoToken).and_then(see_token);
    if folder.has_left() {
        return (Known::New { left: true, token: token() }, None);
    }
    let broken = |error: &(dyn std::error::Error + 'static)| {
        let mut chain = std::iter::successors(Some(error), |error| error.source());
        let is_denied = chain.any(|cause| {
            let io = cause.downcast_ref::<io::Error>();
            io.is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
        });
        (Known::Broken { why: causes(error), is_denied }, None)
    };
    let identity = match folder.identity(ca) {
        Ok(Some(identity)) => identity,
        Ok(None) => match folder.awaited() {
            Some(message) => return (Known::Awaiting(message), None),
            None => return (Known::New { left: false, token: token() }, None),
        },
        Err(error) => return broken(&error),
    };
    let validity = match identity.validity() {
        Ok(validity) => validity,
        Err(error) => return broken(&error),
    };
    let facts = &identity.facts;
    let known = Known::Enrolled {
        agent: facts.agent,
        group: facts.group,
        group_name: facts.group_name.clone(),
        validity,
        token: config.token.as_ref().is_some_and(|token| token.read().is_ok()),
    };
    (known, Some(identity))
}

fn see_token(token: &Token) -> Result<TokenSeen, EnrolError> {
    let text = enrol::read_registration_token(token)?;
    Ok(TokenSeen { group: enrol::claimed_group(&text), end: enrol::claimed_end(&text) })
}

/// Loads the CAs that a starting agent would trust: `configured_ca` or the system store, the bundle received
/// at enrollment, and `extra_ca`.
fn trust(config: &AgentConfig, given: Option<&str>, own: &mut Own) -> Result<(), CaCheckError> {
    let mut vouchers = Vec::new();
    let mut add = |from: String, trust| vouchers.push(Voucher { from, trust });
    match (given, &config.ca) {
        (Some(pem), Some(path)) => add(format!("`{}`", path.display()), Trust::from_pem(pem)?),
        _ => match tls::native_roots() {
            Ok(roots) => add("the system CA store".to_owned(), Trust::new(roots)?),
            // The bundle received at enrollment is sufficient.
            Err(_) if own.identity.is_some() => {}
            Err(error) => return Err(error.into()),
        },
    }
    if let Some(identity) = &own.identity {
        add("the CA received at enrollment".to_owned(), identity.peers.clone());
    }
    for path in &config.extra_ca {
        add(format!("`{}` (extra_ca)", path.display()), Trust::from_pem(&read_roots(path)?)?);
    }
    let ours = match &own.identity {
        Some(identity) => identity.gateways.clone(),
        None => Trust::new(tls::gateway_roots(given, None)?)?,
    };
    let shown = own.identity.as_ref().map(|identity| identity.shown.clone());
    let extra = extra_roots(config)?;
    own.tls = Some(GatewayTls::new(ours, extra, shown, uplink::ALPN)?);
    own.vouchers = vouchers;
    Ok(())
}
