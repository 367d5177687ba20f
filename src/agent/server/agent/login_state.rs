//! Connects the state of this process's logins (see [`warren_net::logins`]) to the data directory,
//! the group and the agent's status.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join3};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_core::{condition::ConditionKind, id::AgentId};
use warren_group::Group;
use warren_identity::owner_only_file;
use warren_net::{
    conditions::ProcessConditions,
    logins::{self, AccountKind, PeerExchange},
    offload, sampled,
    tick::sleep_until_tick,
};

use crate::directory_watch::DirectoryWatch;

const STATE_FILE: &str = "agent.logins";
/// An empty file with which `warren doctor` says that the proxy has accepted the password.
const PROXY_RETRY_FILE: &str = "agent.logins-retry";
/// Minimum time between two writes, since callers can cause failures at any rate.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the stored state, and keeps it and the status up to date until the result is dropped.
///
/// This starts before enrollment, which may have to log in to a proxy.
pub(super) async fn start(data_dir: &Path, conditions: ProcessConditions) -> AbortOnDropHandle<()> {
    let path = data_dir.join(STATE_FILE);
    if let Err(error) = load(path.clone()).await {
        tracing::warn!(path = %path.display(), %error, "failed to read the counts of failed logins, starting over");
    }

    let data_dir = data_dir.to_owned();
    AbortOnDropHandle::new(tokio::spawn(async move {
        join3(
            save_changes(path),
            update_status(conditions),
            follow_retry_requests(&data_dir),
        )
        .await;
    }))
}

/// Makes this agent count its logins together with the other agents of `group`.
pub(super) fn share_with(group: &Group) {
    group.answer_logins_with(|peer, report| logins::answer_peer(peer, report).ok());
    logins::share_with(Arc::new(GroupExchange(group.clone())));
}

/// Makes the agent with this data directory try its proxy's password now, if that is suspended.
///
/// # Errors
///
/// Fails if the data directory is not writable.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn request_proxy_retry(data_dir: &Path) -> io::Result<()> {
    // Without this file, no agent has logged in from here.
    if !data_dir.join(STATE_FILE).exists() {
        return Ok(());
    }

    // This does not follow a link, which the agent's user could have left for root.
    match fs::File::create_new(data_dir.join(PROXY_RETRY_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

struct GroupExchange(Group);

impl PeerExchange for GroupExchange {
    fn exchange(
        &self,
        request: Vec<u8>,
        time_limit: Duration,
    ) -> BoxFuture<'_, Vec<(AgentId, Vec<u8>)>> {
        self.0.exchange_logins(request, time_limit)
    }
}

async fn load(path: PathBuf) -> io::Result<()> {
    match offload!(fs::read(path)).await {
        Ok(json) => Ok(logins::restore(&json)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

async fn save_changes(path: PathBuf) {
    loop {
        logins::wait_for_change().await;
        if let Err(error) = save(path.clone()).await {
            let error = &error as &dyn Error;
            sampled!(warn, error, "failed to save the counts of failed logins");
        }
        sleep(MIN_SAVE_INTERVAL).await;
    }
}

async fn save(path: PathBuf) -> io::Result<()> {
    let json = logins::snapshot()?;
    let written = offload!(owner_only_file::write_private(&path, &json)).await;
    written.map_err(io::Error::other)
}

async fn update_status(conditions: ProcessConditions) {
    loop {
        let suspension = logins::describe_suspension();
        conditions.set(ConditionKind::LoginsSuspended, suspension.as_deref());
        sleep_until_tick(STATUS_INTERVAL).await;
    }
}

async fn follow_retry_requests(data_dir: &Path) {
    let mut requests = DirectoryWatch::new(data_dir, STATUS_INTERVAL).await;
    loop {
        let path = data_dir.join(PROXY_RETRY_FILE);
        if offload!(fs::remove_file(path)).await.is_ok() {
            logins::request_attempts(AccountKind::Proxy, rand::random());
        }
        requests.changed().await;
    }
}
