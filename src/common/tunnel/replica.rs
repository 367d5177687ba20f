//! Selects one of several gateways that share an address, and finds the one that holds a client's
//! sessions.
//!
//! A load balancer picks the gateway for each connection, but a session resumes only on the gateway
//! that holds it. A client therefore names that gateway in its upgrade request, and the gateway
//! that it reaches forwards the connection there. In the same way, a gateway forwards it to the
//! predecessor that the client names.

use std::time::{Duration, Instant};

use hyper::{HeaderMap, header::HeaderValue};
use tokio::time::sleep;
use warren_core::{id::GatewayId, limits::backoff::Backoff};
use warren_net::dial::DialError;

use crate::{Bundles, Hello};

/// The hello feature bit of a gateway that shares its store, and so may have replicas.
pub const FEATURE: u64 = 2;
/// The slot of a tunnel that an agent opens only to resume sessions. The gateway closes it once it
/// is idle.
pub const RESUME_SLOT: u16 = u16::MAX;
/// The HTTP status with which a gateway declines a request because of its [`GatewaySelector`].
pub const MISDIRECTED: u16 = 421;

/// The reason that comes with [`MISDIRECTED`] if the selected gateway process is known to be gone.
/// One that is only out of reach gets another reason.
pub const GATEWAY_DOWN: &str = "gateway_down";
/// The header with which a client asks for one generation of a gateway, by its number.
pub const GENERATION_HEADER: &str = "warren-generation";

const HEADER: &str = "warren-gateway";
/// Gives the client's regular reconnection, which may reach the same gateway, a head start.
const MIN_RESUME_DELAY: Duration = Duration::from_millis(500);
/// Limits the backoff on top of that, because waiting sessions hold locks at their targets.
const MAX_RESUME_BACKOFF: Duration = Duration::from_secs(1);

/// Which gateway a client wants its tunnel to reach. The numbers are from
/// [`crate::Hello::gateway_id`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GatewaySelector {
    /// Whichever gateway receives the connection.
    #[default]
    Any,
    /// This gateway if it is reachable, and otherwise any.
    Prefer(u64),
    /// Only this gateway (the first field) in this generation (the second).
    Only(u64, u32),
    /// Whichever gateway receives the connection, unless it is this one.
    Except(u64),
}

/// What a gateway does with a tunnel request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelRoute {
    Accept,
    Decline,
    /// Forward it to the gateway `to`. If that fails, accept it if `or_accept` is set, or else
    /// decline it.
    Forward {
        to: GatewayId,
        or_accept: bool,
    },
}

impl TunnelRoute {
    /// Decides what the gateway `own` does with an upgrade request that has these headers. The
    /// first selector that rules out `own` applies. Invalid selectors are ignored.
    pub fn for_request(headers: &HeaderMap, own: GatewayId) -> Self {
        let lines = headers
            .get_all(HEADER)
            .into_iter()
            .filter_map(|value| value.to_str().ok());
        let mut routes = lines
            .flat_map(|line| line.split(','))
            .map(|text| GatewaySelector::parse(text).route(own));
        routes
            .find(|route| *route != Self::Accept)
            .unwrap_or(Self::Accept)
    }
}

/// Returns the generation that an upgrade request asks for, if any.
pub fn requested_generation(headers: &HeaderMap) -> Option<u32> {
    headers.get(GENERATION_HEADER)?.to_str().ok()?.parse().ok()
}

impl GatewaySelector {
    /// Selects the gateway process that sent `hello`.
    pub const fn sender_of(hello: &Hello) -> Self {
        Self::Only(hello.gateway_id, hello.generation)
    }

    fn parse(text: &str) -> Self {
        match text
            .trim()
            .split_once('=')
            .map(|(kind, id)| (kind, id.parse()))
        {
            Some(("prefer", Ok(id))) => Self::Prefer(id),
            Some(("only", Ok(id))) => Self::Only(id, 0),
            Some(("except", Ok(id))) => Self::Except(id),
            _ => Self::Any,
        }
    }

    /// Returns the headers that carry this selector in an upgrade request.
    pub fn to_headers(self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        self.append_to(&mut headers);
        headers
    }

