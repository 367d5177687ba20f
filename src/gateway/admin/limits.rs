//! Keeps one client's API requests from delaying other clients or sessions.

pub(crate) mod api_quotas;
pub(crate) mod api_threads;
pub(crate) mod document_workers;
pub(crate) mod request_account;
