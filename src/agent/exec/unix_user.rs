//! Looks up the user that a command runs as, and checks that the agent can switch to it.

use thiserror::Error;

use crate::command_spec::UnixUser;

/// A command cannot run as the configured user.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UserError {
    #[cfg(unix)]
    #[error("user `{0}` does not exist on this host")]
    NotFound(String),
    #[cfg(unix)]
    #[error("the agent must run as root to run commands as user `{0}`")]
    NotRoot(String),
    #[cfg(not(unix))]
    #[error("running commands as another user is not supported on Windows")]
    Unsupported,
}

/// Looks up a user by name in the system's user database.
///
/// # Errors
///
/// Fails if the user does not exist.
#[cfg(unix)]
pub fn find_user(name: &str) -> Result<UnixUser, UserError> {
    use uzers::os::unix::UserExt;
    let entry =
        uzers::get_user_by_name(name).ok_or_else(|| UserError::NotFound(name.to_owned()))?;
    let uid = entry.uid();
    let gid = entry.primary_group_id();
    let home = entry.home_dir().to_owned();
    Ok(UnixUser {
        name: name.to_owned(),
        uid,
        gid,
        home,
    })
}

/// Checks that the agent can run a process as `user`.
///
/// `CAP_SETUID` is not accepted, because the command would inherit it and could become any user.
/// Root loses all capabilities when it switches.
#[cfg(unix)]
pub(crate) fn check_can_run_as(user: &UnixUser) -> Result<(), UserError> {
    let euid = rustix::process::geteuid();
    if euid.is_root() || euid.as_raw() == user.uid {
        Ok(())
    } else {
        Err(UserError::NotRoot(user.name.clone()))
    }
}

/// Looks up a user by name.
///
/// # Errors
///
/// Always fails: commands cannot change users on Windows.
#[cfg(not(unix))]
pub fn find_user(_: &str) -> Result<UnixUser, UserError> {
    Err(UserError::Unsupported)
}

#[cfg(not(unix))]
pub(crate) fn check_can_run_as(_: &UnixUser) -> Result<(), UserError> {
    Err(UserError::Unsupported)
}
