//! Certificate serial numbers.
//!
//! The second half of an agent's serial is a hash of its predecessor: the certificate that it replaces, or
//! the token that the agent enrolled with. This shows whether one certificate directly replaces another, even
//! if several renewal responses were lost in between.

use aws_lc_rs::digest;
use rcgen::SerialNumber;

use crate::random::random;

const SERIAL_BYTES: usize = 16;
const PREDECESSOR_TAG_BYTES: usize = SERIAL_BYTES / 2;

/// Returns whether the certificate with `serial` was issued to replace `predecessor`, the value passed to
/// [`AgentCsr::with_predecessor`](super::AgentCsr::with_predecessor).
pub fn is_successor_of(serial: &str, predecessor: &str) -> bool {
    serial.len() == 2 * SERIAL_BYTES && serial.ends_with(&hex::encode(predecessor_tag(predecessor)))
}

/// Generates a serial with at least 62 random bits. The top two bits are `01`, so the number is positive and
/// has exactly 32 hex digits.
pub(super) fn generate(predecessor: Option<&str>) -> SerialNumber {
    let mut bytes = random::<SERIAL_BYTES>();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    if let Some(predecessor) = predecessor {
        bytes[SERIAL_BYTES - PREDECESSOR_TAG_BYTES..].copy_from_slice(&predecessor_tag(predecessor));
    }
    SerialNumber::from_slice(&bytes)
}

fn predecessor_tag(predecessor: &str) -> [u8; PREDECESSOR_TAG_BYTES] {
    let hash = digest::digest(&digest::SHA256, predecessor.as_bytes());
    std::array::from_fn(|index| hash.as_ref()[index])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_identity::hex_serial;

    #[test]
    fn serial_identifies_only_its_direct_predecessor() {
        let serial = |predecessor| hex_serial(generate(predecessor).as_ref());
        let first = serial(Some("tok-1"));
        let [second, sibling] = [serial(Some(&first)), serial(Some(&first))];
        assert!(
            is_successor_of(&first, "tok-1")
                && is_successor_of(&second, &first)
                && is_successor_of(&sibling, &first)
        );
        assert_ne!(second, sibling);
        assert!(
            !is_successor_of(&second, "tok-1")
                && !is_successor_of(&second, &sibling)
                && !is_successor_of(&first, &second)
        );
        assert!(!is_successor_of(&serial(None), &first) && !is_successor_of("", ""));
    }
}
