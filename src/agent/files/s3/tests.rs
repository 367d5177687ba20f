//! Tests that send complete S3 requests in the form in which the gateway forwards them.

use std::{fs, sync::Arc};

use hyper::StatusCode;
use warren_protocols::s3::PATH_PREFIX;

use super::super::{
    FolderShared, MAX_CONCURRENT_COPIES,
    tests::{folder_config, open_response, send_request, send_request_to},
};

#[tokio::test]
async fn read_only_folder_rejects_writes_before_parsing_xml() {
    let folder = tempfile::tempdir().unwrap();
    let id = "0".repeat(32);
    for path in ["/drop?delete".to_owned(), format!("/drop/a?uploadId={id}")] {
        for (write, code) in [(false, "AccessDenied"), (true, "MalformedXML")] {
            let config = folder_config(folder.path(), write);
            let (_, text) = send_request(
                &config,
                "POST",
                &format!("{PATH_PREFIX}{path}"),
                "<!DOCTYPE a><a/>",
            )
            .await;
            assert!(
                text.contains(&format!("<Code>{code}</Code>")),
                "{path}: {text}"
            );
        }
    }
}

#[tokio::test]
async fn webdav_rejects_doctype_and_oversized_xml() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder_config(folder.path(), false);
    let propfind = "<propfind xmlns=\"DAV:\"><allprop/></propfind>";
    assert_eq!(
        send_request(&config, "PROPFIND", "/", propfind).await.0,
        StatusCode::MULTI_STATUS
    );
    let with_doctype = format!("<!DOCTYPE propfind>{propfind}");
    assert_eq!(
        send_request(&config, "PROPFIND", "/", &with_doctype)
            .await
            .0,
        StatusCode::BAD_REQUEST
    );
    let deep = propfind.replace(
        "<allprop/>",
        &format!("<prop>{}{}</prop>", "<a>".repeat(31), "</a>".repeat(31)),
    );
    assert_eq!(
        send_request(&config, "PROPFIND", "/", &deep).await.0,
        StatusCode::BAD_REQUEST
    );
    let long = " ".repeat(70_000);
    assert_eq!(
        send_request(&config, "PROPFIND", "/", &long).await.0,
        StatusCode::PAYLOAD_TOO_LARGE
    );
}

#[tokio::test]
async fn concurrent_copies_are_limited() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a"), "x").unwrap();
    let config = folder_config(folder.path(), true);
    let shared = Arc::<FolderShared>::default();
    let copy = async || {
        let handler = config.create_handler(shared.clone()).unwrap();
        send_request_to(
            handler,
            "PUT",
            &format!("{PATH_PREFIX}/drop/b"),
            &[("x-amz-copy-source", "/drop/a")],
            "",
        )
        .await
    };
    let others = shared
        .copy_permits
        .try_acquire_many(MAX_CONCURRENT_COPIES as u32)
        .unwrap();
    let (status, text) = copy().await;
    assert!(
        status == StatusCode::SERVICE_UNAVAILABLE && text.contains("<Code>SlowDown<"),
        "{text}"
    );
    drop(others);
    assert_eq!(copy().await.0, StatusCode::OK);
    assert_eq!(
        shared.copy_permits.available_permits(),
        MAX_CONCURRENT_COPIES
    );
}

#[tokio::test]
async fn multipart_uploads_are_listed_in_pages() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder_config(folder.path(), true);
    for key in ["c", "a", "b", "a"] {
        assert_eq!(
            send_request(
                &config,
                "POST",
                &format!("{PATH_PREFIX}/drop/{key}?uploads"),
                ""
            )
            .await
            .0,
            StatusCode::OK
        );
    }
    let mut keys = Vec::new();
    let mut markers = String::new();
    loop {
        let path = format!("{PATH_PREFIX}/drop?uploads&max-uploads=1{markers}");
        let (_, text) = send_request(&config, "GET", &path, "").await;
        let field = |name: &str| {
            let (_, rest) = text.split_once(&format!("<{name}>"))?;
            rest.split_once('<').map(|(value, _)| value.to_owned())
        };
        keys.push(field("Key").unwrap());
        if field("IsTruncated").unwrap() == "false" {
            break;
        }
        let [key, id] = ["NextKeyMarker", "NextUploadIdMarker"].map(|name| field(name).unwrap());
        markers = format!("&key-marker={key}&upload-id-marker={id}");
    }
    assert_eq!(keys, ["a", "a", "b", "c"]);
}

#[tokio::test]
async fn download_can_be_given_a_name_that_is_not_ascii() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a"), "content").unwrap();
    let config = folder_config(folder.path(), false);
    let handler = config.create_handler(Arc::default()).unwrap();

    let query = "response-content-disposition=attachment%3Bfilename%3DK%C3%B6ln";
    let path = format!("{PATH_PREFIX}/drop/a?{query}");
    let response = open_response(handler, "GET", &path, &[], "").await;

    let disposition = response.headers()["content-disposition"].as_bytes();
    assert_eq!(disposition, "attachment;filename=K\u{f6}ln".as_bytes());
}

