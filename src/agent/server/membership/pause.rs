//! Carries out `warren agent pause` and `resume`, and shares pauses with the group. See
//! [`warren_core::group::pause`].
//!
//! The command creates an empty file in the data directory, which works across users, in a
//! container and on a full disk. The agent removes the file once it has stored the result.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};
use warren_agent_config::{AgentConfig, ReloadableConfig};
use warren_agent_records::audit_log::{AuditEntry, AuditLog};
use warren_core::{
    condition::ConditionKind,
    group::{
        pause::{PauseLedger, PauseNotice},
        state::{GroupCommand, RequestId},
        view::GroupView,
    },
    id::GroupId,
    message_formatting::error_chain,
    timeouts,
};
use warren_group::{Group, current_view};
use warren_identity::owner_only_file;
use warren_net::{conditions::ProcessConditions, offload};

use crate::directory_watch::DirectoryWatch;
use crate::identity::remove_if_present;

const STATE_FILE: &str = "agent.pause";
const REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the site's admin asks the agent to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseRequest {
    Pause,
    Resume,
}

/// What an agent has stored about pauses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseState {
    pub ledger: PauseLedger,
    /// The names of the other members that have not followed this agent's latest pause, or its end.
    pub unconfirmed: Vec<String>,
}

/// The task that owns the agent's [`PauseState`].
#[derive(Debug)]
pub(crate) struct PauseTask {
    data_dir: PathBuf,
    name: String,
    group_id: GroupId,
    group: Group,
    config: watch::Receiver<Arc<ReloadableConfig>>,
    conditions: ProcessConditions,
    audit_log: AuditLog,
    pub(crate) is_paused: watch::Sender<bool>,
    state: PauseState,
    /// What the data directory has. It lags behind `state` while the disk is unwritable.
    stored: PauseState,
    /// The request that has been applied, but whose file is still there.
    applied: Option<PauseRequest>,
    /// Held while the files are in use. A hot restart holds it to leave them to the successor.
    pub(crate) files_lock: Arc<Mutex<()>>,
}

impl PauseRequest {
    /// Leaves the request for the agent, in place of any earlier one. A stopped agent follows it
    /// before it serves.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub fn submit(self, data_dir: &Path) -> io::Result<()> {
        // This does not follow a link, which the agent's user could have left for root.
        match fs::File::create_new(self.path(data_dir)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let opposite = if self == Self::Pause {
            Self::Resume
        } else {
            Self::Pause
        };
        remove_if_present(&opposite.path(data_dir))
    }

    /// Returns the request that the agent has not completed yet.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub fn pending(data_dir: &Path) -> Option<Self> {
        [Self::Pause, Self::Resume]
            .into_iter()
            .find(|request| request.path(data_dir).exists())
    }

    fn path(self, data_dir: &Path) -> PathBuf {
        data_dir.join(match self {
            Self::Pause => "agent.pause-requested",
            Self::Resume => "agent.resume-requested",
        })
    }
}

impl PauseState {
    /// Reads the state from an agent's data directory. An agent that was never paused has the
    /// default state.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub fn load(data_dir: &Path) -> io::Result<Self> {
        match fs::read(data_dir.join(STATE_FILE)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn store(&self, data_dir: &Path) -> io::Result<()> {
        owner_only_file::write_private(&data_dir.join(STATE_FILE), &serde_json::to_vec(self)?)
            .map_err(io::Error::other)
    }
}

impl PauseTask {
    /// Loads the saved pause, and applies any request that was made while the agent was stopped.
    pub(crate) fn load(
        config: &AgentConfig,
        live: watch::Receiver<Arc<ReloadableConfig>>,
        group_id: GroupId,
        group: Group,
        conditions: ProcessConditions,
        audit_log: AuditLog,
    ) -> io::Result<Self> {
        let stored = PauseState::load(&config.data_dir)?;

        let mut task = Self {
            data_dir: config.data_dir.clone(),
            name: config.name.clone(),
            group_id,
            group,
            config: live,
            conditions,
            audit_log,
            is_paused: watch::Sender::new(false),
            state: stored.clone(),
            stored,
            applied: None,
            files_lock: Arc::default(),
        };
        task.update(PauseRequest::pending(&config.data_dir));
        Ok(task)
    }

    /// Follows requests and the group.
    pub(crate) async fn run(mut self) {
        let (notice_tx, notice) = watch::channel(self.state.ledger.notice().clone());
        let publishing = publish_whenever_needed(self.group.clone(), notice);
        let mut views = self.group.watch_view();
        let mut requests = DirectoryWatch::new(&self.data_dir, REQUEST_POLL_INTERVAL).await;

        let following = async {
            loop {
                let files = self.files_lock.clone().lock_owned().await;
                let dir = self.data_dir.clone();
                let request = offload!(PauseRequest::pending(&dir)).await;
                let seen = views.borrow_and_update().state.clone();
                self.update(request);

                let notice = self.state.ledger.notice();
                if *notice_tx.borrow() != *notice {
                    notice_tx.send_replace(notice.clone());
                }

                self.store_and_confirm(request).await;
                drop(files);

                // A command creates its file before it removes the opposite one.
                let must_retry = request.is_some() || self.state != self.stored;
                let group_changed = views.wait_for(|view| {
                    view.state.pause_notices != seen.pause_notices
                        || view.state.members != seen.members
                });
                tokio::select! {
                    () = requests.changed() => {}
                    () = sleep(REQUEST_POLL_INTERVAL), if must_retry => {}
                    Ok(_) = group_changed => {}
                }
            }
        };

        tokio::select! {
            () = following => {}
            () = publishing => {}
        }
    }

