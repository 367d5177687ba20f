//! The site's secrets and their policies.

mod account_limits;
mod login_outages;
mod password_rotation;
mod sealing;
mod secret_policy;
pub(crate) mod vault;
