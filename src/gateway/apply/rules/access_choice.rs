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
    if !after.needs_choice(default_host)
        || before.is_some_and(|before| before.needs_choice(default_host))
    {
        return Ok(());
    }

    let message = format!(
        "the resource would accept connections on {} without authentication; {ACCESS_ADVICE}",
        after.host(default_host)
    );
    Err(Problem::new(Code::InvalidArgument, "access_required", message).with_field("callers"))
}

impl Exposure<'_> {
    fn host(&self, default_host: IpAddr) -> IpAddr {
        self.listen.map_or(default_host, |listen| listen.ip())
    }

    fn needs_choice(&self, default_host: IpAddr) -> bool {
        self.resource.needs_access_choice(self.host(default_host))
    }
}