    /// Applies the group's notices and `request`, and tells the rest of the agent.
    fn update(&mut self, request: Option<PauseRequest>) {
        let view = current_view(&self.group);
        // Notices come first, so that a request sees the pauses of the other members.
        self.state.ledger.merge(view.state.pause_notices.values());
        // A request's file stays until the result is stored, but it must be applied only once.
        let is_new = self.applied != request;
        self.applied = request;
        if is_new && let Some(request) = request {
            self.apply_request(request);
        }
        self.state.unconfirmed = list_unconfirmed(&view, self.state.ledger.notice());
        self.announce();
    }

    fn apply_request(&mut self, request: PauseRequest) {
        let site_key = self.config.borrow().secrets.site_key.clone();
        let derive_key = |nonce: &str| {
            site_key
                .as_ref()
                .map(|key| key.derive_pause_key(self.group_id, nonce))
        };
        match request {
            PauseRequest::Pause => {
                self.audit_log.record(AuditEntry::PauseRequested);
                let nonce = random_text();
                let key = derive_key(&nonce).unwrap_or_else(random_text);
                self.state.ledger.pause(&self.name, nonce, key);
            }
            PauseRequest::Resume => {
                self.audit_log.record(AuditEntry::ResumeRequested);
                self.state.ledger.resume(derive_key);
            }
        }
    }

    /// Tells the rest of the agent whether the site is paused, and audits a change.
    fn announce(&self) {
        let paused_at = self.state.ledger.current().map(|pause| pause.agent.clone());
        let detail = paused_at.as_ref().map(|agent| format!("at agent {agent}"));
        self.conditions
            .set(ConditionKind::Paused, detail.as_deref());
        if *self.is_paused.borrow() == paused_at.is_some() {
            return;
        }
        self.is_paused.send_replace(paused_at.is_some());
        self.audit_log.record(match paused_at {
            Some(at_agent) => AuditEntry::Paused { at_agent },
            None => AuditEntry::Resumed,
        });
    }

    /// Stores the state if it has changed, and then removes `request`. The next round retries after
    /// a failure.
    async fn store_and_confirm(&mut self, request: Option<PauseRequest>) {
        if self.state == self.stored && request.is_none() {
            return;
        }

        let state = self.state.clone();
        let dir = self.data_dir.clone();
        let storing = offload!({
            let stored = state.store(&dir);

            // If storing failed, keep a pause request, so that a restart pauses again. Never keep a
            // resume request, which would end a later pause.
            if let Some(request) = request
                && (stored.is_ok() || request == PauseRequest::Resume)
            {
                remove_if_present(&request.path(&dir))?;
            }
            stored
        });

        match storing.await {
            Ok(()) => {
                self.stored = self.state.clone();
                self.applied = None;
            }
            Err(error) => {
                warren_net::sampled!(
                    warn,
                    error = error_chain(&error),
                    "failed to store the pause, retrying"
                )
            }
        }
    }
}

/// Returns the names of the other members whose notices do not follow `own`.
fn list_unconfirmed(view: &GroupView, own: &PauseNotice) -> Vec<String> {
    let none = PauseNotice::default();
    let mut names = Vec::new();
    for (id, member) in view.state.members.iter() {
        let notice = view.state.pause_notices.get(id).unwrap_or(&none);
        if *id != view.me && !own.is_followed_by(notice) {
            names.push(member.name.clone());
        }
    }
    names
}

/// Proposes this agent's notice whenever the group's state lacks it, as it does after a recovery.
async fn publish_whenever_needed(group: Group, mut notices: watch::Receiver<PauseNotice>) {
    let mut views = group.watch_view();
    loop {
        let notice = notices.borrow_and_update().clone();
        let view = views.borrow_and_update().clone();

        if view.quorum && view.state.members.contains_key(&view.me) && !is_published(&view, &notice)
        {
            let command = GroupCommand::Pause {
                member: view.me,
                notice,
            };
            let result = group
                .propose(RequestId(rand::random()), command, timeouts::PROPOSAL)
                .await;
            if !matches!(result, Ok(Ok(_))) {
                tracing::warn!("failed to tell the group about a pause or its end, retrying");
            }
            sleep(REQUEST_POLL_INTERVAL).await;
            continue;
        }

        drop(view);
        tokio::select! {
            Ok(()) = notices.changed() => {}
            Ok(()) = views.changed() => {}
            else => return,
        }
    }
}

fn is_published(view: &GroupView, notice: &PauseNotice) -> bool {
    view.state
        .pause_notices
        .get(&view.me)
        .map_or(notice.is_empty(), |published| published == notice)
}

fn random_text() -> String {
    format!("{:032x}", rand::random::<u128>())
}
