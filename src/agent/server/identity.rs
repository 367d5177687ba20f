//! The agent's identity, and the other state in its data directory.
//!
//! | File | Contents | Written |
//! |---|---|---|
//! | `agent.key` | The private key | Before the first enrollment |
//! | `agent.crt` | The certificate | At enrollment and on each renewal |
//! | `ca-bundle.pem` | The CA certificates for gateways and peers | With `agent.crt` |
//! | `agent.json` | The agent and group IDs | Last, which completes enrollment |
//! | `pending-approval` | The gateway's message | While enrollment waits for approval |
//! | `boot-id` | The IDs of the latest starts | On each start |
//! | `lock` | Nothing; the running agent locks it | On the first start |
//! | `agent.process` | Nothing; its lock names the process that `warren agent upgrade` signals | On the first start |
//! | `upgrade.json` | The result of the latest hot restart | After each attempt |
//! | `agent.releases` | A directory with the binary of the latest managed update | On each update |
//! | `agent.revocations` | Signed proofs of the group's revocations | When a gateway sends new ones |
//! | `audit.sessions.jsonl`, `audit.secrets.jsonl`, `audit.changes.jsonl` | The site's audit log | Appended to, with mode 0640 |
//! | `agent.locks` | The locks that gateways last reported | When they change |
//! | `agent.logins` | What servers have answered to each account's logins | After a failure or a trial |
//! | `agent.logins-retry` | Nothing | By `warren doctor`, when the proxy accepts its password |
//! | `agent.pause` | The pauses that the agent knows | When one begins or ends |
//! | `agent.pause-requested`, `agent.resume-requested` | Nothing | By `warren agent pause` and `resume` |
//! | `secrets.counters` | The highest counter of each sealed secret | When a newer value arrives |
//! | `gateways.json` | The known gateway URLs | When the agent learns or first uses one |
//! | `peer.port`, `peer.address` | The address advertised to peers | On each start that detects it |
//! | `leave-requested` | A request to leave the group on shutdown | By the uninstaller |
//! | `left-group` | The ID of an agent that has left its group | On leaving; the next start enrolls again |
//!
//! The directory has mode 0700 and its files have mode 0600. On Windows, the files inherit the
//! directory's ACL. Files are replaced atomically, so a crash leaves either the old or the new
//! version.

pub(crate) mod cert_renewal;
pub mod enroll;
pub mod enrollment_client;
pub(crate) mod uninstall_guard;

use std::{
    fmt, fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use warren_agent_records::time::unix_ms;
use warren_core::{
    group::instance::AgentInstance,
    id::{AgentId, GroupId},
    message_formatting::error_chain,
};
use warren_group::Group;
use warren_identity::{
    IdentityError, KeyError, PeerIdentity, PrivateKey, SwappableKey, TlsError, TrustStore,
    Validity,
    owner_only_file::{self, KeyFileError},
    permissions, tls,
};
use warren_net::{block_in_place, offload};

use crate::timeouts::IdentityTimeouts;

const KEY_FILE: &str = "agent.key";
const CERTIFICATE_FILE: &str = "agent.crt";
const CA_BUNDLE_FILE: &str = "ca-bundle.pem";
pub(crate) const IDS_FILE: &str = "agent.json";
const INSTANCE_FILE: &str = "boot-id";
const REVOCATIONS_FILE: &str = "agent.revocations";
const PEER_PORT_FILE: &str = "peer.port";
const PEER_ADDRESS_FILE: &str = "peer.address";
const LEFT_GROUP_FILE: &str = "left-group";
const PENDING_APPROVAL_FILE: &str = "pending-approval";
/// The name of a file in the data directory that makes the agent leave its group permanently,
/// provided that the agent stops within five minutes of the file's creation.
pub const LEAVE_REQUEST_FILE: &str = "leave-requested";
/// How long a leave request stays valid. A later stop, such as a reboot, is unrelated to the
/// request.
const LEAVE_REQUEST_TTL: Duration = Duration::from_secs(300);

/// The agent's identity could not be loaded or stored.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StoredIdentityError {
    #[error("failed to {action} `{}`", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("identity file `{}` is corrupt (restore it, or clear the data directory and enroll again)", path.display())]
    CorruptIds {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error("identity file `{}` is missing; restore it, or clear the data directory and enroll again", path.display())]
    Missing { path: PathBuf },
    #[error(
        "the data directory is inconsistent: the certificate belongs to {found}, but `agent.json` belongs to {expected}"
    )]
    AgentMismatch { found: AgentId, expected: AgentId },
    #[error("invalid agent certificate")]
    Certificate(#[from] IdentityError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error("failed to load the agent certificate or its CA certificates")]
    Tls(#[from] TlsError),
}

impl StoredIdentityError {
    fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

/// The IDs that the gateway assigned at enrollment, stored in `agent.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentIds {
    pub agent: AgentId,
    pub group: GroupId,
    /// The group's name at enrollment. It is for display only, because the group may have been
    /// renamed since.
    pub group_name: String,
}

/// A certificate and CA bundle issued by a gateway, in PEM format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IssuedCertificate {
    pub(crate) certificate: String,
    pub(crate) bundle: String,
}

