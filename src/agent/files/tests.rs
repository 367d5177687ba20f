//! Tests that send complete requests. Each request gets a new handler that shares only the disk
//! with the others, as if it had been routed to a different agent.

use std::{fs, time::Instant};

use dav_server::fs::{DavFileSystem, OpenOptions as DavOptions, ReadDirMeta};
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use hyper::{StatusCode, client::conn::http1, server, service::service_fn};
use hyper_util::rt::TokioIo;
use warren_core::trusted_clock::TrustedClock;

use super::*;
use crate::locks::unix_seconds;

pub(crate) const LOCK_BODY: &str = "<lockinfo xmlns='DAV:'><lockscope><exclusive/></lockscope><locktype><write/></locktype>\
                    <owner>Ann</owner></lockinfo>";

/// Sends a request to a folder, and returns the response's status and body.
pub(crate) async fn send_request(
    folder: &FolderConfig,
    method: &str,
    path: &str,
    body: &str,
) -> (StatusCode, String) {
    send_request_to(
        folder.create_handler(Arc::default()).unwrap(),
        method,
        path,
        &[],
        body,
    )
    .await
}

pub(crate) async fn send_request_to(
    handler: FolderHandler,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (StatusCode, String) {
    let response = open_response(handler, method, path, headers, body).await;
    let status = response.status();
    let text = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(text.to_vec()).unwrap())
}

pub(crate) async fn open_response(
    handler: FolderHandler,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response<Incoming> {
    let service = service_fn(move |request| {
        let handler = handler.clone();
        async move { Ok::<_, !>(handler.handle("drop", request).await) }
    });
    let (connection, server_io) = tokio::io::duplex(256 << 10);
    let serving =
        server::conn::http1::Builder::new().serve_connection(TokioIo::new(server_io), service);
    tokio::spawn(async move { drop(serving.await) });
    let (mut sender, connection) = http1::handshake(TokioIo::new(connection)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(BUCKET_HEADER, "drop");
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, value.as_bytes())
    });
    let request = request
        .body(Full::new(Bytes::from(body.to_owned())))
        .unwrap();
    sender.send_request(request).await.unwrap()
}

pub(crate) fn folder_config(path: &Path, writable: bool) -> FolderConfig {
    FolderConfig {
        path: path.to_owned(),
        writable,
        limits: WriteLimits::default(),
        protected: Vec::new(),
    }
}

async fn request_status(
    folder: &FolderConfig,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> u16 {
    send_request_to(
        folder.create_handler(Arc::default()).unwrap(),
        method,
        path,
        headers,
        body,
    )
    .await
    .0
    .as_u16()
}

pub(crate) fn text_after<'a>(text: &'a str, marker: &str) -> &'a str {
    text.split_once(marker)
        .unwrap_or_else(|| panic!("{text}"))
        .1
        .split('<')
        .next()
        .unwrap()
}

#[tokio::test]
async fn lock_blocks_other_callers_unicode_variants_and_s3() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let path = "/%C3%9C";
    let (lock_status, text) = send_request(&folder, "LOCK", path, LOCK_BODY).await;
    assert!(
        lock_status == StatusCode::CREATED && text.contains(">Ann<") && text.contains("Second-"),
        "{text}"
    );
    let token = format!(
        "<opaquelocktoken:{}>",
        text_after(&text, "opaquelocktoken:")
    );
    let condition = format!("({token})");
    let key = format!("{PATH_PREFIX}/drop{path}");
    let if_header = ("if", &*condition);
    let token_header = ("lock-token", &*token);
    let bob = ("warren-caller", "bob");
    for (method, path, headers, expected) in [
        ("PUT", "/U%CC%88", &[][..], 423),
        ("PUT", path, &[if_header, bob], 423),
        ("UNLOCK", path, &[token_header, bob], 403),
        ("PUT", &key, &[], 409),
        ("DELETE", &key, &[], 409),
        ("DELETE", "/.warren-part-locks/table", &[], 404),
        ("GET", path, &[bob], 200),
        ("PUT", path, &[if_header], 204),
        ("LOCK", path, &[if_header], 200),
        ("UNLOCK", path, &[token_header], 204),
        ("PUT", path, &[if_header], 412),
        ("PUT", &key, &[], 200),
    ] {
        assert_eq!(
            request_status(&folder, method, path, headers, "").await,
            expected,
            "{method} {path} {headers:?}"
        );
    }
    assert_eq!(
        request_status(
            &folder,
            "LOCK",
            path,
            &[],
            &LOCK_BODY.replace("Ann", &"n".repeat(2_000))
        )
        .await,
        413
    );
}