    /// Adds this selector to those of an upgrade request.
    pub fn append_to(self, headers: &mut HeaderMap) {
        let text = match self {
            Self::Any => return,
            Self::Prefer(id) => format!("prefer={id}"),
            Self::Only(id, generation) => {
                headers.insert(GENERATION_HEADER, generation.into());
                format!("only={id}")
            }
            Self::Except(id) => format!("except={id}"),
        };
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.append(HEADER, value);
        }
    }

    fn route(self, own: GatewayId) -> TunnelRoute {
        match self {
            Self::Except(id) if id == own.number() => TunnelRoute::Decline,
            Self::Prefer(id) if id != own.number() => match GatewayId::from_number(id) {
                Some(to) => TunnelRoute::Forward {
                    to,
                    or_accept: true,
                },
                None => TunnelRoute::Accept,
            },
            Self::Only(id, _) if id != own.number() => match GatewayId::from_number(id) {
                Some(to) => TunnelRoute::Forward {
                    to,
                    or_accept: false,
                },
                None => TunnelRoute::Decline,
            },
            _ => TunnelRoute::Accept,
        }
    }
}

/// Whether a gateway has confirmed that the process which a dial selected is gone.
pub fn is_gateway_down(error: &DialError) -> bool {
    matches!(error, DialError::Rejected { status: MISDIRECTED, reason, .. } if reason == GATEWAY_DOWN)
}

/// Resets the sessions that wait for the sender of `gateway`, if the failure of a dial to it
/// confirms that it is gone. Returns whether it does.
pub fn reset_if_down(bundles: &Bundles, gateway: &Hello, error: &DialError) -> bool {
    let is_down = is_gateway_down(error);
    if is_down {
        bundles.reset_parked_for_process(gateway, "the session's gateway is down");
    }
    is_down
}

/// Calls `run_tunnel`, with a backoff, while resource sessions wait for a tunnel to the sender of
/// `gateway`. Their resume timeout bounds the retries. Of concurrent calls for one gateway, only
/// one continues. Not cancel safe.
///
/// `run_tunnel` dials [`GatewaySelector::Only`] and returns once that has failed or the tunnel has
/// closed. `may_have_missed_opens` forces one attempt, for sessions of which only the gateway may
/// know.
pub async fn resume_sessions<F: Future<Output = ()>>(
    bundles: &Bundles,
    gateway: &Hello,
    mut may_have_missed_opens: bool,
    mut run_tunnel: impl FnMut() -> F,
) {
    let mut backoff = Backoff::FAST;
    loop {
        sleep(MIN_RESUME_DELAY + backoff.next_delay_capped(MAX_RESUME_BACKOFF, rand::random()))
            .await;

        let must_try = std::mem::take(&mut may_have_missed_opens);
        let is_wanted = must_try || bundles.has_parked_resources(gateway);
        if !is_wanted || bundles.has_tunnel(gateway) {
            return;
        }
        if !bundles.try_begin_resuming(gateway) {
            // A concurrent call is already dialing this gateway.
            return;
        }

        let started = Instant::now();
        run_tunnel().await;
        bundles.end_resuming(gateway);
        backoff.record_uptime(started.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_survives_its_header_and_decides_the_route() {
        let own = GatewayId::from_random(1 << 40);
        let other = GatewayId::from_random(2 << 40);
        for (selector, route) in [
            (GatewaySelector::Any, TunnelRoute::Accept),
            (GatewaySelector::Prefer(own.number()), TunnelRoute::Accept),
            (GatewaySelector::Only(own.number(), 0), TunnelRoute::Accept),
            (GatewaySelector::Except(own.number()), TunnelRoute::Decline),
            (
                GatewaySelector::Prefer(other.number()),
                TunnelRoute::Forward {
                    to: other,
                    or_accept: true,
                },
            ),
            (
                GatewaySelector::Only(other.number(), 2),
                TunnelRoute::Forward {
                    to: other,
                    or_accept: false,
                },
            ),
            (GatewaySelector::Except(other.number()), TunnelRoute::Accept),
        ] {
            let mut headers = GatewaySelector::Except(3).to_headers();
            selector.append_to(&mut headers);
            assert_eq!(
                TunnelRoute::for_request(&headers, own),
                route,
                "{selector:?}"
            );
        }
    }
}
