//! Tests for opening a log that a newer version wrote.

use openraft::storage::RaftLogStorageExt;
use warren_core::config::feature_level::FeatureLevel;

use super::{GROUP, ME, entry};
use crate::store::{
    DATABASE_FILE, OpenLogError,
    database::{RaftDatabase, WriteOp},
    open,
};

#[tokio::test]
async fn unknown_entry_is_reported_as_newer_version() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    store.log.blocking_append((0..=5).map(entry)).await.unwrap();
    store.writer.close().await;
    let mut disk = RaftDatabase::open(dir.path(), &dir.path().join(DATABASE_FILE)).unwrap();
    let unknown = serde_json::to_string(&entry(6))
        .unwrap()
        .replace("\"join\":{", "\"colour\":{");
    disk.write([WriteOp::Append(vec![(6, unknown.into_bytes())])].iter())
        .unwrap();
    drop(disk);
    let error = open(dir.path(), GROUP, ME).unwrap_err();
    assert!(
        matches!(error, OpenLogError::NewerVersion { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn file_format_rises_with_feature_level() {
    let dir = tempfile::tempdir().unwrap();
    let newest = 2 + FeatureLevel::NEWEST.number();
    for (level, format) in [
        (FeatureLevel::OLDEST, 2),
        (FeatureLevel::NEWEST, newest),
        (FeatureLevel::OLDEST, newest),
    ] {
        let store = open(dir.path(), GROUP, ME).unwrap();
        store.log.save_feature_level(level).await.unwrap();
        store.writer.close().await;
        let disk = RaftDatabase::open(dir.path(), &dir.path().join(DATABASE_FILE)).unwrap();
        let owner: serde_json::Value =
            serde_json::from_slice(&disk.read_raw("owner").unwrap().unwrap()).unwrap();
        assert_eq!(owner["format"], format, "{level}");
    }
}