#[tokio::test]
async fn concurrent_lock_requests_have_one_winner() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    fs::write(temp.path().join("a"), "").unwrap();
    let mut statuses =
        join_all((0..6).map(|_| request_status(&folder, "LOCK", "/a", &[], LOCK_BODY))).await;
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 423, 423, 423, 423, 423]);
}

#[tokio::test]
async fn lock_blocks_upload_already_in_progress() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let inner = folder.create_handler(Arc::default()).unwrap().fs;
    let options = DavOptions {
        write: true,
        truncate: true,
        ..DavOptions::default()
    };
    let mut upload = inner
        .open(&DavPath::new("/a").unwrap(), options)
        .await
        .unwrap();
    upload.write_bytes("late".into()).await.unwrap();
    assert_eq!(
        request_status(&folder, "LOCK", "/a", &[], LOCK_BODY).await,
        201
    );
    assert!(upload.flush().await.is_err());
    assert_eq!(fs::read(temp.path().join("a")).unwrap(), b"");
}

#[cfg(unix)]
#[tokio::test]
async fn all_write_methods_enforce_limits() {
    let temp = tempfile::tempdir().unwrap();
    let unlimited = folder_config(temp.path(), true);
    let key = format!("{PATH_PREFIX}/drop/new");
    fs::write(temp.path().join("old"), "123456").unwrap();
    let (_, initiated) = send_request(&unlimited, "POST", &format!("{key}?uploads"), "").await;
    let upload = format!("{key}?uploadId={}", text_after(&initiated, "<UploadId>"));
    let part = |number: usize| format!("{upload}&partNumber={number}");
    for number in [1, 2] {
        assert_eq!(
            request_status(&unlimited, "PUT", &part(number), &[], "123").await,
            200
        );
    }
    let (_, parts) = send_request(&unlimited, "GET", &upload, "").await;
    for (max_file_size, min_free_space, by_dav, by_s3) in
        [(Some(5), None, 413, 400), (None, Some(u64::MAX), 507, 507)]
    {
        let folder = FolderConfig {
            limits: WriteLimits {
                max_file_size,
                min_free_space,
            },
            ..unlimited.clone()
        };
        for (method, path, headers, body, expected) in [
            ("PUT", "/new", &[][..], "123456", by_dav),
            (
                "PUT",
                "/new",
                &[("transfer-encoding", "chunked")],
                "123456",
                by_dav,
            ),
            ("COPY", "/old", &[("destination", "/new")], "", by_dav),
            ("PUT", &key, &[], "123456", by_s3),
            (
                "PUT",
                &key,
                &[("x-amz-copy-source", "/drop/old")],
                "",
                by_s3,
            ),
            ("PUT", &part(3), &[], "123456", by_s3),
            (
                "PUT",
                &part(3),
                &[("x-amz-copy-source", "/drop/old")],
                "",
                by_s3,
            ),
            ("POST", &upload, &[], &parts, by_s3),
        ] {
            assert_eq!(
                request_status(&folder, method, path, headers, body).await,
                expected,
                "{path} {headers:?}"
            );
            assert!(!temp.path().join("new").exists());
        }
    }
    let full = FolderConfig {
        limits: WriteLimits {
            max_file_size: None,
            min_free_space: Some(u64::MAX),
        },
        ..unlimited.clone()
    };
    for (method, path) in [
        ("MKCOL", "/new".to_owned()),
        ("PUT", format!("{key}/")),
        ("PUT", format!("{key}/a")),
        ("POST", format!("{key}?uploads")),
    ] {
        assert_eq!(
            request_status(&full, method, &path, &[], "").await,
            507,
            "{path}"
        );
        assert!(!temp.path().join("new").exists());
    }
    let enough = FolderConfig {
        limits: WriteLimits {
            max_file_size: Some(6),
            min_free_space: Some(1),
        },
        ..unlimited
    };
    assert_eq!(
        request_status(&enough, "POST", &upload, &[], &parts).await,
        200
    );
    assert_eq!(
        request_status(&enough, "PUT", "/new", &[], "123456").await,
        204
    );
}

