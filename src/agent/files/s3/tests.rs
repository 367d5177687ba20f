//! Tests that send complete S3 requests in the form in which the gateway forwards them.

use std::{fs, sync::Arc};

use hyper::StatusCode;
use warren_protocols::s3::PLACE;

use super::super::{
    COPYING_MAX, Common,
    tests::{ask, ask_with, offered},
};

#[tokio::test]
async fn who_may_only_read_has_no_document_read() {
    let folder = tempfile::tempdir().unwrap();
    let id = "0".repeat(32);
    for path in ["/drop?delete".to_owned(), format!("/drop/a?uploadId={id}")] {
        for (write, code) in [(false, "AccessDenied"), (true, "MalformedXML")] {
            let offered = offered(folder.path(), write);
            let (_, text) = ask(&offered, "POST", &format!("{PLACE}{path}"), "<!DOCTYPE a><a/>").await;
            assert!(text.contains(&format!("<Code>{code}</Code>")), "{path}: {text}");
        }
    }
}

#[tokio::test]
async fn webdav_reads_no_document_with_definitions() {
    let folder = tempfile::tempdir().unwrap();
    let offered = offered(folder.path(), false);
    let wanted = "<propfind xmlns=\"DAV:\"><allprop/></propfind>";
    assert_eq!(ask(&offered, "PROPFIND", "/", wanted).await.0, StatusCode::MULTI_STATUS);
    let named = format!("<!DOCTYPE propfind>{wanted}");
    assert_eq!(ask(&offered, "PROPFIND", "/", &named).await.0, StatusCode::BAD_REQUEST);
    let deep =
        wanted.replace("<allprop/>", &format!("<prop>{}{}</prop>", "<a>".repeat(31), "</a>".repeat(31)));
    assert_eq!(ask(&offered, "PROPFIND", "/", &deep).await.0, StatusCode::BAD_REQUEST);
    let long = " ".repeat(70_000);
    assert_eq!(ask(&offered, "PROPFIND", "/", &long).await.0, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn copies_have_a_bound() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a"), "x").unwrap();
    let (offered, common) = (offered(folder.path(), true), Arc::<Common>::default());
    let copy = async || {
        let handler = offered.handler(common.clone()).unwrap();
        ask_with(handler, "PUT", &format!("{PLACE}/drop/b"), &[("x-amz-copy-source", "/drop/a")], "").await
    };
    let others = common.copying.try_acquire_many(COPYING_MAX as u32).unwrap();
    let (status, text) = copy().await;
    assert!(status == StatusCode::SERVICE_UNAVAILABLE && text.contains("<Code>SlowDown<"), "{text}");
    drop(others);
    assert_eq!(copy().await.0, StatusCode::OK);
    assert_eq!(common.copying.available_permits(), COPYING_MAX);
}

#[tokio::test]
async fn all_open_uploads_are_listed_in_pages() {
    let folder = tempfile::tempdir().unwrap();
    let offered = offered(folder.path(), true);
    for key in ["c", "a", "b", "a"] {
        assert_eq!(ask(&offered, "POST", &format!("{PLACE}/drop/{key}?uploads"), "").await.0, StatusCode::OK);
    }
    let (mut keys, mut markers) = (Vec::new(), String::new());
    loop {
        let path = format!("{PLACE}/drop?uploads&max-uploads=1{markers}");
        let (_, text) = ask(&offered, "GET", &path, "").await;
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
async fn an_empty_file_has_a_tag_that_is_no_md5() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("empty"), "").unwrap();
    let (_, text) = ask(&offered(folder.path(), false), "GET", &format!("{PLACE}/drop"), "").await;
    assert!(text.contains("<ETag>&quot;0-"), "{text}");
}

#[tokio::test]
async fn of_two_that_replace_the_same_file_one_fails() {
    let folder = tempfile::tempdir().unwrap();
    let (offered, common) = (offered(folder.path(), true), Arc::<Common>::default());
    let path = format!("{PLACE}/drop/a");
    for round in 0..20 {
        fs::write(folder.path().join("a"), "x".repeat(round + 10)).unwrap();
        let (_, listed) = ask(&offered, "GET", &format!("{PLACE}/drop"), "").await;
        let tag = listed.split("&quot;").nth(1).unwrap().to_owned();
        let put = async |body: &str| {
            let handler = offered.handler(common.clone()).unwrap();
            ask_with(handler, "PUT", &path, &[("if-match", &tag)], body).await.0
        };
        let (one, other) = tokio::join!(put("1"), put("22"));
        assert_eq!(
            [one, other].iter().filter(|status| **status == StatusCode::OK).count(),
            1,
            "{one} {other}"
        );
    }
}
