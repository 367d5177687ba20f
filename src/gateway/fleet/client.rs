//! What every listener needs to identify a client and to refuse it.

pub mod address;
pub mod error_response;
pub mod info;