#[tokio::test]
async fn listing_removes_abandoned_temp_files() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, age: u64| {
        let file = fs::File::create(folder.path().join(name)).unwrap();
        let time = SystemTime::now() - Duration::from_secs(age);
        file.set_times(fs::FileTimes::new().set_modified(time).set_accessed(time))
            .unwrap();
    };
    write(".warren-part-old", 90_000);
    write(".warren-part-new", 60);
    write("bill.pdf", 900_000);
    let names = || {
        let names = fs::read_dir(folder.path()).unwrap();
        let mut names: Vec<_> = names.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let root = DavPath::new("/").unwrap();
    let config = folder_config(folder.path(), true);
    let inner = config.create_handler(Arc::default()).unwrap().fs;
    assert!(inner.read_dir(&root, ReadDirMeta::Data).await.is_ok());
    assert_eq!(names().len(), 3, "the clock is in doubt after a start");
    *CLOCK.lock() = TrustedClock::new(unix_seconds(), unix_seconds(), Instant::now());
    for (may_write, remaining) in [
        (
            false,
            [".warren-part-new", ".warren-part-old", "bill.pdf"].as_slice(),
        ),
        (true, &[".warren-part-new", "bill.pdf"]),
    ] {
        let config = folder_config(folder.path(), may_write);
        let inner = config.create_handler(Arc::default()).unwrap().fs;
        assert!(inner.read_dir(&root, ReadDirMeta::Data).await.is_ok());
        assert_eq!(names(), remaining);
    }
    listing_keeps_an_upload_that_has_just_been_given_an_old_time().await;
}

/// Needs a clock that is trusted, and all tests of the process share the clock.
async fn listing_keeps_an_upload_that_has_just_been_given_an_old_time() {
    let temp = tempfile::tempdir().unwrap();
    let inner = folder_config(temp.path(), true)
        .create_handler(Arc::default())
        .unwrap()
        .fs;
    let (_, upload) = TempFile::create(inner.dir.clone(), Path::new("a")).unwrap();
    modified_time::set_for_upload(&inner.dir, &upload.temp_path, SystemTime::UNIX_EPOCH);
    assert!(
        inner
            .list_dir(&DavPath::new("/").unwrap())
            .await
            .unwrap()
            .is_empty()
    );
    upload.persist().unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn listing_reads_properties_once_and_is_sent_in_batches() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let count = 2 * dav_fs::LISTING_BATCH_SIZE;
    for number in 0..count {
        fs::write(temp.path().join(format!("{number:03}")), "").unwrap();
    }
    let marked = ["001".to_owned(), format!("{:03}", count - 1)];
    for name in &marked {
        let body = format!(
            "<propertyupdate xmlns='DAV:'><set><prop><displayname>is-{name}</displayname></prop></set></propertyupdate>"
        );
        send_request(&folder, "PROPPATCH", &format!("/{name}"), &body).await;
    }
    let handler = folder.create_handler(Arc::default()).unwrap();
    let response = open_response(handler.clone(), "PROPFIND", "/", &[], "").await;
    let mut body = response.into_body();
    let mut chunks = Vec::new();
    while let Some(frame) = body.frame().await {
        chunks.push(frame.unwrap().into_data().unwrap());
    }
    assert!(chunks.len() < count / 4, "{} chunks", chunks.len());
    let text = String::from_utf8(chunks.concat()).unwrap();
    let entries = text
        .split("<D:href>/")
        .filter(|entry| entry.contains(">is-"));
    let found: Vec<_> = entries
        .map(|entry| [&entry[..3], text_after(entry, ">is-")])
        .collect();
    assert_eq!(found, marked.each_ref().map(|name| [name.as_str(); 2]));

    let mut files = handler.fs;
    let root = DavPath::new("/").unwrap();
    let entries = files.list_dir(&root).await.unwrap();
    let listing = PropfindListing {
        entries,
        ..PropfindListing::default()
    };
    files.listing = Some(Arc::new(Mutex::new(listing)));
    let mut entries = files.read_dir(&root, ReadDirMeta::Data).await.unwrap();
    assert!(futures_util::StreamExt::next(&mut entries).await.is_some());
    fs::remove_file(temp.path().join("001")).unwrap();
    let path = DavPath::new("/001").unwrap();
    assert_eq!(
        files.get_props(&path, true).await.unwrap().len(),
        1,
        "the file was read again"
    );
}