#[tokio::test]
async fn empty_file_etag_does_not_look_like_md5() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("empty"), "").unwrap();
    let (_, text) = send_request(
        &folder_config(folder.path(), false),
        "GET",
        &format!("{PATH_PREFIX}/drop"),
        "",
    )
    .await;
    assert!(text.contains("-1&quot;</ETag>"), "{text}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn directory_without_a_marker_is_removed_with_its_last_key() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("site")).unwrap();
    let config = folder_config(folder.path(), true);
    for (method, key, source, expected) in [
        ("PUT", "site/a/b/x", "", "site/ site/a/b/x"),
        ("DELETE", "site/a/b/x", "", "site/"),
        ("PUT", "site/a/x", "", "site/ site/a/x"),
        ("PUT", "site/a/", "", "site/ site/a/ site/a/x"),
        ("DELETE", "site/a/x", "", "site/ site/a/"),
        ("PUT", "b/c/", "/drop/site/a/", "b/c/ site/ site/a/"),
        ("PUT", "b/c/x", "", "b/c/ b/c/x site/ site/a/"),
        ("DELETE", "b/c/", "", "b/c/x site/ site/a/"),
        ("DELETE", "b/c/x", "", "site/ site/a/"),
        ("PUT", "b", "", "b site/ site/a/"),
        // The site's own directory stays, whether or not it is empty.
        ("DELETE", "site/", "", "b site/ site/a/"),
        ("DELETE", "site/a/", "", "b site/"),
        ("PUT", "site/", "", "b site/"),
        ("DELETE", "site/", "", "b site/"),
    ] {
        let handler = config.create_handler(Arc::default()).unwrap();
        let path = format!("{PATH_PREFIX}/drop/{key}");
        let copy = (!source.is_empty()).then_some(("x-amz-copy-source", source));
        let (status, text) = send_request_to(handler, method, &path, copy.as_slice(), "").await;
        assert!(status.is_success(), "{method} {key}: {text}");
        let (_, text) = send_request(&config, "GET", &format!("{PATH_PREFIX}/drop"), "").await;
        let keys = text
            .split("<Key>")
            .skip(1)
            .filter_map(|rest| rest.split('<').next());
        assert_eq!(
            keys.collect::<Vec<_>>().join(" "),
            expected,
            "{method} {key}"
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn upload_recreates_a_parent_that_a_concurrent_delete_removes() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder_config(folder.path(), true).open_dir().unwrap();
    let is_removed = std::cell::Cell::new(false);
    let create = || {
        is_removed.set(is_removed.get() || dir.remove_dir("a").is_ok());
        dir.write("a/x", "")
    };
    super::directories::create_with_parents(&dir, "a/x".as_ref(), create).unwrap();
    assert!(is_removed.get());
}

#[tokio::test]
async fn conditions_ranges_and_directory_keys_are_honored_or_refused() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a"), "content").unwrap();
    let config = folder_config(folder.path(), true);
    let (_, listed) = send_request(&config, "GET", &format!("{PATH_PREFIX}/drop"), "").await;
    let etag = listed.split("&quot;").nth(1).unwrap();
    for (method, key, header, expected) in [
        ("GET", "a", ("if-match", etag), 200),
        ("GET", "a", ("if-match", "stale"), 412),
        ("GET", "a", ("if-none-match", etag), 304),
        ("GET", "a", ("if-none-match", "\u{f6}"), 200),
        ("GET", "a", ("range", "bytes=-500"), 206),
        ("PUT", "b/", ("x-amz-copy-source", "/drop/a"), 400),
        ("PUT", "b", ("x-amz-copy-source", "/drop/a/"), 404),
        ("DELETE", "a", ("x-amz-if-match-size", "3"), 501),
    ] {
        let handler = config.create_handler(Arc::default()).unwrap();
        let path = format!("{PATH_PREFIX}/drop/{key}");
        let (status, text) = send_request_to(handler, method, &path, &[header], "").await;
        assert!(
            status == expected && status.is_success() == (text == "content"),
            "{header:?}: {status} {text}"
        );
    }
    for condition in ["<Size>3</Size>", "<VersionId>1</VersionId>"] {
        let body = format!("<Delete><Object><Key>a</Key>{condition}</Object></Delete>");
        let (_, text) = send_request(
            &config,
            "POST",
            &format!("{PATH_PREFIX}/drop?delete"),
            &body,
        )
        .await;
        assert!(text.contains("<Code>NotImplemented<"), "{text}");
    }
    assert!(folder.path().join("a").exists() && !folder.path().join("b").exists());
}

#[tokio::test]
async fn concurrent_if_match_puts_have_one_winner() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder_config(folder.path(), true);
    let shared = Arc::<FolderShared>::default();
    let path = format!("{PATH_PREFIX}/drop/a");
    for round in 0..20 {
        fs::write(folder.path().join("a"), "x".repeat(round + 10)).unwrap();
        let (_, listed) = send_request(&config, "GET", &format!("{PATH_PREFIX}/drop"), "").await;
        let etag = listed.split("&quot;").nth(1).unwrap().to_owned();
        let put = async |body: &str| {
            let handler = config.create_handler(shared.clone()).unwrap();
            send_request_to(handler, "PUT", &path, &[("if-match", &etag)], body)
                .await
                .0
        };
        let (one, other) = tokio::join!(put("1"), put("22"));
        assert_eq!(
            [one, other]
                .iter()
                .filter(|status| **status == StatusCode::OK)
                .count(),
            1,
            "{one} {other}"
        );
    }
}
