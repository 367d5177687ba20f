use proptest::{collection, prelude::*};
use prost::Message;
use warren_core::{config::Resource, id::AgentId};

use super::*;
use crate::convert::{resource, snapshot_from_proto};

/// Builds a snapshot without a delta. Each resource is a pair of its number and its revision.
fn full_snapshot(resources: impl IntoIterator<Item = (usize, u64)>, document: &str) -> v1::GroupSnapshot {
    let settings = Resource::new("db.corp:5432".parse().unwrap());
    let one = |(number, revision)| resource(&format!("r{number}").parse().unwrap(), &settings, revision);
    v1::GroupSnapshot {
        member: AgentId::from_random(7).to_string(),
        resources: resources.into_iter().map(one).collect(),
        document: document.to_owned(),
        ..Default::default()
    }
}

fn largest_snapshot(document: &str) -> v1::GroupSnapshot {
    full_snapshot((0..MAX_RESOURCES).map(|number| (number, 1)), document)
}

proptest! {
    #[test]
    fn deltas_decode_to_the_same_state_as_full_snapshots(
        steps in collection::vec((collection::btree_map(0..5usize, 1..3u64, 0..5), "[aäöĤ]{0,6}", any::<bool>()), 1..8)
    ) {
        let (mut encoder, mut decoder) = (ConfigDeltaEncoder::default(), ConfigDeltaDecoder::default());
        for (resources, document, use_delta) in steps {
            let whole = full_snapshot(resources, &document);
            let delta = encoder.encode_delta(whole.clone());
            let read = decoder.decode(if use_delta { &delta } else { &whole });
            prop_assert_eq!(read.unwrap(), snapshot_from_proto(&whole).unwrap());
        }
    }
}

#[test]
fn delta_is_small_and_unchanged_config_is_shared() {
    let (mut encoder, mut decoder) = (ConfigDeltaEncoder::default(), ConfigDeltaDecoder::default());
    let mut snapshot = largest_snapshot(&"a".repeat(60_000));
    let [first, again] = [(); 2].map(|()| decoder.decode(&encoder.encode_delta(snapshot.clone())).unwrap());
    assert!(Arc::ptr_eq(&first.resources, &again.resources) && Arc::ptr_eq(&first.document, &again.document));
    snapshot.resources[500].revision = 2;
    snapshot.document.insert(30_000, 'b');
    assert!(encoder.encode_delta(snapshot).encoded_len() < 200);
}

#[test]
fn oversized_or_out_of_range_deltas_are_rejected() {
    let after = |before: &v1::GroupSnapshot, next, (same_start, same_end)| {
        let mut decoder = ConfigDeltaDecoder::default();
        decoder.apply_delta(before).unwrap();
        let difference =
            Some(v1::Delta { removed: Vec::new(), prefix_length: same_start, suffix_length: same_end });
        decoder.apply_delta(&v1::GroupSnapshot { delta: difference, ..next }).unwrap_err()
    };
    let full = largest_snapshot(&"a".repeat(MAX_DOCUMENT_LEN));
    assert!(matches!(
        after(&full, full_snapshot([(MAX_RESOURCES, 1)], ""), (0, 0)),
        ConvertError::TooMany { .. }
    ));
    assert!(matches!(
        after(&full, full_snapshot([], "a"), (MAX_DOCUMENT_LEN as u64, 0)),
        ConvertError::TooLong { .. }
    ));
    let [first, second] = [1, 2].map(|number| {
        let mut long = full_snapshot([(number, 1)], "");
        long.resources[0].description = "a".repeat(MAX_RESOURCES_BYTES / 2);
        long
    });
    assert!(matches!(after(&first, second, (0, 0)), ConvertError::TooLong { .. }));
    for same in [(1, 0), (0, 1), (2, 2), (3, 0), (0, u64::MAX)] {
        assert!(
            matches!(after(&full_snapshot([], "ä"), full_snapshot([], ""), same), ConvertError::InvalidDelta),
            "{same:?}"
        );
    }
}