#[tokio::test]
async fn upload_with_a_wrong_checksum_keeps_the_old_file() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let file = temp.path().join("a");
    for header in [
        ("content-md5", "kAFQmDzST7DWlj99KOF/cg=="),
        ("oc-checksum", "MD5:900150983cd24fb0d6963f7d28e17f72"),
        (
            "oc-checksum",
            "ADLER32:024d0127 SHA1:A9993E364706816ABA3E25717850C26C9CD0D89D",
        ),
    ] {
        fs::write(&file, "old").unwrap();
        for (body, status, content) in [("abd", 400, "old"), ("abc", 204, "abc")] {
            assert_eq!(
                request_status(&folder, "PUT", "/a", &[header], body).await,
                status,
                "{header:?}"
            );
            assert_eq!(fs::read_to_string(&file).unwrap(), content);
        }
    }
}

#[tokio::test]
async fn download_fails_if_the_file_is_truncated() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("a"), "content").unwrap();
    let inner = folder_config(temp.path(), false)
        .create_handler(Arc::default())
        .unwrap()
        .fs;
    let options = DavOptions {
        read: true,
        ..DavOptions::default()
    };
    let mut download = inner
        .open(&DavPath::new("/a").unwrap(), options)
        .await
        .unwrap();
    fs::write(temp.path().join("a"), "").unwrap();
    assert!(download.read_bytes(7).await.is_err());
}

#[cfg(unix)]
#[tokio::test]
async fn unreadable_directory_is_not_listed_as_empty() {
    use std::os::unix::fs::PermissionsExt;
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), false);
    let closed = temp.path().join("closed");
    write_files(temp.path(), &[("closed/a", "1")]);
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o100)).unwrap();
    // Root can read the directory regardless of its mode.
    let expected = if fs::read_dir(&closed).is_err() {
        403
    } else {
        207
    };
    let status = request_status(&folder, "PROPFIND", "/closed/", &[("depth", "1")], "").await;
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
    assert_eq!(status, expected);
}

#[tokio::test]
async fn propfind_is_refused_only_if_its_response_would_be_huge() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), false);
    let status = async |namespace_length, property_count| {
        let namespace = "n".repeat(namespace_length);
        let properties = "<unknown/>".repeat(property_count);
        let body = format!(
            "<D:propfind xmlns:D='DAV:'><D:prop xmlns='urn:{namespace}'>{properties}</D:prop></D:propfind>"
        );
        request_status(&folder, "PROPFIND", "/", &[("depth", "0")], &body).await
    };

    assert_eq!(status(500, 200).await, 207);
    assert_eq!(status(2000, 200).await, 400);
}

#[tokio::test]
async fn upload_sets_a_modification_time_with_a_fraction() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let handler = folder.create_handler(Arc::default()).unwrap();

    let headers = [("x-oc-mtime", "1700000000.5"), ("x-oc-ctime", "1.5")];
    let response = open_response(handler, "PUT", "/a.txt", &headers, "a").await;
    assert_eq!(response.status(), StatusCode::CREATED);
    assert_eq!(response.headers()["x-oc-mtime"], "accepted");

    let stored = fs::metadata(temp.path().join("a.txt")).unwrap();
    let expected = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_500);
    assert_eq!(stored.modified().unwrap(), expected);
}

