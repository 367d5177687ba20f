//! Serves a folder as an S3 bucket (Amazon S3 API Reference, version 2006-03-01).
//!
//! ```text
//! GET /invoices?list-type=2&prefix=may/   ─▶ list        sorted, paginated keys
//! GET, PUT, DELETE /invoices/may/1.pdf    ─▶ objects     single files
//! POST /invoices/may/1.pdf?uploads …      ─▶ multipart   uploads in parts, through any agents
//! ```
//! Unsupported features are rejected explicitly, because clients would take silence for success.
//!
//! The gateway verifies the SigV4 signature, and the agent decodes the body. The `s3s` crate is not used
//! because it does both in one place.

use std::{collections::BTreeMap, convert::Infallible, io, time::Duration};

use bytes::Bytes;
use dav_server::fs::DavMetaData;
use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    header::{self, HeaderName, HeaderValue},
};
use percent_encoding::percent_decode_str;
use tokio::{task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;
use warren_protocols::s3::{self, PLACE, REQUEST_ID, encoded};

mod error;
mod key;
mod list;
mod metadata;
mod multipart;
mod objects;
mod request_body;
#[cfg(test)]
mod tests;
mod xml;

use error::Refused;
use request_body::Content;
use xml::{DECLARATION, Document};

use super::{Answer, Below, Handler, look};

/// Maximum number of entries in one listing response.
const PAGE_MAX: usize = 1_000;
/// Interval between keepalive bytes during a slow operation. Some clients time out after 10 s of silence.
const SILENT_MAX: Duration = Duration::from_secs(4);
const REGION: &str = "us-east-1";

/// A parsed S3 request, without its body.
struct Asked {
    method: Method,
    /// The bucket name as the client sent it.
    bucket: String,
    /// The object key. Empty for operations on the bucket.
    key: String,
    query: BTreeMap<String, String>,
    headers: HeaderMap,
}

type Answered = Result<Answer, Refused>;

/// Serves one S3 request. `bucket_names` holds the resource's name and the folder's name, either of which
/// clients may use.
pub(crate) async fn answer(folder: &Handler, names: [&[u8]; 2], request: Request<Incoming>) -> Answer {
    let path = request.uri().path();
    let path = path.strip_prefix(PLACE).unwrap_or(path).to_owned();
    let is_head = request.method() == Method::HEAD;
    let id = format!("{:016X}", rand::random::<u64>());
    let mut answer = match route(folder, names, &path, request).await {
        Ok(answer) => answer,
        Err(refused) => {
            let text = s3::error(refused.code, &refused.message, &path, &id);
            let mut answer = document(if is_head { String::new() } else { text });
            *answer.status_mut() = refused.status;
            answer
        }
    };
    set(&mut answer, REQUEST_ID, &id);
    answer
}

async fn route(folder: &Handler, names: [&[u8]; 2], path: &str, request: Request<Incoming>) -> Answered {
    let (head, body) = request.into_parts();
    let text = |text: &str| {
        let text = percent_decode_str(text).decode_utf8();
        text.map(String::from).map_err(|_| Refused::argument("object keys must be valid UTF-8"))
    };
    let path = path.trim_start_matches('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let query = head.uri.query().unwrap_or_default().split('&').filter(|part| !part.is_empty());
    let query = query.map(|part| part.split_once('=').unwrap_or((part, "")));
    let query: Result<_, Refused> = query.map(|(name, value)| Ok((text(name)?, text(value)?))).collect();
    let asked = Asked {
        method: head.method,
        bucket: text(bucket)?,
        key: text(key)?,
        query: query?,
        headers: head.headers,
    };
    let content = Content::new(&asked.headers, body);
    asked.refuse_what_is_not_done()?;
    let own = String::from_utf8_lossy(names[0]);
    if asked.bucket.is_empty() {
        asked.knows(&["max-buckets", "prefix", "continuation-token", "bucket-region"])?;
        return buckets(&folder.below, &own).await;
    }
    if !names.contains(&asked.bucket.as_bytes()) {
        let message = format!(
            "bucket not found; this endpoint serves only bucket `{own}` and requires path-style addressing"
        );
        return Err(Refused::new(StatusCode::NOT_FOUND, "NoSuchBucket", message));
    }
    if asked.key.is_empty() {
        bucket_itself(folder, asked, content).await
    } else {
        object(folder, asked, content).await
    }
}

async fn bucket_itself(folder: &Handler, asked: Asked, content: Content) -> Answered {
    let has = |name: &str| asked.query.contains_key(name);
    match asked.method {
        Method::HEAD => {
            asked.knows(&[])?;
            let mut answer = empty(StatusCode::OK);
            answer.headers_mut().insert("x-amz-bucket-region", HeaderValue::from_static(REGION));
            Ok(answer)
        }
        // `CreateBucket` succeeds without effect, because some clients call it before writing.
        Method::PUT => {
            asked.knows(&[])?;
            let mut answer = empty(StatusCode::OK);
            set(&mut answer, header::LOCATION, &format!("/{}", encoded(&asked.bucket)));
            Ok(answer)
        }
        Method::GET if has("location") => Ok(document(Document::new("LocationConstraint").end())),
        Method::GET if has("versioning") => Ok(document(Document::new("VersioningConfiguration").end())),
        Method::GET if has("uploads") => multipart::list(&folder.below, &asked).await,
        Method::GET => keys(&folder.below, &asked).await,
        Method::POST if has("delete") => objects::delete_several(&folder.below, content).await,
        Method::DELETE => {
            asked.knows(&[])?;
            let message = "this bucket is a Warren folder resource and cannot be deleted through the S3 API";
            Err(Refused::new(StatusCode::FORBIDDEN, "AccessDenied", message))
        }
        _ => Err(Refused::not_here(format!("unsupported bucket operation ({})", asked.method))),
    }
}

async fn object(folder: &Handler, asked: Asked, content: Content) -> Answered {
    let (below, upload) = (&folder.below, asked.query.get("uploadId").cloned());
    let is_copy = asked.headers.contains_key("x-amz-copy-source");
    match (asked.method.as_str(), upload) {
        ("GET", Some(id)) => multipart::parts(below, &asked, &id).await,
        ("GET" | "HEAD", None) => objects::get(folder, &asked).await,
        ("PUT", Some(id)) if is_copy => multipart::copy_part(below, &asked, &id).await,
        ("PUT", Some(id)) => multipart::put_part(below, &asked, &id, content).await,
        ("PUT", None) if is_copy => objects::copy(below, &asked).await,
        ("PUT", None) => objects::put(below, &asked, content).await,
        ("POST", Some(id)) => multipart::finish(below, asked, id, content).await,
        ("POST", None) if asked.query.contains_key("uploads") => multipart::begin(below, &asked).await,
        ("DELETE", Some(id)) => multipart::give_up(below, &asked, &id).await,
        ("DELETE", None) => {
            asked.knows(&[])?;
            objects::delete(below, &asked.key).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Err(Refused::not_here(format!("unsupported object operation ({})", asked.method))),
    }
}

impl Asked {
    /// Rejects query parameters other than `names`. Otherwise `PUT /key?tagging`, for example, would
    /// overwrite the object.
    fn knows(&self, names: &[&str]) -> Result<(), Refused> {
        let mut others = self.query.keys().filter(|name| *name != "x-id" && !names.contains(&name.as_str()));
        others.next().map_or(Ok(()), |name| Err(Refused::not_here(format!("`{name}` is not supported"))))
    }

    /// Rejects headers that request a feature the client would then rely on, such as encryption or object
    /// lock.
    fn refuse_what_is_not_done(&self) -> Result<(), Refused> {
        const NOT_DONE: [&str; 5] = [
            "x-amz-server-side-encryption",
            "x-amz-object-lock",
            "x-amz-grant",
            "x-amz-website-redirect",
            "x-amz-write-offset-bytes",
        ];
        let is_asked = |name: &&HeaderName| {
            name.as_str() == "x-amz-tagging" || NOT_DONE.iter().any(|begin| name.as_str().starts_with(begin))
        };
        if let Some(name) = self.headers.keys().find(is_asked) {
            return Err(Refused::not_here(format!("`{name}` is not supported")));
        }
        match self.header("x-amz-acl") {
            None | Some("private" | "bucket-owner-full-control") => Ok(()),
            Some(acl) => {
                let message = format!("ACL `{acl}` is not supported; access is controlled by caller tokens");
                Err(Refused::new(StatusCode::BAD_REQUEST, "AccessControlListNotSupported", message))
            }
        }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns the page size in query parameter `name`, capped at [`MAX_PAGE_SIZE`].
    fn count(&self, name: &str) -> Result<usize, Refused> {
        match self.parameter(name) {
            "" => Ok(PAGE_MAX),
            count => match count.parse::<usize>() {
                Ok(count) => Ok(count.min(PAGE_MAX)),
                Err(_) => Err(Refused::argument(format!("`{name}` must be a non-negative integer"))),
            },
        }
    }
}

async fn buckets(below: &Below, name: &str) -> Answered {
    let found = below.work_at(".".into(), look).await?;
    let made = super::Found::of(&found).modified().ok();
    let mut told = Document::new("ListAllMyBucketsResult");
    told.group("Owner", |owner| owner.add("ID", "warren"));
    told.group("Buckets", |all| {
        all.group("Bucket", |bucket| {
            bucket.add("Name", name);
            bucket.add("CreationDate", xml::time(made));
        });
    });
    Ok(document(told.end()))
}

/// Serves `ListObjects` and `ListObjectsV2`.
async fn keys(below: &Below, asked: &Asked) -> Answered {
    let is_second = asked.parameter("list-type") == "2";
    asked.knows(match is_second {
        true => &[
            "list-type",
            "prefix",
            "delimiter",
            "max-keys",
            "encoding-type",
            "continuation-token",
            "start-after",
            "fetch-owner",
        ],
        false => &["prefix", "delimiter", "max-keys", "encoding-type", "marker"],
    })?;
    let by_folder = match asked.parameter("delimiter") {
        "" => false,
        "/" => true,
        other => return Err(Refused::not_here(format!("delimiter `{other}` is not supported; use `/`"))),
    };
    // The continuation token is the hex-encoded last key, so it needs no escaping.
    let token = asked.parameter("continuation-token");
    let after = match (is_second, token) {
        (false, _) => asked.parameter("marker").to_owned(),
        (true, "") => asked.parameter("start-after").to_owned(),
        (true, token) => {
            let key = hex::decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            key.ok_or_else(|| Refused::argument("invalid continuation token"))?
        }
    };
    let (max, prefix) = (asked.count("max-keys")?, asked.parameter("prefix").to_owned());
    // Stop the blocking directory walk if the caller disconnects.
    let left = CancellationToken::new();
    let _leaves = left.clone().drop_guard();
    let wanted = list::Asked {
        prefix: prefix.clone(),
        after: after.clone(),
        by_folder,
        max,
        may_clean: below.write,
        left,
    };
    let page = below.work_at(".".into(), move |dir, _| Ok(list::list(dir, &wanted))).await??;

    let is_encoded = asked.parameter("encoding-type") == "url";
    let name = |text: &str| if is_encoded { encoded(text) } else { text.to_owned() };
    let mut told =
        Document::new("ListBucketResult").field("Name", &asked.bucket).field("Prefix", name(&prefix));
    if by_folder {
        told.add("Delimiter", "/");
    }
    if is_encoded {
        told.add("EncodingType", "url");
    }
    told.add("MaxKeys", max);
    told.add("IsTruncated", page.is_cut);
    let last = page.found.last().map(|(key, _)| key.clone()).filter(|_| page.is_cut);
    if is_second {
        told.add("KeyCount", page.found.len());
        if !token.is_empty() {
            told.add("ContinuationToken", token);
        }
        if let Some(last) = last {
            told.add("NextContinuationToken", hex::encode(last));
        }
    } else {
        told.add("Marker", name(&after));
        if let Some(last) = last {
            told.add("NextMarker", name(&last));
        }
    }
    for (key, found) in &page.found {
        match found {
            Some(found) => told.group("Contents", |file| {
                file.add("Key", name(key));
                file.add("LastModified", xml::time(found.modified));
                file.add("ETag", metadata::quoted(found));
                file.add("Size", found.length);
                file.add("StorageClass", "STANDARD");
            }),
            None => told.group("CommonPrefixes", |folder| folder.add("Prefix", name(key))),
        }
    }
    Ok(document(told.end()))
}

/// Runs disk I/O on the blocking thread pool.
async fn run<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refused> + Send + 'static,
) -> Result<T, Refused> {
    spawn_blocking(work).await.map_err(|_| Refused::from(io::Error::other("the operation was aborted")))?
}

/// Sets a response header, unless `value` is not a valid header value.
fn set<B>(answer: &mut Response<B>, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        answer.headers_mut().insert(name, value);
    }
}

fn empty(status: StatusCode) -> Answer {
    let mut answer = Response::new(whole(Bytes::new()));
    *answer.status_mut() = status;
    answer
}

/// Creates an XML response, adding the XML declaration if `text` lacks one.
fn document(text: String) -> Answer {
    let text =
        if text.is_empty() || text.starts_with("<?xml") { text } else { DECLARATION.to_owned() + &text };
    let mut answer = Response::new(whole(text.into()));
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    answer
}

fn whole(bytes: Bytes) -> http_body_util::combinators::UnsyncBoxBody<Bytes, io::Error> {
    Full::new(bytes).map_err(|never: Infallible| match never {}).boxed_unsync()
}

/// Responds with the XML result of a slow operation. Like S3, this sends whitespace to keep the connection
/// alive, after which an error can be reported only in the body.
async fn patiently(
    below: &Below,
    work: impl Future<Output = Result<String, Refused>> + Send + 'static,
) -> Answered {
    let turn = below.common.copying.clone().try_acquire_owned().map_err(|_| Refused::busy())?;
    // The operation continues if the caller disconnects, because the caller will retry.
    let mut work = tokio::spawn(async move {
        let done = work.await;
        drop(turn);
        done
    });
    let lost = |_| Refused::from(io::Error::other("the operation was aborted"));
    if let Ok(done) = timeout(SILENT_MAX, &mut work).await {
        return done.map_err(lost)?.map(document);
    }
    let pieces = stream::unfold((Some(work), true), move |(work, is_first)| async move {
        let mut work = work?;
        if is_first {
            return Some((DECLARATION.to_owned(), (Some(work), false)));
        }
        let Ok(done) = timeout(SILENT_MAX, &mut work).await else {
            return Some((" ".to_owned(), (Some(work), false)));
        };
        let text = done.map_err(lost).flatten().unwrap_or_else(|refused| {
            let error = s3::error(refused.code, &refused.message, "", "");
            error.strip_prefix(DECLARATION).map(str::to_owned).unwrap_or(error)
        });
        Some((text, (None, false)))
    });
    let pieces = stream::StreamExt::map(pieces, |text| Ok(Frame::data(Bytes::from(text))));
    let mut answer = Response::new(StreamBody::new(pieces).boxed_unsync());
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    Ok(answer)
}
