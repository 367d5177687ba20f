//! Trace IDs, and span IDs that every process can derive independently.

use std::{fmt, num::NonZeroU64, str::FromStr};

use thiserror::Error;

use crate::random::{SPLITMIX64_INCREMENT, splitmix64};

/// Identifies one session across processes: 16 random bytes. All zeros means no trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceId(pub [u8; 16]);

/// Identifies a span within a trace. Never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SpanId(NonZeroU64);

/// Why a string is not a valid trace ID.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid trace ID `{0}`: expected 32 hexadecimal digits")]
pub struct TraceIdError(String);

impl TraceId {
    pub fn is_zero(self) -> bool {
        self.0 == [0; 16]
    }

    fn halves(self) -> (u64, u64) {
        let whole = u128::from_be_bytes(self.0);
        ((whole >> 64) as u64, whole as u64)
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for TraceId {
    type Err = TraceIdError;

    fn from_str(text: &str) -> Result<Self, TraceIdError> {
        hex::FromHex::from_hex(text)
            .map(Self)
            .map_err(|_| TraceIdError(text.to_owned()))
    }
}

/// The kind of span whose ID is being derived. It is hashed into the ID, so that different kinds
/// get different IDs.
#[derive(Clone, Copy)]
enum SpanIdDomain {
    Attempt = 1,
    UnsentAttempt = 2,
    Server = 3,
    Dial = 4,
}

impl SpanId {
    /// The ID of the root span, at the gateway that accepted the caller.
    pub fn root(trace: TraceId) -> Self {
        Self::from_u64(trace.halves().1)
    }

    /// Returns the span ID of `gateway`'s attempt to open session `number` on an agent or peer
    /// gateway. Session numbers are never reused, so every attempt has its own ID.
    pub fn for_attempt(trace: TraceId, gateway: u64, number: u64) -> Self {
        Self::derive(SpanIdDomain::Attempt, trace, [gateway, number])
    }

    /// Returns the span ID of an attempt to open a session that was never sent, because the tunnel
    /// had closed. `record` identifies the session's routing record, and `position` the attempt
    /// within it.
    pub fn for_unsent_attempt(trace: TraceId, gateway: u64, record: u64, position: u64) -> Self {
        Self::derive(
            SpanIdDomain::UnsentAttempt,
            trace,
            [gateway, record ^ position.rotate_left(56)],
        )
    }

    /// Given the span ID of an attempt to open a session, returns the ID of the child span on the
    /// receiving agent or gateway.
    pub fn server_span(self, trace: TraceId) -> Self {
        Self::derive(SpanIdDomain::Server, trace, [self.0.get(), 0])
    }

    /// Returns the ID of the child span that covers connecting to the target.
    pub fn dial_span(self, trace: TraceId) -> Self {
        Self::derive(SpanIdDomain::Dial, trace, [self.0.get(), 0])
    }

    pub fn to_bytes(self) -> [u8; 8] {
        self.0.get().to_be_bytes()
    }

    /// Hashes the inputs into a span ID. The result must be the same in every process and release,
    /// so that their spans match.
    fn derive(role: SpanIdDomain, trace: TraceId, words: [u64; 2]) -> Self {
        let (high, low_half) = trace.halves();
        let all = [role as u64, high, low_half].into_iter().chain(words);
        let mixed = all.fold(0, |sum: u64, word| {
            splitmix64(sum.wrapping_add(SPLITMIX64_INCREMENT) ^ word)
        });
        Self::from_u64(mixed)
    }

    fn from_u64(number: u64) -> Self {
        Self(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const TRACE: TraceId = TraceId([1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]);

    #[test]
    fn trace_id_round_trips() {
        let text = TRACE.to_string();
        assert_eq!(text, "0102030405060708090a0b0c0d0e0f10");
        assert_eq!(text.parse(), Ok(TRACE));
        assert_eq!(text.to_uppercase().parse(), Ok(TRACE));
        for invalid in [
            "",
            "7",
            &text[1..],
            "+102030405060708090a0b0c0d0e0f10",
            "g102030405060708090a0b0c0d0e0f10",
        ] {
            assert!(invalid.parse::<TraceId>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn span_ids_are_stable_across_releases() {
        let hex = |id: SpanId| hex::encode(id.to_bytes());
        let attempt = SpanId::for_attempt(TRACE, 7, 42);
        assert_eq!(hex(SpanId::root(TRACE)), "090a0b0c0d0e0f10");
        assert_eq!(
            [
                attempt,
                attempt.server_span(TRACE),
                attempt.server_span(TRACE).dial_span(TRACE)
            ]
            .map(hex),
            ["d49ba75367517485", "2e1e92fa5787b0f7", "91ce6acb16729cf5"]
        );
    }

    #[test]
    fn span_ids_are_unique_within_a_trace() {
        let mut seen = HashSet::from([SpanId::root(TRACE)]);
        for (gateway, number) in
            (1..40).flat_map(|gateway| (0..250).map(move |number| (gateway, number)))
        {
            let attempt = SpanId::for_attempt(TRACE, gateway, number);
            let server = attempt.server_span(TRACE);
            let others =
                (0..3).map(|position| SpanId::for_unsent_attempt(TRACE, gateway, number, position));
            for id in [attempt, server, server.dial_span(TRACE)]
                .into_iter()
                .chain(others)
            {
                assert!(seen.insert(id), "{gateway} {number}");
            }
        }
    }

    #[test]
    fn span_id_is_never_zero() {
        assert_eq!(
            SpanId::root(TraceId([0; 16])).to_bytes(),
            [0, 0, 0, 0, 0, 0, 0, 1]
        );
    }
}
