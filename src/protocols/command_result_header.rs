//! The part of a command's HTTP response that the gateway reads.

use hyper::header::HeaderName;

/// Reports which command ran and how it ended, for the access log. Streamed responses send it as a
/// trailer.
pub const COMMAND_RESULT_HEADER: HeaderName = HeaderName::from_static("warren-command-result");
