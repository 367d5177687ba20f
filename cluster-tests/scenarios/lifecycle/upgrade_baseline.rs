//! Checks that this version is compatible with the fixtures of every release in
//! `upgrade/releases`.
//!
//! With `WARREN_REPIN` set, each test first replaces the current version's files. See
//! `upgrade/README.md`.

use warren_core::release::{RELEASES, Support, own_version};
use warren_testkit::release_fixtures::{ADVICE, ReleaseFixtures};

mod cluster;
mod data_dirs;
mod messages;
mod openapi;
mod schema;

#[test]
fn every_supported_release_has_fixtures() {
    ReleaseFixtures::to_repin();
    let pinned = ReleaseFixtures::all();
    for (version, date) in RELEASES {
        let support = Support::judge(RELEASES, version, &own_version(), *date);
        let version = version.to_string();
        let is_pinned = pinned.iter().any(|release| release.version == version);
        assert!(
            is_pinned || support == Support::Unsupported,
            "{version} is supported but has no fixtures; {ADVICE}"
        );
    }
}
