//! Session affinity by weighted rendezvous hashing with bounded loads.
//!
//! The member with the highest hash of caller and member gets the session, so every gateway makes
//! the same choice, and only a departing member's callers move. A member with 25% more than its
//! share of the sessions is skipped, so one busy caller cannot overload it.

use warren_core::id::AgentId;

/// A member is overloaded once it has this multiple of its fair share of the sessions.
pub const MAX_LOAD_FACTOR: f64 = 1.25;
/// A member with at most this many sessions is never overloaded, because small counts are noisy.
pub const MIN_SESSION_ALLOWANCE: f64 = 16.0;

/// Hashes a caller's identifying bytes (FNV-1a) for sticky routing. Every gateway computes the same
/// key.
pub fn caller_key(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns the weighted hash of a caller and a member. The member with the highest score gets the
/// session.
pub(super) fn rendezvous_score(caller: u64, agent: AgentId, share: f64) -> f64 {
    let drawn =
        warren_core::random::splitmix64(caller ^ warren_core::random::splitmix64(agent.number()));
    // Above 0 and below 1, so that the logarithm is finite and not 0.
    let drawn = ((drawn >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    -share / drawn.ln()
}

/// Whether one more session would overload a member. The member has `in_flight` of the `total`
/// sessions, and its weight is `share` out of a total weight of `shares`.
pub(super) fn is_overloaded(in_flight: u32, total: u32, share: f64, shares: f64) -> bool {
    let fair = f64::from(total.saturating_add(1)) * share / shares;
    f64::from(in_flight) + 1.0 > (MAX_LOAD_FACTOR * fair).ceil().max(MIN_SESSION_ALLOWANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gateways of different versions must send a caller to the same member.
    #[test]
    fn scores_never_change() {
        let score = rendezvous_score(caller_key(b"etl"), AgentId::from_random(7), 3.0);
        assert_eq!(format!("{score:.9}"), "2.515195234");
    }

    #[test]
    fn callers_are_spread_by_weight() {
        let [light, heavy] = [1, 2].map(AgentId::from_random);
        let on_light = (0..4_000_u32)
            .map(|number| caller_key(&number.to_be_bytes()))
            .filter(|&key| rendezvous_score(key, light, 1.0) > rendezvous_score(key, heavy, 3.0))
            .count();
        assert!((900..1_100).contains(&on_light), "{on_light}");
    }

    #[test]
    fn member_may_have_a_quarter_more_than_its_share_or_sixteen_sessions() {
        assert!(!is_overloaded(124, 199, 1.0, 2.0));
        assert!(is_overloaded(125, 199, 1.0, 2.0));

        assert!(!is_overloaded(15, 15, 1.0, 2.0));
        assert!(is_overloaded(16, 16, 1.0, 2.0));
    }
}