#[tokio::test]
async fn upload_does_not_get_the_etag_of_a_file_that_replaces_it() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let files = folder.create_handler(Arc::default()).unwrap().fs;
    let path = DavPath::new("/a.txt").unwrap();

    let options = DavOptions {
        write: true,
        truncate: true,
        ..DavOptions::default()
    };
    let mut file = files.open(&path, options).await.unwrap();
    file.write_bytes("mine".into()).await.unwrap();
    file.flush().await.unwrap();
    let own = file.metadata().await.unwrap().etag();

    send_request(&folder, "PUT", "/a.txt", "another client's").await;
    assert_eq!(files.metadata(&path).await.unwrap().etag(), own);
}

#[cfg(unix)]
#[tokio::test]
async fn proppatch_sets_the_modification_time_or_changes_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    write_files(temp.path(), &[("d/a", "1")]);
    let windows = "<Z:Win32FileAttributes>20</Z:Win32FileAttributes>\
                   <Z:Win32LastModifiedTime>Thu, 01 Jan 1970 00:00:09 GMT</Z:Win32LastModifiedTime>";
    for path in ["d/a", "d"] {
        for (properties, status, expected_s) in [
            ("<lastmodified>7</lastmodified>", "200", 7),
            (
                "<getlastmodified>Thu, 01 Jan 1970 00:00:08 GMT</getlastmodified>",
                "200",
                8,
            ),
            (windows, "200", 9),
            ("<lastmodified>soon</lastmodified>", "409", 9),
            (
                "<lastmodified>10</lastmodified><getetag>x</getetag>",
                "424",
                9,
            ),
        ] {
            let body = format!(
                "<propertyupdate xmlns='DAV:' xmlns:Z='urn:schemas-microsoft-com:'>\
                 <set><prop>{properties}</prop></set></propertyupdate>"
            );
            let (_, text) = send_request(&folder, "PROPPATCH", &format!("/{path}"), &body).await;
            assert!(
                text.contains(&format!("HTTP/1.1 {status}")) && !text.contains("warren"),
                "{text}"
            );
            let modified = temp
                .path()
                .join(path)
                .metadata()
                .unwrap()
                .modified()
                .unwrap();
            assert_eq!(
                modified,
                SystemTime::UNIX_EPOCH + Duration::from_secs(expected_s),
                "{properties}"
            );
        }
    }
}

/// Linux only: macOS file systems cannot hold both forms of a name.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn nfc_and_nfd_names_match_unless_both_exist() {
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let inner = temp.path().join("\u{dc}");
    fs::create_dir(&inner).unwrap();
    fs::write(inner.join("\u{dc}"), "old").unwrap();
    assert_eq!(
        request_status(
            &folder,
            "PROPFIND",
            "/U%CC%88/U%CC%88",
            &[("depth", "0")],
            ""
        )
        .await,
        207
    );
    assert_eq!(
        request_status(&folder, "PUT", "/U%CC%88/U%CC%88", &[], "one").await,
        204
    );
    assert_eq!(fs::read_dir(&inner).unwrap().count(), 1);
    fs::write(inner.join("U\u{308}"), "two").unwrap();
    assert_eq!(
        send_request(&folder, "GET", "/U%CC%88/%C3%9C", "").await.1,
        "one"
    );
    assert_eq!(
        send_request(&folder, "GET", "/%C3%9C/U%CC%88", "").await.1,
        "two"
    );
}

#[cfg(unix)]
#[tokio::test]
async fn written_files_lose_setuid_bit() {
    use std::os::unix::fs::PermissionsExt;
    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let files = ["a", "b"].map(|name| temp.path().join(name));
    fs::write(&files[0], "").unwrap();
    fs::set_permissions(&files[0], fs::Permissions::from_mode(0o4750)).unwrap();
    assert_eq!(
        request_status(&folder, "COPY", "/a", &[("destination", "/b")], "").await,
        201
    );
    assert_eq!(request_status(&folder, "PUT", "/a", &[], "").await, 204);
    assert_eq!(
        files.map(|file| file.metadata().unwrap().permissions().mode() & 0o7777),
        [0o750; 2]
    );
}

