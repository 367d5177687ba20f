//! The commands that sign in, and that manage who has access.

pub(crate) mod ca;
pub(crate) mod callers;
pub(crate) mod contexts;
pub(crate) mod locks;
pub(crate) mod login;
pub(crate) mod tokens;
pub(crate) mod users;
pub(crate) mod whoami;
