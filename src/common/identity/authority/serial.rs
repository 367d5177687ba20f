//! Certificate serial numbers.
//!
//! The second half of an agent's serial is a hash of its predecessor: the certificate that it replaces, or
//! the token that the agent enrolled with. This shows whether one certificate directly replaces another, even
//! if several renewal responses were lost in between.

use aws_lc_rs::digest;
use rcgen::SerialNumber;

use crate::random::random;

const BYTES: usize = 16;
const NAMED: usize = BYTES / 2;

/// Returns whether the certificate with `serial` was issued to replace `predecessor`, the value passed to
/// [`AgentCsr::with_predecessor`](super::AgentCsr::with_predecessor).
pub fn follows(serial: &str, before: &str) -> bool {
    serial.len() == 2 * BYTES && serial.ends_with(&hex::encode(name(before)))
}

/// Generates a serial with at least 62 random bits. The top two bits are `01`, so the number is positive and
/// has exactly 32 hex digits.
pub(super) fn new(before: Option<&str>) -> SerialNumber {
    let mut bytes = random::<BYTES>();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    if let Some(before) = before {
        bytes[BYTES - NAMED..].copy_from_slice(&name(before));
    }
    SerialNumber::from_slice(&bytes)
}

fn name(before: &str) -> [u8; NAMED] {
    let mut name = [0; NAMED];
    name.copy_from_slice(&digest::digest(&digest::SHA256, before.as_bytes()).as_ref()[..NAMED]);
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leaf::hex_serial;

    #[test]
    fn a_serial_names_what_it_was_given_for_and_nothing_else() {
        let serial = |before| hex_serial(new(before).as_ref());
        let first = serial(Some("tok-1"));
        let [second, again] = [serial(Some(&first)), serial(Some(&first))];
        assert!(follows(&first, "tok-1") && follows(&second, &first) && follows(&again, &first));
        assert_ne!(second, again);
        assert!(!follows(&second, "tok-1") && !follows(&second, &again) && !follows(&first, &second));
        assert!(!follows(&serial(None), &first) && !follows("", ""));
    }
}