/// The agent's data directory.
#[derive(Debug, Clone)]
pub struct DataDir(PathBuf);

#[allow(clippy::disallowed_methods, reason = "blocking API")]
impl DataDir {
    /// Creates the directory if necessary, and restricts it to its owner.
    pub fn open(path: &Path) -> Result<Self, StoredIdentityError> {
        permissions::create_private_dir(path)
            .map_err(|source| StoredIdentityError::io("create", path, source))?;

        // This fails on a read-only disk. The mode of each secret file is checked when it is read.
        warn_if_not_saved(
            permissions::restrict_dir_to_owner(path)
                .map_err(|source| StoredIdentityError::io("set permissions on", path, source)),
        );

        Ok(Self(path.to_owned()))
    }

    /// Opens the directory for inspection, without creating it or changing its permissions.
    pub fn open_read_only(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Checks that new files can be written in the directory.
    pub(crate) fn check_writable(&self) -> io::Result<()> {
        owner_only_file::check_dir_writable(&self.0)
    }

    /// Returns whether the agent has left its group permanently. If so, the next start enrolls
    /// again.
    pub fn has_left_group(&self) -> bool {
        self.path(LEFT_GROUP_FILE).exists()
    }

    /// Loads the private key, or generates and stores one. A retried enrollment therefore uses the
    /// same key.
    pub(crate) fn load_or_create_key(&self) -> Result<PrivateKey, StoredIdentityError> {
        let path = self.path(KEY_FILE);
        if let Some(key) = PrivateKey::load(&path)? {
            return Ok(key);
        }

        let key = PrivateKey::generate()?;
        key.save(&path)?;
        Ok(key)
    }

    /// Loads the stored identity, or returns `None` if the agent is not enrolled.
    pub fn load_identity(
        &self,
        ca: Option<&str>,
    ) -> Result<Option<AgentIdentity>, StoredIdentityError> {
        let Some(ids) = self.load_ids()? else {
            return Ok(None);
        };

        let key_path = self.path(KEY_FILE);
        let key =
            PrivateKey::load(&key_path)?.ok_or(StoredIdentityError::Missing { path: key_path })?;
        let issued = self.load_certificate()?;

        let identity = AgentIdentity {
            certificate: SwappableKey::new(&issued.certificate, key.to_rustls())?,
            peer_cas: TrustStore::from_pem(&issued.bundle)?,
            gateway_cas: TrustStore::new(tls::gateway_roots(ca, Some(&issued.bundle))?)?,
            ca_revocations: CaRevocations::default(),
            ca: ca.map(str::to_owned),
            data_dir: self.clone(),
            unsaved: Mutex::default(),
            saving: Mutex::default(),
            ids,
            key,
            timeouts: IdentityTimeouts::DEFAULT,
        };

        identity.check_agent_id(&identity.certificate, SystemTime::now())?;
        Ok(Some(identity))
    }

    /// Stores a new identity.
    pub(crate) fn store_identity(
        &self,
        ids: &AgentIds,
        issued: &IssuedCertificate,
    ) -> Result<(), StoredIdentityError> {
        self.store_certificate(issued)?;
        let path = self.path(IDS_FILE);
        let text =
            serde_json::to_vec_pretty(ids).map_err(|source| StoredIdentityError::CorruptIds {
                path: path.clone(),
                source,
            })?;

        Ok(owner_only_file::write_private(&path, &text)?)
    }

    /// Returns the peer port that an earlier start chose.
    pub(crate) fn last_peer_port(&self) -> Option<u16> {
        self.read_line(PEER_PORT_FILE)
    }

    pub(crate) fn store_peer_port(&self, port: u16) {
        warn_if_not_saved(self.write_line(PEER_PORT_FILE, port));
    }

    /// Returns the peer address that was last advertised.
    pub(crate) fn last_peer_address(&self) -> Option<IpAddr> {
        self.read_line(PEER_ADDRESS_FILE)
    }

    pub(crate) fn store_peer_address(&self, address: IpAddr) -> Result<(), StoredIdentityError> {
        self.write_line(PEER_ADDRESS_FILE, address)
    }

    /// Returns this process's place in the history of the directory, and stores it. If that fails,
    /// the agent still runs, and gateways report its next start as a restore unless
    /// [`Self::save_instance`] succeeds.
    pub(crate) fn next_instance(&self, now: SystemTime, random: u64) -> AgentInstance {
        let last = self.last_instance();
        let instance = AgentInstance::after(last, unix_ms(now), random);
        warn_if_not_saved(self.save_instance(&instance));
        instance
    }

    /// Returns the instance of a process that a hot restart has started, which is that of its
    /// predecessor.
    pub(crate) fn inherited_instance(&self, boot_id: u64) -> AgentInstance {
        match self.last_instance() {
            Some(last) if last.boot_id == boot_id => last,
            // The predecessor could not store it.
            last => AgentInstance {
                boot_id,
                ..AgentInstance::after(last, 0, 0)
            },
        }
    }

    fn last_instance(&self) -> Option<AgentInstance> {
        self.read_line(INSTANCE_FILE)
    }

    /// Stores this process's place in the history of the directory, unless it is already stored.
    pub(crate) fn save_instance(
        &self,
        instance: &AgentInstance,
    ) -> Result<(), StoredIdentityError> {
        let is_saved = fs::read_to_string(self.path(INSTANCE_FILE))
            .is_ok_and(|text| text.trim() == instance.to_string());
        if is_saved {
            Ok(())
        } else {
            self.write_line(INSTANCE_FILE, instance)
        }
    }

    /// Writes the pending-approval message for `doctor` and the installer to read, or removes it if
    /// `message` is `None`.
    pub(crate) fn set_pending_approval(
        &self,
        message: Option<&str>,
    ) -> Result<(), StoredIdentityError> {
        if let Some(message) = message {
            return self.write_line(PENDING_APPROVAL_FILE, message);
        }

        let path = self.path(PENDING_APPROVAL_FILE);
        remove_if_present(&path).map_err(|source| StoredIdentityError::io("remove", &path, source))
    }

    /// Returns the pending-approval message, if enrollment is waiting for an operator.
    pub fn pending_approval(&self) -> Option<String> {
        let text = fs::read_to_string(self.path(PENDING_APPROVAL_FILE)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Removes the leave request file, and returns whether it was present and still valid.
    pub(crate) fn take_leave_request(&self, now: SystemTime) -> Result<bool, StoredIdentityError> {
        let path = self.path(LEAVE_REQUEST_FILE);
        let requested_at = fs::symlink_metadata(&path).and_then(|metadata| metadata.modified());
        match requested_at.and_then(|requested_at| fs::remove_file(&path).map(|()| requested_at)) {
            // If the clock was set back, the request's age is unknown, so the agent stays.
            Ok(requested_at) => Ok(now
                .duration_since(requested_at)
                .is_ok_and(|ago| ago <= LEAVE_REQUEST_TTL)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(StoredIdentityError::io("remove", &path, source)),
        }
    }

    /// Records that the agent has left its group permanently. Its key must not be reused, because
    /// the gateway would assign it the same ID again.
    pub(crate) fn mark_left_group(&self, agent: AgentId) -> Result<(), StoredIdentityError> {
        self.write_line(LEFT_GROUP_FILE, agent)
    }

    /// If the agent has left its group, deletes its identity and Raft log and returns its ID. The
    /// marker is removed last, so the next start finishes the job after a crash.
    pub(crate) fn delete_identity_if_left_group(
        &self,
    ) -> Result<Option<String>, StoredIdentityError> {
        let path = self.path(LEFT_GROUP_FILE);
        let left = match fs::read_to_string(&path) {
            Ok(left) => left.trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(StoredIdentityError::io("read", &path, source)),
        };

        self.delete_agent_state().map_err(|source| {
            StoredIdentityError::io("remove the previous agent's state from", &self.0, source)
        })?;
        Ok(Some(left))
    }

    /// Deletes the Raft log, the identity and finally the marker.
    fn delete_agent_state(&self) -> io::Result<()> {
        Group::delete_log(&self.0)?;

        for name in [
            IDS_FILE,
            KEY_FILE,
            CERTIFICATE_FILE,
            REVOCATIONS_FILE,
            CA_BUNDLE_FILE,
            PENDING_APPROVAL_FILE,
            LEFT_GROUP_FILE,
        ] {
            remove_if_present(&self.path(name))?;
        }
        Ok(())
    }

    fn load_certificate(&self) -> Result<IssuedCertificate, StoredIdentityError> {
        Ok(IssuedCertificate {
            certificate: self.read_file(CERTIFICATE_FILE)?,
            bundle: self.read_file(CA_BUNDLE_FILE)?,
        })
    }

    fn store_certificate(&self, issued: &IssuedCertificate) -> Result<(), StoredIdentityError> {
        // Write the CA bundle first: the certificate is useless without it.
        owner_only_file::write_private(&self.path(CA_BUNDLE_FILE), issued.bundle.as_bytes())?;
        Ok(owner_only_file::write_private(
            &self.path(CERTIFICATE_FILE),
            issued.certificate.as_bytes(),
        )?)
    }

    fn load_ids(&self) -> Result<Option<AgentIds>, StoredIdentityError> {
        let path = self.path(IDS_FILE);
        let Some(text) = owner_only_file::read_private(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| StoredIdentityError::CorruptIds { path, source })
    }

    fn read_file(&self, name: &str) -> Result<String, StoredIdentityError> {
        let path = self.path(name);
        fs::read_to_string(&path).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => StoredIdentityError::Missing { path },
            _ => StoredIdentityError::io("read", &path, source),
        })
    }

    /// Returns the value that [`Self::write_line`] has stored, if the file is readable and valid.
    fn read_line<T: FromStr>(&self, name: &str) -> Option<T> {
        fs::read_to_string(self.path(name))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    fn write_line(&self, name: &str, value: impl fmt::Display) -> Result<(), StoredIdentityError> {
        Ok(owner_only_file::write_private(
            &self.path(name),
            format!("{value}\n").as_bytes(),
        )?)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.0
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

/// Logs the failure of a write that the agent can run without.
pub(crate) fn warn_if_not_saved<T>(result: Result<T, StoredIdentityError>) {
    if let Err(error) = result {
        tracing::warn!(
            error = error_chain(&error),
            "failed to update the data directory, continuing"
        );
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub(crate) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Signals that a trusted CA was revoked, which ends every connection that it may have
/// authenticated. A planned rotation revokes nothing. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct CaRevocations(Arc<Mutex<CancellationToken>>);

impl CaRevocations {
    /// Returns a token that the next revocation cancels. Call this before the handshake, because
    /// the other side can stall after its certificate has been verified.
    pub(crate) fn subscribe(&self) -> CancellationToken {
        self.0.lock().child_token()
    }

    fn notify(&self) {
        std::mem::take(&mut *self.0.lock()).cancel();
    }
}

/// An enrolled agent's TLS identity. The certificate and CA bundle can be replaced without
/// affecting established connections, unless the bundle revokes a trusted CA.
#[derive(Debug)]
pub struct AgentIdentity {
    pub ids: AgentIds,
    /// The agent's certificate and key.
    pub certificate: Arc<SwappableKey>,
    /// The CA certificates that verify peers.
    pub peer_cas: Arc<TrustStore>,
    /// The CA certificates that verify gateways.
    pub gateway_cas: Arc<TrustStore>,
    pub(crate) ca_revocations: CaRevocations,
    key: PrivateKey,
    ca: Option<String>,
    data_dir: DataDir,
    /// The certificate in use, until it is written to the data directory.
    unsaved: Mutex<Option<IssuedCertificate>>,
    /// Orders the writes. Only blocking threads take it.
    saving: Mutex<()>,
    timeouts: IdentityTimeouts,
}

impl AgentIdentity {
    /// Creates a DER-encoded certificate signing request for this agent's key.
    pub(crate) fn create_csr(&self) -> Result<Vec<u8>, StoredIdentityError> {
        Ok(self.key.csr_der()?)
    }

    pub fn validity(&self) -> Result<Validity, StoredIdentityError> {
        Ok(self.certificate.validity()?)
    }

    /// Uses a renewed certificate for new handshakes, without storing it yet. A certificate for
    /// another agent or key is rejected, and nothing changes.
    pub(crate) async fn replace_certificate(
        &self,
        issued: &IssuedCertificate,
    ) -> Result<(), StoredIdentityError> {
        self.use_certificate(issued).await?;
        *self.unsaved.lock() = Some(issued.clone());
        Ok(())
    }

    /// Uses the stored certificate, which this process's successor may have renewed.
    pub(crate) async fn reload_certificate(&self) -> Result<(), StoredIdentityError> {
        let data_dir = self.data_dir.clone();
        let stored = offload!(data_dir.load_certificate()).await?;
        self.use_certificate(&stored).await
    }

    /// Adopts each CA revocation that this process's successors store. Never returns.
    pub(crate) async fn follow_stored_revocations(&self) {
        loop {
            let data_dir = self.data_dir.clone();
            if let Ok(stored) = offload!(data_dir.load_certificate()).await
                && self.trusts_ca_revoked_by(&stored.bundle)
                && let Err(error) = self.use_certificate(&stored).await
            {
                warren_net::sampled!(
                    warn,
                    error = error_chain(&error),
                    "failed to load the new CA, retrying"
                );
            }
            sleep(self.timeouts.bundle_poll_interval).await;
        }
    }

    fn trusts_ca_revoked_by(&self, bundle: &str) -> bool {
        let trusted = self.gateway_cas.roots();
        trusted
            .roots
            .iter()
            .any(|root| tls::is_revoked(root, bundle))
    }

    async fn use_certificate(&self, issued: &IssuedCertificate) -> Result<(), StoredIdentityError> {
        let ca = self.ca.clone();
        let bundle = issued.bundle.clone();
        let gateways = offload!(tls::gateway_roots(ca.as_deref(), Some(&bundle))).await?;

        let peers = tls::roots_from_pem(&issued.bundle)?;
        let renewed = SwappableKey::new(&issued.certificate, self.key.to_rustls())?;
        self.check_agent_id(&renewed, SystemTime::now())?;
        let is_revocation = self.trusts_ca_revoked_by(&issued.bundle);

        self.peer_cas.swap(peers)?;
        self.gateway_cas.swap(gateways)?;
        self.certificate
            .swap(&issued.certificate, self.key.to_rustls())?;

        if is_revocation {
            tracing::warn!("the gateway's previous CA was revoked, closing all connections");
            self.ca_revocations.notify();
        }
        Ok(())
    }

    /// Stores the certificate if the disk allows it. Otherwise, the disk monitor does so later.
    pub(crate) async fn try_save_certificate(self: Arc<Self>) {
        match timeout(self.timeouts.save, offload!(self.save_certificate())).await {
            Ok(saved) => warn_if_not_saved(saved),
            Err(_) => tracing::warn!("timed out storing the certificate, continuing"),
        }
    }

    /// Stores the certificate in use, unless it is already stored.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(crate) fn save_certificate(&self) -> Result<(), StoredIdentityError> {
        let _saving = self.saving.lock();
        let unsaved = self.unsaved.lock().clone();
        if let Some(issued) = unsaved {
            self.data_dir.store_certificate(&issued)?;
            self.unsaved.lock().take_if(|latest| *latest == issued);
        }
        Ok(())
    }

    /// Makes the agent's next start discard this identity and enroll again.
    pub(crate) fn abandon(&self) -> Result<(), StoredIdentityError> {
        block_in_place!(self.data_dir.mark_left_group(self.ids.agent))
    }

    pub(crate) fn revocations_path(&self) -> PathBuf {
        self.data_dir.path(REVOCATIONS_FILE)
    }

    /// Checks that the certificate names this agent. An expired one is accepted, so that the agent
    /// can still open its Raft log and re-enroll.
    fn check_agent_id(
        &self,
        certificate: &SwappableKey,
        now: SystemTime,
    ) -> Result<(), StoredIdentityError> {
        let found = match PeerIdentity::from_leaf(&certificate.leaf(), now) {
            Ok(peer) => peer.agent,
            Err(
                IdentityError::Expired { agent, .. } | IdentityError::NotYetValid { agent, .. },
            ) => agent,
            Err(error) => return Err(error.into()),
        };
        if found == self.ids.agent {
            Ok(())
        } else {
            Err(StoredIdentityError::AgentMismatch {
                found,
                expected: self.ids.agent,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt, time::UNIX_EPOCH};

    use warren_identity::{AgentCsr, CertificateAuthority};

    use super::*;

    fn agent_ids(number: u64) -> AgentIds {
        let group = GroupId::from_random(1);
        AgentIds {
            agent: AgentId::from_random(number),
            group,
            group_name: "site".into(),
        }
    }

    fn issue(authority: &CertificateAuthority, ids: &AgentIds, csr: &[u8]) -> IssuedCertificate {
        let request = AgentCsr::parse(csr).unwrap();
        let lifetime = Duration::from_secs(3_600);
        let now = SystemTime::now();
        let issued = authority
            .issue_agent(&request, ids.group, ids.agent, now, lifetime)
            .unwrap();
        IssuedCertificate {
            certificate: issued.pem,
            bundle: authority.bundle_pem(),
        }
    }

    #[tokio::test]
    async fn identity_is_stored_and_renewed() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(&temp.path().join("deep/data")).unwrap();
        let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
        let ca = authority.bundle_pem();
        assert!(data_dir.load_identity(Some(&ca)).unwrap().is_none());
        let csr = data_dir.load_or_create_key().unwrap().csr_der().unwrap();
        data_dir
            .store_identity(&agent_ids(7), &issue(&authority, &agent_ids(7), &csr))
            .unwrap();

        let identity = data_dir.load_identity(Some(&ca)).unwrap().unwrap();
        assert_eq!(identity.ids, agent_ids(7));
        let before = identity.certificate.leaf();
        let renewed = issue(&authority, &agent_ids(7), &identity.create_csr().unwrap());
        identity.replace_certificate(&renewed).await.unwrap();
        identity.save_certificate().unwrap();
        assert_ne!(identity.certificate.leaf(), before);
        let reloaded = data_dir.load_identity(Some(&ca)).unwrap().unwrap();
        assert_eq!(reloaded.certificate.leaf(), identity.certificate.leaf());
        let mode = fs::metadata(data_dir.path("agent.crt"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn boot_id_increases_despite_clock_changes() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let now = UNIX_EPOCH + Duration::from_millis(1_800_000_000_000);
        let first = data_dir.next_instance(now, u64::MAX).boot_id;
        let second = data_dir
            .next_instance(now - Duration::from_secs(3_600), 0)
            .boot_id;
        assert!(second > first, "the clock was set back");
        let later = data_dir
            .next_instance(now + Duration::from_secs(1), 0)
            .boot_id;
        assert!(later > second);
        // An older copy of the data directory that starts later still gets a greater ID.
        fs::write(data_dir.path("boot-id"), first.to_string()).unwrap();
        assert!(
            data_dir
                .next_instance(now + Duration::from_secs(2), 0)
                .boot_id
                > later
        );
    }

    #[test]
    fn leaving_group_clears_identity_and_key() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        assert_eq!(data_dir.delete_identity_if_left_group().unwrap(), None);
        let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
        let csr = data_dir.load_or_create_key().unwrap().csr_der().unwrap();
        data_dir
            .store_identity(&agent_ids(7), &issue(&authority, &agent_ids(7), &csr))
            .unwrap();
        data_dir.store_peer_port(7_400);
        fs::write(data_dir.path("group.redb"), "its log").unwrap();
        let left = data_dir
            .load_identity(Some(&authority.bundle_pem()))
            .unwrap()
            .unwrap()
            .ids
            .agent;
        data_dir.mark_left_group(left).unwrap();

        assert_eq!(
            data_dir.delete_identity_if_left_group().unwrap(),
            Some(left.to_string())
        );
        assert!(
            data_dir
                .load_identity(Some(&authority.bundle_pem()))
                .unwrap()
                .is_none()
        );
        assert!(!data_dir.path("group.redb").exists());
        assert_ne!(
            data_dir.load_or_create_key().unwrap().csr_der().unwrap(),
            csr
        );
        assert_eq!(data_dir.last_peer_port(), Some(7_400));
        assert_eq!(data_dir.delete_identity_if_left_group().unwrap(), None);
    }

    #[test]
    fn leave_request_is_consumed_once() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let request_file = temp.path().join(LEAVE_REQUEST_FILE);
        assert!(!data_dir.take_leave_request(SystemTime::now()).unwrap());
        fs::write(&request_file, "").unwrap();
        assert!(data_dir.take_leave_request(SystemTime::now()).unwrap());
        assert!(!data_dir.take_leave_request(SystemTime::now()).unwrap());
    }

    #[test]
    fn stale_leave_request_is_ignored() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let request_file = temp.path().join(LEAVE_REQUEST_FILE);
        for (later, is_valid) in [(0, true), (299, true), (301, false), (86_400, false)] {
            fs::write(&request_file, "").unwrap();
            let requested_at = fs::metadata(&request_file).unwrap().modified().unwrap();
            let now = requested_at + Duration::from_secs(later);
            assert_eq!(
                data_dir.take_leave_request(now).unwrap(),
                is_valid,
                "{later} s later"
            );
            assert!(!request_file.exists());
        }
        fs::write(&request_file, "").unwrap();
        assert!(
            !data_dir.take_leave_request(UNIX_EPOCH).unwrap(),
            "from the future"
        );
    }

    #[tokio::test]
    async fn mismatched_certificate_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
        let csr = data_dir.load_or_create_key().unwrap().csr_der().unwrap();
        data_dir
            .store_identity(&agent_ids(7), &issue(&authority, &agent_ids(7), &csr))
            .unwrap();
        let identity = data_dir
            .load_identity(Some(&authority.bundle_pem()))
            .unwrap()
            .unwrap();
        let before = identity.certificate.leaf();
        let other_agent = issue(&authority, &agent_ids(8), &csr);
        assert!(matches!(
            identity.replace_certificate(&other_agent).await,
            Err(StoredIdentityError::AgentMismatch { .. })
        ));
        let other_key = issue(
            &authority,
            &agent_ids(7),
            &PrivateKey::generate().unwrap().csr_der().unwrap(),
        );
        assert!(matches!(
            identity.replace_certificate(&other_key).await,
            Err(StoredIdentityError::Tls(_))
        ));
        assert_eq!(identity.certificate.leaf(), before);
        fs::remove_file(data_dir.path("agent.crt")).unwrap();
        assert!(matches!(
            data_dir.load_identity(None),
            Err(StoredIdentityError::Missing { .. })
        ));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn renewals_leave_the_worker_on_its_thread() {
        let site = crate::testing::TestSite::new();
        let identity = site.create_identity(1, 1);
        let csr = identity.create_csr().unwrap();
        let renewed = site.issue_certificate(&csr, identity.ids.group, identity.ids.agent);

        let renewals = tokio::spawn(async move {
            let worker = std::thread::current().id();
            for _ in 0..100 {
                identity.replace_certificate(&renewed).await.unwrap();
                tokio::task::yield_now().await;
                assert_eq!(std::thread::current().id(), worker);
            }
        });
        renewals.await.unwrap();
    }

    #[tokio::test]
    #[allow(clippy::await_holding_lock, reason = "simulates a stalled write")]
    async fn renewal_takes_effect_while_the_disk_is_stalled() {
        let site = crate::testing::TestSite::new();
        let identity = site.create_identity(1, 1);
        let before = identity.certificate.leaf();
        let csr = identity.create_csr().unwrap();
        let renewed = site.issue_certificate(&csr, identity.ids.group, identity.ids.agent);
        let stalled = identity.saving.lock();
        identity.replace_certificate(&renewed).await.unwrap();
        identity.clone().try_save_certificate().await;
        assert_ne!(identity.certificate.leaf(), before);
        assert_ne!(identity.data_dir.load_certificate().unwrap(), renewed);
        drop(stalled);
        identity.save_certificate().unwrap();
        assert_eq!(identity.data_dir.load_certificate().unwrap(), renewed);
    }
}
