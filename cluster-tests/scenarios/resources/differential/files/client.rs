//! Performs file operations over WebDAV and S3, at the local port of `warren connect`.

use std::time::Duration;

use jiff::{Timestamp, fmt::rfc2822};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::{Access, FileOperation, FileOutcome, Listing, MAX_GENERATED_TIME_S};
use crate::resources::http_wire::{WireClient, WireMessage};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');
/// Small, so that listings have several pages.
const PAGE_SIZE: usize = 2;

pub(super) struct FolderClient {
    http: WireClient,
    /// The ETag with which the last upload was confirmed.
    pub(super) written_etag: Option<String>,
}

impl FolderClient {
    pub(super) fn new(http: WireClient) -> Self {
        Self {
            http,
            written_etag: None,
        }
    }

    pub(super) fn etag(&mut self, path: &str) -> Option<String> {
        self.http
            .send(&webdav("HEAD", path))
            .header("etag")
            .map(str::to_owned)
    }

    pub(super) fn apply(
        &mut self,
        access: Access,
        path: &str,
        operation: &FileOperation,
    ) -> FileOutcome {
        let is_webdav = access == Access::WebDav;
        let request = |method| {
            if is_webdav {
                webdav(method, path)
            } else {
                s3(method, path, "")
            }
        };
        let destination = |to: &str| format!("http://localhost/{}", encode(to));
        let source = format!("/drop/{}", encode(path));
        let request = match operation {
            FileOperation::Write(content, time) if access == Access::S3Multipart => {
                self.upload_parts(path, &content.0, *time)
            }
            FileOperation::Write(content, time) => {
                let name = if is_webdav { "X-OC-Mtime" } else { "x-amz-meta-mtime" };
                with_time(request("PUT"), name, *time).with_body(&content.0)
            }
            FileOperation::Read(0) => request("GET"),
            FileOperation::Read(start) => request("GET").with("Range", format!("bytes={start}-")),
            FileOperation::List if is_webdav => return self.list_over_webdav(path),
            FileOperation::List => return self.list_over_s3(path),
            FileOperation::CreateDir => request("MKCOL"),
            FileOperation::Delete => request("DELETE"),
            FileOperation::SetTime(time) if is_webdav => request("PROPPATCH").with_body(format!(
                "<propertyupdate xmlns='DAV:'><set><prop><lastmodified>{}</lastmodified></prop></set></propertyupdate>",
                format_time(*time)
            )),
            FileOperation::SetTime(time) => with_time(request("PUT"), "x-amz-meta-mtime", Some(*time))
                .with("x-amz-copy-source", source)
                .with("x-amz-metadata-directive", "REPLACE"),
            FileOperation::Copy(to) if is_webdav => request("COPY").with("Destination", destination(to)),
            FileOperation::Copy(to) => s3("PUT", to, "").with("x-amz-copy-source", source),
            // Some clients do not escape a backslash.
            FileOperation::Move(to) => request("MOVE").with("Destination", destination(to).replace("%5C", "\\")),
        };
        let response = self.http.send(&request);
        let in_body = element(&response.text(), "ETag").map(|etag| etag.replace("&quot;", "\""));
        self.written_etag = response.header("etag").map(str::to_owned).or(in_body);
        let is_confirmed = request.header("x-oc-mtime").is_none()
            || response.header("x-oc-mtime") == Some("accepted");
        match (response.status(), operation) {
            (200..300, FileOperation::Read(_)) => FileOutcome::Content(response.body),
            (200..300, _) if is_confirmed => FileOutcome::Done,
            (300..500, _) => FileOutcome::Failed,
            _ => unexpected(&response),
        }
    }

