//! Serves a folder as an S3 bucket (Amazon S3 API Reference, version 2006-03-01).
//!
//! ```text
//! GET /invoices?list-type=2&prefix=may/   ─▶ list        sorted, paginated keys
//! GET, PUT, DELETE /invoices/may/1.pdf    ─▶ objects     single files
//! POST /invoices/may/1.pdf?uploads …      ─▶ multipart   uploads in parts, through any agents
//! ```
//! Unsupported features are rejected explicitly, because clients would take silence for success.
//!
//! The gateway verifies the SigV4 signature, and the agent decodes the body. The `s3s` crate is not
//! used because it does both in one place.

use std::{collections::BTreeMap, io, time::Duration};

use bytes::Bytes;
use dav_server::fs::DavMetaData;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    header::{self, HeaderName, HeaderValue},
    http::request::Parts,
};
use percent_encoding::percent_decode_str;
use tokio::{
    task::{JoinError, spawn_blocking},
    time::timeout,
};
use warren_protocols::s3::{self, PATH_PREFIX, REQUEST_ID, percent_encode_object_key};

mod directories;
mod error;
mod key_path;
mod list;
mod list_objects;
mod metadata;
mod multipart;
mod name_cache;
mod objects;
mod request_body;
#[cfg(test)]
mod tests;
mod xml;

use error::S3Error;
pub(crate) use name_cache::NameCache;
use request_body::S3Body;
use xml::{XML_DECLARATION, XmlWriter};

use super::{FolderFs, FolderHandler, FolderResponse, file_or_dir_metadata, mark_as_error};

/// Maximum number of entries in one listing response.
const MAX_PAGE_SIZE: usize = 1_000;
/// Interval between keepalive bytes during a slow operation. Some clients time out after 10 s of
/// silence.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
const REGION: &str = "us-east-1";

/// A parsed S3 request, without its body.
struct S3Request {
    method: Method,
    /// The bucket name as the client sent it.
    bucket: String,
    /// The object key. Empty for operations on the bucket.
    key: String,
    query: BTreeMap<String, String>,
    headers: HeaderMap,
}

type S3Result = Result<FolderResponse, S3Error>;

/// The names by which clients may address the bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BucketNames<'a> {
    pub(crate) resource: &'a [u8],
    /// The folder's key in the agent's config file.
    pub(crate) folder: &'a [u8],
}

/// Serves one S3 request.
pub(crate) async fn handle_request(
    folder: &FolderHandler,
    bucket_names: BucketNames<'_>,
    request: Request<Incoming>,
) -> FolderResponse {
    let path = request.uri().path();
    let path = path.strip_prefix(PATH_PREFIX).unwrap_or(path).to_owned();
    let is_head = request.method() == Method::HEAD;
    let id = format!("{:016X}", rand::random::<u64>());

    let mut response = match route(folder, bucket_names, &path, request).await {
        Ok(response) => response,
        Err(error) => {
            let body = if is_head {
                Bytes::new()
            } else {
                s3::error_xml(error.code, &error.message, &path, &id).into()
            };
            let mut response = with_xml_body(full_body(body));
            *response.status_mut() = error.status;

            // These two are answers rather than failures.
            if !matches!(
                error.code,
                S3Error::NO_SUCH_KEY | S3Error::PRECONDITION_FAILED
            ) {
                mark_as_error(&mut response, &error.message);
            }
            response
        }
    };

    set_header(&mut response, REQUEST_ID, &id);
    response
}

async fn route(
    folder: &FolderHandler,
    bucket_names: BucketNames<'_>,
    path: &str,
    request: Request<Incoming>,
) -> S3Result {
    let (head, body) = request.into_parts();
    let request = S3Request::parse(head, path)?;
    let body = S3Body::new(&request.headers, body);
    request.reject_unsupported_headers()?;

    let resource = String::from_utf8_lossy(bucket_names.resource);
    if request.bucket.is_empty() {
        request.allow_only_parameters(&[
            "max-buckets",
            "prefix",
            "continuation-token",
            "bucket-region",
        ])?;
        return list_buckets(&folder.fs, &resource).await;
    }

    let bucket = request.bucket.as_bytes();
    if bucket != bucket_names.resource && bucket != bucket_names.folder {
        let message = format!(
            "bucket not found; this endpoint serves only bucket `{resource}` and requires path-style addressing"
        );
        return Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchBucket", message));
    }

    if request.key.is_empty() {
        route_bucket_request(folder, request, body).await
    } else {
        route_object_request(folder, request, body).await
    }
}

