//! Certificate serial numbers.
//!
//! A serial holds a sequence number: the issue time in milliseconds, or one more than its
//! predecessor's if that is greater. An agent's certificates are therefore ordered even if a
//! gateway's clock was set back, or its store has forgotten some of them.

use std::time::{SystemTime, UNIX_EPOCH};

use rcgen::SerialNumber;

use crate::random::random;

const SERIAL_BYTES: usize = 16;
const MAX_SEQUENCE: u64 = (1 << 56) - 1;
/// The first byte of every serial. It makes the number positive, with exactly 32 hex digits.
const MARKER: u64 = 0x40 << 56;
/// Set in the first byte if the gateway knew that its store had not recorded the certificate.
const UNRECORDED: u64 = 0x01 << 56;

/// Returns the sequence number in a hex serial, or `None` if the text is not a serial. Of two
/// certificates of one agent, the one with the greater number was issued later.
pub fn serial_sequence(serial: &str) -> Option<u64> {
    Some(high_half(serial)? & MAX_SEQUENCE)
}

/// Returns whether the certificate was issued with
/// [`AgentCsr::unrecorded`](super::AgentCsr::unrecorded).
pub fn is_unrecorded_serial(serial: &str) -> bool {
    high_half(serial).is_some_and(|high| high & UNRECORDED != 0)
}

fn high_half(serial: &str) -> Option<u64> {
    if serial.len() != 2 * SERIAL_BYTES {
        return None;
    }

    let high = serial.get(..SERIAL_BYTES)?;
    u64::from_str_radix(high, 16).ok()
}

/// Generates a serial with 64 random bits, whose sequence number is greater than `after`.
pub(super) fn generate(now: SystemTime, after: u64) -> SerialNumber {
    generate_with_marker(now, after, MARKER)
}

/// Like [`generate`], for a serial that [`is_unrecorded_serial`] recognizes.
pub(super) fn generate_unrecorded(now: SystemTime, after: u64) -> SerialNumber {
    generate_with_marker(now, after, MARKER | UNRECORDED)
}

fn generate_with_marker(now: SystemTime, after: u64, marker: u64) -> SerialNumber {
    let now_ms = u64::try_from(
        now.duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis(),
    )
    .unwrap_or(0);
    let sequence = now_ms.max(after + 1).min(MAX_SEQUENCE);
    SerialNumber::from_slice(&[(marker | sequence).to_be_bytes(), random::<8>()].concat())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::peer_identity::hex_serial;

    #[test]
    fn unrecorded_flag_does_not_affect_the_sequence() {
        let serials = [generate(UNIX_EPOCH, 6), generate_unrecorded(UNIX_EPOCH, 6)];
        let serials = serials.map(|serial| hex_serial(serial.as_ref()));
        let parsed =
            serials.map(|serial| (serial_sequence(&serial), is_unrecorded_serial(&serial)));
        assert_eq!(parsed, [(Some(7), false), (Some(7), true)]);
    }

    #[test]
    fn sequence_increases_even_if_clock_is_set_back() {
        let sequence = |now_ms, after| {
            serial_sequence(&hex_serial(
                generate(UNIX_EPOCH + Duration::from_millis(now_ms), after).as_ref(),
            ))
        };
        assert_eq!((sequence(900, 7), sequence(5, 900)), (Some(900), Some(901)));
        assert_eq!(
            (serial_sequence(""), serial_sequence("tok-0123456789")),
            (None, None)
        );
    }
}
