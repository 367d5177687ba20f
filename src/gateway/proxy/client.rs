//! What every listener needs to identify a client and to refuse it.

pub mod address;
pub(crate) mod error_response;
pub mod info;
pub(crate) mod tcp_check;