fn parse_query(query: &str) -> Result<BTreeMap<String, String>, S3Error> {
    let mut parameters = BTreeMap::new();
    for part in query.split('&').filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        parameters.insert(percent_decode_text(name)?, percent_decode_text(value)?);
    }
    Ok(parameters)
}

fn percent_decode_text(text: &str) -> Result<String, S3Error> {
    percent_decode_str(text)
        .decode_utf8()
        .map(String::from)
        .map_err(|_| S3Error::invalid_argument("object keys must be valid UTF-8"))
}

async fn route_bucket_request(
    folder: &FolderHandler,
    request: S3Request,
    body: S3Body,
) -> S3Result {
    match request.method {
        Method::HEAD => {
            request.allow_only_parameters(&[])?;
            let mut response = empty_response(StatusCode::OK);
            response
                .headers_mut()
                .insert("x-amz-bucket-region", HeaderValue::from_static(REGION));
            Ok(response)
        }
        // `CreateBucket` succeeds without effect, because some clients call it before writing.
        Method::PUT => {
            request.allow_only_parameters(&[])?;
            let mut response = empty_response(StatusCode::OK);
            set_header(
                &mut response,
                header::LOCATION,
                &format!("/{}", percent_encode_object_key(&request.bucket)),
            );
            Ok(response)
        }
        Method::GET if request.has_parameter("location") => {
            Ok(xml_response(XmlWriter::new("LocationConstraint").finish()))
        }
        Method::GET if request.has_parameter("versioning") => Ok(xml_response(
            XmlWriter::new("VersioningConfiguration").finish(),
        )),
        Method::GET if request.has_parameter("uploads") => {
            multipart::list_uploads(&folder.fs, &request).await
        }
        Method::GET => list_objects::list_objects(&folder.fs, &request).await,
        Method::POST if request.has_parameter("delete") => {
            objects::delete_objects(&folder.fs, body).await
        }
        Method::DELETE => {
            request.allow_only_parameters(&[])?;
            let message =
                "this bucket is a Warren folder resource and cannot be deleted through the S3 API";
            Err(S3Error::new(StatusCode::FORBIDDEN, "AccessDenied", message))
        }
        _ => Err(S3Error::not_implemented(format!(
            "unsupported bucket operation ({})",
            request.method
        ))),
    }
}

async fn route_object_request(
    folder: &FolderHandler,
    request: S3Request,
    body: S3Body,
) -> S3Result {
    let fs = &folder.fs;
    let upload = request.query.get("uploadId").cloned();
    let is_copy = request.headers.contains_key("x-amz-copy-source");

    match (request.method.as_str(), upload) {
        ("GET", Some(id)) => multipart::list_parts(fs, &request, &id).await,
        ("GET" | "HEAD", None) => objects::get_object(folder, &request).await,
        ("PUT", Some(id)) if is_copy => multipart::upload_part_copy(fs, &request, &id).await,
        ("PUT", Some(id)) => multipart::upload_part(fs, &request, &id, body).await,
        ("PUT", None) if is_copy => objects::copy_object(fs, &request).await,
        ("PUT", None) => objects::put_object(fs, &request, body).await,
        ("POST", Some(id)) => multipart::complete_upload(fs, request, id, body).await,
        ("POST", None) if request.has_parameter("uploads") => {
            multipart::create_upload(fs, &request).await
        }
        ("DELETE", Some(id)) => multipart::abort_upload(fs, &request, &id).await,
        ("DELETE", None) => {
            request.allow_only_parameters(&[])?;
            objects::delete_object(
                fs,
                &request.key,
                request
                    .headers
                    .get(header::IF_MATCH)
                    .map(objects::etag_text),
            )
            .await?;
            Ok(empty_response(StatusCode::NO_CONTENT))
        }
        _ => Err(S3Error::not_implemented(format!(
            "unsupported object operation ({})",
            request.method
        ))),
    }
}