    /// Uploads two parts, and returns the request that completes the upload.
    fn upload_parts(&mut self, path: &str, content: &[u8], time: Option<Duration>) -> WireMessage {
        let created = self.http.send(&with_time(
            s3("POST", path, "?uploads"),
            "x-amz-meta-mtime",
            time,
        ));
        let upload = format!(
            "?uploadId={}",
            element(&created.text(), "UploadId").unwrap_or_default()
        );
        let (first, second) = content.split_at(content.len() / 2);
        let parts = [(1, first), (2, second)].map(|(number, part)| {
            let sent = self
                .http
                .send(&s3("PUT", path, &format!("{upload}&partNumber={number}")).with_body(part));
            let etag = sent.header("etag").unwrap_or_default();
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        });
        s3("POST", path, &upload).with_body(format!(
            "<CompleteMultipartUpload>{}</CompleteMultipartUpload>",
            parts.concat()
        ))
    }

    fn list_over_webdav(&mut self, path: &str) -> FileOutcome {
        let response = self.http.send(&webdav("PROPFIND", path).with("Depth", 1));
        if response.status() != 207 {
            return unexpected(&response);
        }
        let text = response.text();
        // The first entry is the directory itself.
        let entries = text.split("<D:response>").skip(2).map(|entry| {
            let href = element(entry, "D:href").unwrap();
            let file = (!href.ends_with('/')).then(|| {
                let modified = rfc2822::parse(element(entry, "D:getlastmodified").unwrap())
                    .unwrap()
                    .timestamp();
                describe(element(entry, "D:getcontentlength").unwrap(), modified)
            });
            (last_segment(href), file)
        });
        FileOutcome::Listing(entries.collect())
    }

    fn list_over_s3(&mut self, path: &str) -> FileOutcome {
        let query = format!(
            "?list-type=2&delimiter=/&encoding-type=url&max-keys={PAGE_SIZE}&prefix={}/",
            encode(path)
        );
        let mut listing = Listing::new();
        let mut token = Some(String::new());
        while let Some(after) = token {
            let response = self.http.send(&s3(
                "GET",
                "",
                &format!("{query}&continuation-token={after}"),
            ));
            if response.status() != 200 {
                return unexpected(&response);
            }
            let text = response.text();
            let is_file = |entry: &&str| !element(entry, "Key").unwrap().ends_with('/');
            for entry in text.split("<Contents>").skip(1).filter(is_file) {
                let modified = element(entry, "LastModified").unwrap().parse().unwrap();
                let file = describe(element(entry, "Size").unwrap(), modified);
                listing.insert(last_segment(element(entry, "Key").unwrap()), Some(file));
            }
            for entry in text.split("<CommonPrefixes>").skip(1) {
                listing.insert(last_segment(element(entry, "Prefix").unwrap()), None);
            }
            token = element(&text, "NextContinuationToken").map(str::to_owned);
        }
        FileOutcome::Listing(listing)
    }
}

fn webdav(method: &str, path: &str) -> WireMessage {
    WireMessage::request(method, &format!("/{}", encode(path)))
}

/// `warren connect` has authenticated the caller, so the signature only selects the protocol.
fn s3(method: &str, key: &str, query: &str) -> WireMessage {
    WireMessage::request(method, &format!("/drop/{}{query}", encode(key)))
        .with("Authorization", "AWS4-HMAC-SHA256")
}

fn with_time(request: WireMessage, name: &str, time: Option<Duration>) -> WireMessage {
    time.into_iter().fold(request, |request, time| {
        request.with(name, format_time(time))
    })
}

fn format_time(time: Duration) -> String {
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

fn encode(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED).to_string()
}

fn last_segment(encoded: &str) -> String {
    let segment = encoded
        .trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default();
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

fn describe(size: &str, modified: Timestamp) -> (u64, Option<u64>) {
    let modified = u64::try_from(modified.as_second()).ok();
    (
        size.parse().unwrap(),
        modified.filter(|seconds| *seconds < MAX_GENERATED_TIME_S),
    )
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}

fn unexpected(response: &WireMessage) -> FileOutcome {
    FileOutcome::Unexpected(format!(
        "{} {:?} {}",
        response.line,
        response.headers,
        response.text()
    ))
}
