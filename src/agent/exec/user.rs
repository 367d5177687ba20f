//! Looks up the user that a command runs as, and checks that the agent can switch to it.

use thiserror::Error;

use crate::command::User;

/// A command cannot run as the configured user.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UserError {
    #[cfg(unix)]
    #[error("user `{0}` does not exist on this host")]
    Unknown(String),
    #[cfg(unix)]
    #[error("the agent must run as root to run commands as user `{0}`")]
    NotRoot(String),
    #[cfg(not(unix))]
    #[error("running commands as another user is not supported on Windows")]
    Windows,
}

/// Looks up a user by name in the system's user database.
///
/// # Errors
///
/// Fails if the user does not exist.
#[cfg(unix)]
pub fn find_user(name: &str) -> Result<User, UserError> {
    use uzers::os::unix::UserExt;
    let found = uzers::get_user_by_name(name).ok_or_else(|| UserError::Unknown(name.to_owned()))?;
    let (id, group, home) = (found.uid(), found.primary_group_id(), found.home_dir().to_owned());
    Ok(User { name: name.to_owned(), id, group, home })
}

/// Checks that the agent can run a process as `user`.
///
/// `CAP_SETUID` is not accepted, because the command would inherit it and could become any user. Root loses
/// all capabilities when it switches.
#[cfg(unix)]
pub(crate) fn may_become(user: &User) -> Result<(), UserError> {
    let own = rustix::process::geteuid();
    if own.is_root() || own.as_raw() == user.id { Ok(()) } else { Err(UserError::NotRoot(user.name.clone())) }
}

/// Looks up a user by name.
///
/// # Errors
///
/// Always fails: commands cannot change users on Windows.
#[cfg(not(unix))]
pub fn find_user(_: &str) -> Result<User, UserError> {
    Err(UserError::Windows)
}

#[cfg(not(unix))]
pub(crate) fn may_become(_: &User) -> Result<(), UserError> {
    Err(UserError::Windows)
}