impl FolderFs {
    fn check_writable(&self) -> Result<(), S3Error> {
        let message = "this folder is configured as read-only on the agent";
        if self.writable {
            Ok(())
        } else {
            Err(S3Error::new(StatusCode::FORBIDDEN, "AccessDenied", message))
        }
    }
}

impl S3Request {
    /// Parses a request whose `path` is `/BUCKET/KEY`.
    fn parse(head: Parts, path: &str) -> Result<Self, S3Error> {
        let path = path.trim_start_matches('/');
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));

        Ok(Self {
            method: head.method,
            bucket: percent_decode_text(bucket)?,
            key: percent_decode_text(key)?,
            query: parse_query(head.uri.query().unwrap_or_default())?,
            headers: head.headers,
        })
    }

    /// Rejects query parameters other than `names`. Otherwise `PUT /key?tagging`, for example,
    /// would overwrite the object.
    fn allow_only_parameters(&self, names: &[&str]) -> Result<(), S3Error> {
        let other = self
            .query
            .keys()
            .find(|name| *name != "x-id" && !names.contains(&name.as_str()));
        match other {
            Some(name) => Err(S3Error::unsupported(name)),
            None => Ok(()),
        }
    }

    /// Rejects headers that request a feature the client would then rely on, such as encryption or
    /// object lock.
    fn reject_unsupported_headers(&self) -> Result<(), S3Error> {
        const UNSUPPORTED_PREFIXES: [&str; 6] = [
            "x-amz-if-match-",
            "x-amz-server-side-encryption",
            "x-amz-object-lock",
            "x-amz-grant",
            "x-amz-website-redirect",
            "x-amz-write-offset-bytes",
        ];

        let unsupported = self.headers.keys().find(|name| {
            name.as_str() == "x-amz-tagging"
                || UNSUPPORTED_PREFIXES
                    .iter()
                    .any(|prefix| name.as_str().starts_with(prefix))
        });
        if let Some(name) = unsupported {
            return Err(S3Error::unsupported(name));
        }

        match self.header("x-amz-acl") {
            None | Some("private" | "bucket-owner-full-control") => Ok(()),
            Some(acl) => {
                let message =
                    format!("ACL `{acl}` is not supported; access is controlled by caller tokens");
                Err(S3Error::bad_request(
                    "AccessControlListNotSupported",
                    message,
                ))
            }
        }
    }

    fn has_parameter(&self, name: &str) -> bool {
        self.query.contains_key(name)
    }

    fn wants_url_encoding(&self) -> bool {
        self.parameter("encoding-type") == "url"
    }

    /// Returns `key` in the encoding that the client has requested for a listing.
    fn encode_key(&self, key: &str) -> String {
        if self.wants_url_encoding() {
            percent_encode_object_key(key)
        } else {
            key.to_owned()
        }
    }

    fn is_list_v2(&self) -> bool {
        self.parameter("list-type") == "2"
    }

    /// Returns the key after which a listing starts, which is empty for the first page.
    fn list_start(&self) -> Result<String, S3Error> {
        if !self.is_list_v2() {
            return Ok(self.parameter("marker").to_owned());
        }

        let token = self.parameter("continuation-token");
        if token.is_empty() {
            return Ok(self.parameter("start-after").to_owned());
        }

        // The continuation token is the hex-encoded last key, so it needs no escaping.
        hex::decode(token)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok())
            .ok_or_else(|| S3Error::invalid_argument("invalid continuation token"))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .get(name)
            .and_then(|value| str::from_utf8(value.as_bytes()).ok())
    }

    fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns the page size in query parameter `name`, capped at [`MAX_PAGE_SIZE`].
    fn page_size(&self, name: &str) -> Result<usize, S3Error> {
        match self.parameter(name) {
            "" => Ok(MAX_PAGE_SIZE),
            count => match count.parse::<usize>() {
                Ok(count) => Ok(count.min(MAX_PAGE_SIZE)),
                Err(_) => Err(S3Error::invalid_argument(format!(
                    "`{name}` must be a non-negative integer"
                ))),
            },
        }
    }
}

