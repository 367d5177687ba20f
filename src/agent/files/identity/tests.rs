//! Tests with real directories. A symbolic link simulates a mount, which needs root.

use std::{os::unix::fs::symlink, time::Duration};

use tempfile::TempDir;
use warren_protocols::s3::PATH_PREFIX;

use super::*;
use crate::{
    FolderAccess, FolderRegistry,
    tests::{folder_config, send_request, send_request_to},
};

const LIMIT: Duration = Duration::from_secs(30);

struct Host {
    root: TempDir,
    name: Name,
    config: FolderConfig,
}

impl Host {
    /// Records the directory `share`, which has one file.
    async fn new(writable: bool) -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("share")).unwrap();
        fs::create_dir(root.path().join("beneath")).unwrap();
        fs::write(root.path().join("share/invoice"), "1").unwrap();
        let config = folder_config(&root.path().join("mount"), writable);
        let host = Self {
            root,
            name: "drop".parse().unwrap(),
            config,
        };
        host.mount("share");
        let registry = FolderRegistry::new(host.root.path());
        let folder = host.access(&registry);
        let record = folder.identify(writable).await.unwrap();
        folder.store_record(record).await.unwrap();
        host
    }

    fn access<'a>(&'a self, registry: &'a FolderRegistry) -> FolderAccess<'a> {
        FolderAccess {
            registry,
            name: &self.name,
            config: &self.config,
            limit: LIMIT,
        }
    }

    fn mount(&self, directory: &str) {
        let _ = fs::remove_file(&self.config.path);
        symlink(directory, &self.config.path).unwrap();
    }

    fn marker(&self) -> PathBuf {
        self.root.path().join("share").join(MARKER_FILE)
    }

    /// Opens the folder as a newly started agent does.
    async fn open(&self) -> Result<Option<FolderIdentity>, OpenFolderError> {
        let registry = FolderRegistry::new(self.root.path());
        Ok(self.access(&registry).open().await?.identity)
    }
}

#[tokio::test]
async fn other_directory_is_refused_until_the_share_returns_or_is_forgotten() {
    for writable in [true, false] {
        let host = Host::new(writable).await;
        assert_eq!(host.marker().exists(), writable);
        let identity = host.open().await.unwrap().unwrap();
        host.mount("beneath");
        let error = host.open().await.unwrap_err().to_string();
        assert!(error.contains("warren agent accept-folder drop"), "{error}");
        assert_eq!(fs::read_dir(&host.config.path).unwrap().count(), 0);
        host.mount("share");
        assert_eq!(host.open().await.unwrap(), Some(identity));
        host.mount("beneath");
        assert!(forget_folder(host.root.path(), &host.name).unwrap());
        assert_eq!(host.open().await.unwrap(), None);
    }
}

#[tokio::test]
async fn emptied_directory_gets_its_marker_back() {
    let host = Host::new(true).await;
    let identity = host.open().await.unwrap();
    let marker = fs::read(host.marker()).unwrap();
    fs::remove_file(host.marker()).unwrap();
    fs::remove_file(host.config.path.join("invoice")).unwrap();
    assert_eq!(host.open().await.unwrap(), identity);
    assert_eq!(fs::read(host.marker()).unwrap(), marker);
}

#[tokio::test]
async fn new_directory_at_the_same_location_needs_the_marker() {
    let host = Host::new(true).await;
    let old = host.root.path().join("old");
    fs::rename(host.root.path().join("share"), &old).unwrap();
    fs::create_dir(host.root.path().join("share")).unwrap();
    assert!(matches!(
        host.open().await,
        Err(OpenFolderError::Replaced { .. })
    ));
    fs::copy(old.join(MARKER_FILE), host.marker()).unwrap();
    assert!(host.open().await.unwrap().is_some());
}

#[tokio::test]
async fn marker_that_the_site_adds_becomes_the_identity() {
    let host = Host::new(false).await;
    fs::write(host.marker(), "invoices\r\n").unwrap();
    assert_eq!(
        host.open().await.unwrap(),
        Some(marker_identity("invoices"))
    );
    fs::write(host.marker(), "orders").unwrap();
    assert!(matches!(
        host.open().await,
        Err(OpenFolderError::Replaced { .. })
    ));
}

#[tokio::test]
async fn new_path_in_the_config_file_has_no_record() {
    let mut host = Host::new(true).await;
    host.config.path = host.root.path().join("beneath");
    assert_eq!(host.open().await.unwrap(), None);
}

#[tokio::test]
async fn callers_cannot_see_change_or_remove_the_marker() {
    let host = Host::new(true).await;
    let marker = fs::read(host.marker()).unwrap();
    // A listing removes temporary files of this age.
    let long_ago = fs::FileTimes::new()
        .set_accessed(std::time::UNIX_EPOCH)
        .set_modified(std::time::UNIX_EPOCH);
    fs::File::open(host.marker())
        .unwrap()
        .set_times(long_ago)
        .unwrap();
    let bucket = format!("{PATH_PREFIX}/drop");
    for (method, path) in [
        ("PROPFIND", "/"),
        ("GET", "/"),
        ("GET", &format!("{bucket}?list-type=2")),
    ] {
        let (_, listing) = send_request(&host.config, method, path, "").await;
        assert!(
            listing.contains("invoice") && !listing.contains(MARKER_FILE),
            "{listing}"
        );
    }
    for path in [format!("/{MARKER_FILE}"), format!("{bucket}/{MARKER_FILE}")] {
        for method in ["GET", "PUT"] {
            let (status, _) = send_request(&host.config, method, &path, "").await;
            assert!(status.is_client_error(), "{method} {path}: {status}");
        }
        send_request(&host.config, "DELETE", &path, "").await;
    }
    for method in ["COPY", "MOVE"] {
        let handler = host.config.create_handler(Arc::default()).unwrap();
        send_request_to(
            handler,
            method,
            "/invoice",
            &[("destination", &format!("/{MARKER_FILE}"))],
            "",
        )
        .await;
    }
    send_request(&host.config, "DELETE", "/", "").await;
    assert_eq!(fs::read(host.marker()).unwrap(), marker);
}
