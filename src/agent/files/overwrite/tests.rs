//! Overwrites of existing files, by each method that can do so.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::Path,
    sync::Arc,
};

use hyper::StatusCode;
use rustix::{
    fs::{XattrFlags, getxattr, setxattr},
    process::{Gid, Uid, geteuid},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};
use warren_protocols::s3::PATH_PREFIX;

use crate::{
    S3_METADATA_ATTRIBUTE,
    tests::{
        LOCK_BODY, folder_config, send_request, send_request_to, snapshot_tree, text_after,
        write_files,
    },
};

const AGENT_ID: u32 = 60_001;
/// A group of which the agent's user is a member.
const SHARED_GROUP: u32 = 60_002;
const OTHER_ID: u32 = 60_003;
const POSIX_ACL: &str = "system.posix_acl_access";
const METHODS: [&str; 5] = [
    "PUT",
    "COPY",
    "PutObject",
    "CopyObject",
    "CompleteMultipartUpload",
];

/// A folder that anyone can write to, with a file `source` whose content is `new`.
fn create_folder() -> tempfile::TempDir {
    let root = tempfile::tempdir_in("/tmp").unwrap();
    set_mode(root.path(), 0o777);
    write_files(root.path(), &[("source", "new")]);
    set_mode(&root.path().join("source"), 0o644);
    root
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Writes `new` to the file `name`.
async fn overwrite(root: &Path, method: &str, name: &str) -> (StatusCode, String) {
    let folder = folder_config(root, true);
    let path = format!("/{name}");
    let key = format!("{PATH_PREFIX}/drop{path}");
    let handler = folder.create_handler(Arc::default()).unwrap();
    match method {
        "PUT" => send_request(&folder, "PUT", &path, "new").await,
        "PutObject" => send_request(&folder, "PUT", &key, "new").await,
        "CopyObject" => {
            send_request_to(
                handler,
                "PUT",
                &key,
                &[("x-amz-copy-source", "/drop/source")],
                "",
            )
            .await
        }
        "CompleteMultipartUpload" => {
            let (_, initiated) = send_request(&folder, "POST", &format!("{key}?uploads"), "").await;
            let upload = format!("{key}?uploadId={}", text_after(&initiated, "<UploadId>"));
            send_request(&folder, "PUT", &format!("{upload}&partNumber=1"), "new").await;
            let (_, parts) = send_request(&folder, "GET", &upload, "").await;
            send_request(&folder, "POST", &upload, &parts).await
        }
        _ => send_request_to(handler, method, "/source", &[("destination", &path)], "").await,
    }
}

/// Like [`overwrite`], but never as root. Linux keeps credentials per thread, and new threads
/// inherit them.
fn overwrite_unprivileged(root: &Path, method: &str, name: &str) -> (StatusCode, String) {
    let run = || {
        if geteuid().is_root() {
            set_thread_groups(&[Gid::from_raw(SHARED_GROUP)]).unwrap();
            set_thread_gid(Gid::from_raw(AGENT_ID)).unwrap();
            set_thread_uid(Uid::from_raw(AGENT_ID)).unwrap();
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(overwrite(root, method, name))
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// Encodes an ACL in which the owner has `owner`, `AGENT_ID` can write, the group has `group`, and
/// others can read.
fn encode_acl(owner: u16, group: u16) -> Vec<u8> {
    let entries =
        [(1_u16, owner), (2, 6), (4, group), (0x10, 6), (0x20, 4)].map(|(tag, permissions)| {
            let id = if tag == 2 { AGENT_ID } else { u32::MAX };
            [
                &tag.to_le_bytes()[..],
                &permissions.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat()
        });
    [2_u32.to_le_bytes().to_vec(), entries.concat()].concat()
}

fn read_attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = vec![0; 1_024];
    let length = getxattr(path, name, &mut value).ok()?;
    Some(value[..length].to_vec())
}

#[test]
fn read_only_file_is_not_overwritten() {
    let root = create_folder();
    let file = root.path().join("a");
    fs::write(&file, "old").unwrap();
    set_mode(&file, 0o444);
    for method in METHODS.into_iter().chain(["MOVE"]) {
        let (status, text) = overwrite_unprivileged(root.path(), method, "a");
        assert!(
            status == 403 && text.contains("no write permission"),
            "{method}: {status} {text}"
        );
        assert_eq!(fs::read(&file).unwrap(), b"old");
    }
}

#[tokio::test]
async fn overwrite_keeps_owner_group_acl_and_extended_attributes() {
    for method in METHODS {
        let root = create_folder();
        let [file, plain] = ["a", "plain"].map(|name| root.path().join(name));
        write_files(root.path(), &[("a", "old"), ("plain", "old")]);
        if geteuid().is_root() {
            chown(&file, Some(OTHER_ID), Some(SHARED_GROUP)).unwrap();
        }
        setxattr(&file, "user.origin", b"scanner", XattrFlags::empty()).unwrap();
        setxattr(&file, POSIX_ACL, &encode_acl(6, 0), XattrFlags::empty()).unwrap();
        // A multipart upload creates a directory, which its owner must be able to enter.
        setxattr(
            root.path(),
            "system.posix_acl_default",
            &encode_acl(7, 6),
            XattrFlags::empty(),
        )
        .unwrap();
        for (name, path) in [("a", &file), ("plain", &plain)] {
            let describe = || {
                let info = path.metadata().unwrap();
                let attributes = ["user.origin", POSIX_ACL].map(|name| read_attribute(path, name));
                (info.uid(), info.gid(), info.mode(), attributes)
            };
            let before = describe();
            assert!(
                overwrite(root.path(), method, name).await.0.is_success(),
                "{method} {name}"
            );
            assert_eq!(
                (describe(), fs::read(path).unwrap()),
                (before, b"new".to_vec()),
                "{method} {name}"
            );
        }
    }
}

#[tokio::test]
async fn overwrite_drops_s3_metadata() {
    let root = create_folder();
    assert_eq!(overwrite(root.path(), "PutObject", "a").await.0, 200);
    assert!(read_attribute(&root.path().join("a"), S3_METADATA_ATTRIBUTE).is_some());
    assert_eq!(overwrite(root.path(), "PUT", "a").await.0, 204);
    assert_eq!(
        read_attribute(&root.path().join("a"), S3_METADATA_ATTRIBUTE),
        None
    );
}

#[test]
#[ignore = "needs root"]
fn agent_overwrites_its_own_file_in_roots_group() {
    let root = create_folder();
    let file = root.path().join("a");
    fs::write(&file, "old").unwrap();
    chown(&file, Some(AGENT_ID), Some(0)).unwrap();
    set_mode(&file, 0o640);
    assert_eq!(overwrite_unprivileged(root.path(), "PUT", "a").0, 204);
    let info = file.metadata().unwrap();
    assert_eq!((info.gid(), info.mode() & 0o777), (AGENT_ID, 0o600));
}

#[test]
#[ignore = "needs root"]
fn unprivileged_overwrite_keeps_the_groups_permissions_or_is_refused() {
    for (group, mode, acl_group, new_group) in [
        (SHARED_GROUP, 0o660, None, Some(SHARED_GROUP)),
        (SHARED_GROUP, 0o620, None, Some(SHARED_GROUP)),
        (OTHER_ID, 0o666, None, Some(AGENT_ID)),
        (OTHER_ID, 0o646, None, None),
        (0, 0o646, None, None),
        (OTHER_ID, 0o664, Some(4), Some(AGENT_ID)),
        (OTHER_ID, 0o664, Some(6), None),
    ] {
        for method in METHODS {
            let root = create_folder();
            let file = root.path().join("a");
            fs::write(&file, "old").unwrap();
            chown(&file, Some(OTHER_ID), Some(group)).unwrap();
            set_mode(&file, mode);
            if let Some(permissions) = acl_group {
                setxattr(
                    &file,
                    POSIX_ACL,
                    &encode_acl(6, permissions),
                    XattrFlags::empty(),
                )
                .unwrap();
            }
            let (status, text) = overwrite_unprivileged(root.path(), method, "a");
            let case = format!("{method} {mode:o} {acl_group:?}: {status} {text}");
            let info = file.metadata().unwrap();
            let content = fs::read_to_string(&file).unwrap();
            let expected = (
                new_group.unwrap_or(group),
                mode,
                new_group.map_or("old", |_| "new"),
            );
            assert_eq!(
                (info.gid(), info.mode() & 0o777, content.as_str()),
                expected,
                "{case}"
            );
            assert_eq!(
                status == 403 && text.contains("changing its group"),
                new_group.is_none(),
                "{case}"
            );
        }
    }
}

#[tokio::test]
async fn overwrite_follows_a_symbolic_link_unless_its_target_is_locked() {
    for method in METHODS {
        let root = create_folder();
        write_files(root.path(), &[("d/free", "old"), ("d/locked", "old")]);
        for (link, target) in [
            ("first", "second"),
            ("second", "d/free"),
            ("third", "d/locked"),
        ] {
            symlink(target, root.path().join(link)).unwrap();
        }
        send_request(
            &folder_config(root.path(), true),
            "LOCK",
            "/d/locked",
            LOCK_BODY,
        )
        .await;
        assert!(
            overwrite(root.path(), method, "first").await.0.is_success(),
            "{method}"
        );
        let (status, text) = overwrite(root.path(), method, "third").await;
        assert!(
            status.is_client_error() && text.contains("locked"),
            "{method}: {status} {text}"
        );
        let contents =
            ["d/free", "d/locked"].map(|name| fs::read_to_string(root.path().join(name)).unwrap());
        assert_eq!(contents, ["new", "old"], "{method}");
        assert!(
            ["first", "second", "third"]
                .iter()
                .all(|link| root.path().join(link).is_symlink())
        );
    }
}

#[tokio::test]
async fn overwrite_changes_nothing_outside_the_folder_or_hidden() {
    let root = create_folder();
    let outside = create_folder();
    write_files(outside.path(), &[("secret", "old")]);
    write_files(root.path(), &[(".warren-part-1", "old")]);
    let relative = Path::new("..").join(outside.path().file_name().unwrap());
    for (link, target) in [
        ("absolute", outside.path().join("secret")),
        ("relative", relative.join("secret")),
        ("missing-outside", relative.join("missing")),
        ("dir", relative),
        ("chain", "relative".into()),
        ("hidden", ".warren-part-1".into()),
        ("broken", "missing".into()),
        ("loop", "loop".into()),
    ] {
        symlink(target, root.path().join(link)).unwrap();
    }
    let _socket = std::os::unix::net::UnixListener::bind(root.path().join("socket")).unwrap();
    let before = snapshot_tree(outside.path());
    for method in METHODS {
        for name in [
            "absolute",
            "relative",
            "missing-outside",
            "chain",
            "hidden",
            "broken",
            "loop",
            "socket",
        ] {
            let (status, text) = overwrite(root.path(), method, name).await;
            assert!(
                status == 403 && text.contains("cannot overwrite"),
                "{method} {name}: {status} {text}"
            );
        }
        assert!(
            overwrite(root.path(), method, "dir/secret")
                .await
                .0
                .is_client_error(),
            "{method}"
        );
        // A hard link is the one way in which a file can be both inside and outside.
        let name = format!("hard-{method}");
        fs::hard_link(outside.path().join("secret"), root.path().join(&name)).unwrap();
        assert!(
            overwrite(root.path(), method, &name).await.0.is_success(),
            "{method}"
        );
        assert_eq!(snapshot_tree(outside.path()), before, "{method}");
    }
    assert_eq!(
        fs::read(root.path().join(".warren-part-1")).unwrap(),
        b"old"
    );
}
