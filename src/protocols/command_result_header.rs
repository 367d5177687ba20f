//! The part of a command's HTTP response that the gateway reads.

use hyper::header::HeaderName;

/// Reports which command ran and how it ended, for the access log. Streamed responses send it as a
/// trailer.
pub const COMMAND_RESULT_HEADER: HeaderName = HeaderName::from_static("warren-command-result");

/// Gives a key to a call whose response is streamed. A response with that key in [`CANCEL_HEADER`]
/// cancels the call, if it is to the same caller and from the same resource.
pub const CANCEL_KEY_HEADER: HeaderName = HeaderName::from_static("warren-cancel-key");

/// Asks the gateway to cancel the call with this key, which any agent may be running.
pub const CANCEL_HEADER: HeaderName = HeaderName::from_static("warren-cancel");