#[cfg(unix)]
#[tokio::test]
async fn copy_of_a_private_directory_is_private() {
    use std::os::unix::fs::PermissionsExt;

    let temp = tempfile::tempdir().unwrap();
    let folder = folder_config(temp.path(), true);
    let [open, private] = ["a", "a/private"].map(|name| temp.path().join(name));
    fs::create_dir_all(&private).unwrap();
    fs::write(private.join("file"), "").unwrap();
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).unwrap();

    assert_eq!(
        request_status(&folder, "COPY", "/a", &[("destination", "/b")], "").await,
        201
    );

    let copies = ["b", "b/private"].map(|name| temp.path().join(name));
    let [copied, original] = [copies, [open, private]]
        .map(|paths| paths.map(|path| path.metadata().unwrap().permissions()));
    assert_eq!(copied, original);
    assert!(temp.path().join("b/private/file").exists());
}

/// Every entry below `root` as `PATH=CONTENT`, sorted. Directories and symbolic links have no
/// content.
pub(crate) fn snapshot_tree(root: &Path) -> Vec<String> {
    let mut entries = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let path = entry.path();
            let kind = entry.file_type().unwrap();
            let content = if kind.is_file() {
                fs::read_to_string(&path).unwrap()
            } else {
                String::new()
            };
            entries.push(format!(
                "{}={content}",
                path.strip_prefix(root).unwrap().display()
            ));
            if kind.is_dir() {
                pending.push(path);
            }
        }
    }
    entries.sort();
    entries
}

pub(crate) fn write_files(root: &Path, files: &[(&str, &str)]) {
    for (name, content) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

#[cfg(unix)]
#[tokio::test]
async fn copy_and_move_refuse_overlapping_paths() {
    let root = tempfile::tempdir().unwrap();
    write_files(
        root.path(),
        &[
            ("k/f", "1"),
            ("k/d/g", "2"),
            ("\u{dc}/f", "3"),
            ("other", "4"),
        ],
    );
    for (link, target) in [
        ("to-k", "k"),
        ("to-d", "k/d"),
        ("to-f", "k/f"),
        ("k/out", "../other"),
    ] {
        std::os::unix::fs::symlink(target, root.path().join(link)).unwrap();
    }
    let folder = folder_config(root.path(), true);
    let before = snapshot_tree(root.path());
    for (source, destination) in [
        ("/k/f", "/k"),
        ("/k/f", "/"),
        ("/k/d/g", "http://host//%6b/./"),
        ("/k/f", "/k/d/.."),
        ("/k/f", "/k/f"),
        ("/k", "/k/d"),
        ("/k", "/k/new"),
        ("/", "/k"),
        ("/%C3%9C/f", "/U%CC%88"),
        ("/%C3%9C/f", "/U%CC%88/f"),
        ("/k/f", "/to-k"),
        ("/k/f", "/to-k/f"),
        ("/to-d/g", "/k"),
        ("/to-f", "/k/f"),
        ("/k", "/to-d/new"),
        ("/to-k/out", "/k"),
    ] {
        for method in ["MOVE", "COPY"] {
            let status =
                request_status(&folder, method, source, &[("destination", destination)], "").await;
            assert_eq!(
                (status, &snapshot_tree(root.path())),
                (403, &before),
                "{method} {source} {destination}"
            );
        }
    }
}

#[cfg(unix)]
#[tokio::test]
async fn deleting_a_symbolic_link_keeps_its_target() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &[("data/file", "1")]);
    let folder = folder_config(root.path(), true);
    let before = snapshot_tree(root.path());
    for (target, path) in [
        ("data", "/link"),
        ("data", "/link/"),
        ("data/file", "/link"),
        ("missing", "/link"),
    ] {
        std::os::unix::fs::symlink(target, root.path().join("link")).unwrap();
        let status = request_status(&folder, "DELETE", path, &[], "").await;
        assert_eq!(
            (status, &snapshot_tree(root.path())),
            (204, &before),
            "{path} -> {target}"
        );
    }
}

