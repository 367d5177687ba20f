//! The gRPC services that a gateway serves to its peers. Each control session carries one HTTP/2
//! connection to one of them.

use strum::{EnumString, IntoStaticStr};
use warren_tunnel::OpenRequest;

/// The service that a control session leads to. Its name is that of the session.
///
/// They do not share a connection, because the path of a forwarded request comes from a user, who
/// must not reach what only gateways may call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ControlService {
    /// The calls in `proto/gateway_peer.proto`.
    GatewayPeer,
    /// One request to the admin API, on behalf of a user.
    Admin,
}

impl ControlService {
    /// Returns the request that opens a session to this service.
    pub fn open_request(self) -> OpenRequest {
        OpenRequest {
            name: <&str>::from(self).to_owned(),
            ..OpenRequest::control()
        }
    }
}