async fn list_buckets(fs: &FolderFs, name: &str) -> S3Result {
    let info = fs.run_blocking_at(".".into(), file_or_dir_metadata).await?;
    let created = super::FileInfo::from_metadata(&info).modified().ok();
    let mut result = XmlWriter::new("ListAllMyBucketsResult");
    result.add_nested("Owner", |owner| owner.add_element("ID", "warren"));
    result.add_nested("Buckets", |all| {
        all.add_nested("Bucket", |bucket| {
            bucket.add_element("Name", name);
            bucket.add_element("CreationDate", xml::format_timestamp(created));
        });
    });
    Ok(xml_response(result.finish()))
}

/// Runs disk I/O on the blocking thread pool.
async fn run_blocking<T: Send + 'static>(
    task: impl FnOnce() -> Result<T, S3Error> + Send + 'static,
) -> Result<T, S3Error> {
    spawn_blocking(task).await.map_err(aborted_error)?
}

/// Sets a response header, unless `value` has control characters. It need not be ASCII.
fn set_header<B>(response: &mut Response<B>, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        response.headers_mut().insert(name, value);
    }
}

fn empty_response(status: StatusCode) -> FolderResponse {
    let mut response = Response::new(full_body(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// Creates a response from the output of an [`XmlWriter`], which has no XML declaration.
fn xml_response(text: String) -> FolderResponse {
    let document = XML_DECLARATION.to_owned() + &text;
    with_xml_body(full_body(document.into()))
}

fn with_xml_body(body: UnsyncBoxBody<Bytes, io::Error>) -> FolderResponse {
    let mut response = Response::new(body);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/xml"),
    );
    response
}

fn full_body(bytes: Bytes) -> UnsyncBoxBody<Bytes, io::Error> {
    Full::new(bytes)
        .map_err(|never: !| match never {})
        .boxed_unsync()
}

/// Responds with the XML result of a slow operation. Like S3, this sends whitespace to keep the
/// connection alive, after which an error can be reported only in the body.
async fn respond_with_keepalive(
    fs: &FolderFs,
    task: impl Future<Output = Result<String, S3Error>> + Send + 'static,
) -> S3Result {
    let permit = fs
        .shared
        .copy_permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| S3Error::slow_down())?;

    // The operation continues if the caller disconnects, because the caller will retry.
    let mut task = tokio::spawn(async move {
        let outcome = task.await;
        drop(permit);
        outcome
    });
    if let Ok(outcome) = timeout(KEEPALIVE_INTERVAL, &mut task).await {
        return outcome.map_err(aborted_error)?.map(xml_response);
    }

    let rest = stream::unfold(Some(task), |task| async move {
        let mut task = task?;
        let Ok(outcome) = timeout(KEEPALIVE_INTERVAL, &mut task).await else {
            return Some((" ".to_owned(), Some(task)));
        };

        let text = outcome
            .map_err(aborted_error)
            .flatten()
            .unwrap_or_else(|error| error_element(&error));
        Some((text, None))
    });

    let frames = stream::iter([XML_DECLARATION.to_owned()])
        .chain(rest)
        .map(|text| Ok(Frame::data(Bytes::from(text))));
    Ok(with_xml_body(StreamBody::new(frames).boxed_unsync()))
}

/// Formats `error` for a response whose XML declaration has already been sent.
fn error_element(error: &S3Error) -> String {
    let document = s3::error_xml(error.code, &error.message, "", "");
    document
        .strip_prefix(XML_DECLARATION)
        .unwrap_or(&document)
        .to_owned()
}

fn aborted_error(_: JoinError) -> S3Error {
    io::Error::other("the operation was aborted").into()
}