#[cfg(unix)]
#[tokio::test]
async fn deleting_a_directory_removes_its_hidden_entries_but_not_their_targets() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &[("outside/f", "1"), ("folder/kept/f", "2")]);
    let folder = folder_config(&root.path().join("folder"), true);
    let before = snapshot_tree(root.path());
    write_files(
        &folder.path,
        &[
            ("d/e/f", "3"),
            ("d/.warren-part-1", "4"),
            ("d/.warren-part-2/new", "5"),
        ],
    );
    for (link, target) in [
        ("d/e/near", "f"),
        ("d/inside", "../kept"),
        ("d/outside", "../../outside"),
    ] {
        std::os::unix::fs::symlink(target, folder.path.join(link)).unwrap();
    }
    let _socket = std::os::unix::net::UnixListener::bind(folder.path.join("d/s")).unwrap();
    let full = snapshot_tree(root.path());
    assert_eq!(
        request_status(&folder, "DELETE", "/d/", &[("depth", "0")], "").await,
        405
    );
    assert_eq!(snapshot_tree(root.path()), full);
    assert_eq!(request_status(&folder, "DELETE", "/d/", &[], "").await, 204);
    assert_eq!(snapshot_tree(root.path()), before);
}

#[tokio::test]
async fn failed_copy_or_move_keeps_the_destination() {
    let root = tempfile::tempdir().unwrap();
    write_files(
        root.path(),
        &[
            ("new/small", "1"),
            ("new/large", "123456"),
            ("old/f", "2"),
            ("locked", "3"),
        ],
    );
    let limits = WriteLimits {
        max_file_size: Some(5),
        min_free_space: None,
    };
    let folder = FolderConfig {
        limits,
        ..folder_config(root.path(), true)
    };
    assert_eq!(
        request_status(&folder, "LOCK", "/locked", &[], LOCK_BODY).await,
        200
    );
    let before = snapshot_tree(root.path());
    for (method, source, destination, header, expected) in [
        ("COPY", "/new/large", "/old/f", ("overwrite", "T"), 413),
        ("COPY", "/new/large", "/old", ("overwrite", "T"), 413),
        ("COPY", "/new", "/old", ("overwrite", "T"), 413),
        ("COPY", "/new", "/absent", ("overwrite", "T"), 413),
        ("COPY", "/new/small", "/old", ("depth", "0"), 403),
        ("MOVE", "/missing", "/old", ("overwrite", "T"), 404),
        ("MOVE", "/new", "/old", ("overwrite", "F"), 412),
        ("MOVE", "/new", "/old", ("overwrite", "f"), 412),
        ("MOVE", "/new", "/old", ("overwrite", "no"), 400),
        ("MOVE", "/new", "/old", ("if-match", "\"stale\""), 412),
        ("MOVE", "/locked", "/old", ("overwrite", "T"), 423),
        ("MOVE", "/new", "/locked", ("overwrite", "T"), 423),
    ] {
        let status = request_status(
            &folder,
            method,
            source,
            &[("destination", destination), header],
            "",
        )
        .await;
        assert_eq!(
            (status, &snapshot_tree(root.path())),
            (expected, &before),
            "{method} {source} {destination}"
        );
    }
    let key = format!("{PATH_PREFIX}/drop/old/f");
    assert_eq!(
        request_status(
            &folder,
            "PUT",
            &key,
            &[("x-amz-copy-source", "/drop/old/f")],
            ""
        )
        .await,
        200
    );
    assert_eq!(
        snapshot_tree(root.path()),
        before,
        "an S3 copy onto itself keeps the content"
    );
}

#[cfg(unix)]
#[tokio::test]
async fn copy_and_move_replace_files_and_directories() {
    let root = tempfile::tempdir().unwrap();
    write_files(
        root.path(),
        &[
            ("a/d/f", "1"),
            ("b/old", "2"),
            ("c", "3"),
            ("e/old", "4"),
            ("g", "5"),
        ],
    );
    let folder = folder_config(root.path(), true);
    for (method, source, destination) in [
        ("COPY", "/a", "/b"),
        ("MOVE", "/a", "/c"),
        ("COPY", "/g", "/e"),
        ("MOVE", "/g", "/c/d/f"),
    ] {
        assert_eq!(
            request_status(&folder, method, source, &[("destination", destination)], "").await,
            204
        );
    }
    assert_eq!(
        snapshot_tree(root.path()),
        ["b/d/f=1", "b/d=", "b=", "c/d/f=5", "c/d=", "c=", "e=5"]
    );
}
