//! Rejects changes that would leave a resource's port unprotected on the network, unless the user
//! has chosen that.
//!
//! The listeners enforce the same rule by keeping such a port closed, which also covers the
//! resources that come from an agent's quick start, a rollback or a restore. This check only turns
//! the surprise into an error.

use std::net::{IpAddr, SocketAddr};

use tonic::Code;
use warren_core::config::Resource;
use warren_problem::Problem;

/// What to do about a port that needs a choice.
pub const ACCESS_ADVICE: &str = "set `callers` to `token` to admit only tokens and dedicated ports, set \
     `allowed_networks`, or set `callers` to `open` to admit anyone who can reach the port";

/// A resource's settings and listen address, before or after a change.
#[derive(Debug, Clone, Copy)]
pub struct Exposure<'a> {
    pub resource: &'a Resource,
    /// `None` if the gateway chooses the address.
    pub listen: Option<SocketAddr>,
}

/// Fails if `after` needs a choice. A resource that already needed one, and so is closed, can still
/// be edited.
pub fn check_access_choice(
    before: Option<Exposure<'_>>,
    after: Exposure<'_>,
    default_host: IpAddr,
) -> Result<(), Problem> {
    let host = |exposure: &Exposure<'_>| exposure.listen.map_or(default_host, |listen| listen.ip());
    let needs_choice =
        |exposure: &Exposure<'_>| exposure.resource.needs_access_choice(host(exposure));
    if !needs_choice(&after) || before.as_ref().is_some_and(needs_choice) {
        return Ok(());
    }
    let message = format!(
        "the resource would accept connections on {} without authentication; {ACCESS_ADVICE}",
        host(&after)
    );
    Err(Problem::new(Code::InvalidArgument, "access_required", message).with_field("callers"))
}
