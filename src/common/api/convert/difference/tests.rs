use proptest::{collection, prelude::*};
use prost::Message;
use warren_core::{config::Resource, id::AgentId};

use super::*;
use crate::convert::{read_snapshot, resource};

/// Builds a snapshot without a delta. Each resource is a pair of its number and its revision.
fn whole(resources: impl IntoIterator<Item = (usize, u64)>, document: &str) -> v1::GroupSnapshot {
    let settings = Resource::new("db.corp:5432".parse().unwrap());
    let one = |(number, revision)| resource(&format!("r{number}").parse().unwrap(), &settings, revision);
    v1::GroupSnapshot {
        member: AgentId::from_random(7).to_string(),
        resources: resources.into_iter().map(one).collect(),
        document: document.to_owned(),
        ..Default::default()
    }
}

fn largest(document: &str) -> v1::GroupSnapshot {
    whole((0..RESOURCES_MAX).map(|number| (number, 1)), document)
}

proptest! {
    #[test]
    fn differences_tell_the_same_as_whole_snapshots(
        steps in collection::vec((collection::btree_map(0..5usize, 1..3u64, 0..5), "[aäöĤ]{0,6}", any::<bool>()), 1..8)
    ) {
        let (mut sent, mut reported) = (SentConfig::default(), ReportedConfig::default());
        for (resources, document, is_short) in steps {
            let whole = whole(resources, &document);
            let short = sent.shorten(whole.clone());
            let read = reported.read(if is_short { &short } else { &whole });
            prop_assert_eq!(read.unwrap(), read_snapshot(&whole).unwrap());
        }
    }
}

#[test]
fn an_edit_of_the_largest_group_is_short_and_no_edit_copies_nothing() {
    let (mut sent, mut reported) = (SentConfig::default(), ReportedConfig::default());
    let mut snapshot = largest(&"a".repeat(60_000));
    let [first, again] = [(); 2].map(|()| reported.read(&sent.shorten(snapshot.clone())).unwrap());
    assert!(Arc::ptr_eq(&first.resources, &again.resources) && Arc::ptr_eq(&first.document, &again.document));
    snapshot.resources[500].revision = 2;
    snapshot.document.insert(30_000, 'b');
    assert!(sent.shorten(snapshot).encoded_len() < 200);
}

#[test]
fn differences_cannot_add_up_beyond_the_bounds_or_point_beside_the_document() {
    let after = |before: &v1::GroupSnapshot, next, (same_start, same_end)| {
        let mut reported = ReportedConfig::default();
        reported.follow(before).unwrap();
        let difference =
            Some(v1::Delta { removed: Vec::new(), prefix_length: same_start, suffix_length: same_end });
        reported.follow(&v1::GroupSnapshot { delta: difference, ..next }).unwrap_err()
    };
    let full = largest(&"a".repeat(DOCUMENT_MAX));
    assert!(matches!(after(&full, whole([(RESOURCES_MAX, 1)], ""), (0, 0)), ConvertError::TooMany { .. }));
    assert!(matches!(after(&full, whole([], "a"), (DOCUMENT_MAX as u64, 0)), ConvertError::TooLong { .. }));
    let [first, second] = [1, 2].map(|number| {
        let mut long = whole([(number, 1)], "");
        long.resources[0].description = "a".repeat(RESOURCES_BYTES_MAX / 2);
        long
    });
    assert!(matches!(after(&first, second, (0, 0)), ConvertError::TooLong { .. }));
    for same in [(1, 0), (0, 1), (2, 2), (3, 0), (0, u64::MAX)] {
        assert!(matches!(after(&whole([], "ä"), whole([], ""), same), ConvertError::Difference), "{same:?}");
    }
}
