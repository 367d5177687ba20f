//! Keeps one client's API requests from delaying other clients or sessions.

pub(crate) mod api_quotas;
pub(crate) mod api_threads;
mod document_workers;
pub(crate) mod preauth_limits;
pub(crate) mod request_account;
