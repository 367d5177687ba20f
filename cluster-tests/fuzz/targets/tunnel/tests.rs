//! Pins the tunnel's wire format, and runs the state machine targets on random scripts.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use proptest::{collection::vec, prelude::*};
use warren_testkit::release_fixtures::{ADVICE, ReleaseFixtures};

use super::{decoder_seeds, hostile_peer, machine};

/// The seeds contain an encoding of every frame type, and the targets check that decoding reverses
/// encoding. So if the bytes are unchanged, this version and a release understand each other's
/// frames.
#[test]
fn frame_encodings_match_upgrade_baseline() {
    let mut current = BTreeMap::new();
    for (target, seeds) in [
        ("frames", decoder_seeds::frames()),
        ("websocket", decoder_seeds::websocket()),
    ] {
        for (name, bytes) in seeds {
            let duplicate =
                current.insert(format!("{target}/{name}"), BASE64_STANDARD.encode(bytes));
            assert!(duplicate.is_none(), "two {target} seeds are named {name}");
        }
    }
    let lines: Vec<_> = current
        .iter()
        .map(|(name, bytes)| format!("{name} {bytes}\n"))
        .collect();
    for (release, pinned) in ReleaseFixtures::read_all("tunnel.txt", &lines.concat()) {
        for line in pinned.lines() {
            let (name, bytes) = line.split_once(' ').unwrap();
            assert_eq!(
                current.get(name).map(String::as_str),
                Some(bytes),
                "the encoding of {name} changed since {}; {ADVICE}",
                release.version
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn random_scripts_deliver_every_byte_once(script in vec(any::<u8>(), 0..700)) {
        machine::check(&script);
    }

    #[test]
    fn random_hostile_peer_causes_no_panic_or_leak(script in vec(any::<u8>(), 0..700)) {
        hostile_peer::check(&script);
    }
}
