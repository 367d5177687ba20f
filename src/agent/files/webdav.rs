//! Serves WebDAV requests (RFC 4918) through dav-server, adding request validation and descriptive
//! errors.

use std::{io, sync::Arc};

use bytes::Bytes;
use dav_server::{DavConfig, body::Body as DavBody, davpath::DavPath, fs::FsError};
use futures_util::stream;
use http_body_util::{BodyExt, Collected, Full, Limited, StreamBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    header::{self, HeaderName, HeaderValue},
};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use warren_protocols::http::CALLER_HEADER;
use xml::reader::{EventReader, XmlEvent};

use super::{
    ChecksumVerifier, FolderFs, FolderHandler, FolderResponse, PropfindListing, RequestLocks,
    UploadError,
    copy_move::{CopyMoveFs, CopyMoveKind},
    dav_fs::LISTING_BATCH_SIZE,
    mark_as_error, modified_time,
};
use crate::doctype::may_have_doctype;

/// Maximum size of an XML request body, in bytes.
const MAX_XML_SIZE: usize = 64 << 10;
/// Maximum nesting depth of an XML request body.
const MAX_XML_DEPTH: usize = 32;
/// The ownCloud extension with which a `PUT` sets the modification time, and its response confirms
/// that.
const OC_MTIME: HeaderName = HeaderName::from_static("x-oc-mtime");
/// The bytes in `Destination` that dav-server would drop, or take for a slash.
const ESCAPED_IN_DESTINATION: &AsciiSet = &CONTROLS.add(b'\\');

pub(crate) async fn handle_request(
    handler: &FolderHandler,
    mut request: Request<Incoming>,
) -> FolderResponse {
    if !normalize_copy_headers(request.headers_mut()) {
        return error_response(
            StatusCode::BAD_REQUEST,
            "the Overwrite header must be T or F",
        );
    }
    let FolderHandler { dav, fs } = handler;
    let caller = request
        .headers()
        .get(CALLER_HEADER)
        .and_then(|name| name.to_str().ok())
        .unwrap_or_default();
    let locks = RequestLocks::new(fs.dir.clone(), fs.shared.clone(), caller);
    let mut files = FolderFs {
        locks: locks.clone(),
        upload_error: Arc::default(),
        ..fs.clone()
    };
    let upload_error = files.upload_error.clone();
    let mtime = request
        .headers()
        .get(OC_MTIME)
        .filter(|_| request.method() == Method::PUT);
    let upload_mtime = mtime.and_then(|mtime| modified_time::parse_unix_time(mtime.to_str().ok()?));
    if mtime.is_some() && upload_mtime.is_none() {
        return error_response(
            StatusCode::BAD_REQUEST,
            "X-OC-Mtime must be a number of seconds since 1970",
        );
    }
    files.upload_mtime = upload_mtime;
    files.upload_checksums = ChecksumVerifier::from_headers(request.headers());
    // dav-server would report an unreadable directory as empty.
    if let Some(path) = listed_path(&request) {
        match files.list_dir(&path).await {
            Ok(entries) => {
                let listing = PropfindListing {
                    entries,
                    ..PropfindListing::default()
                };
                files.listing = Some(Arc::new(Mutex::new(listing)));
            }
            // The path may be a file.
            Err(FsError::NotFound) => {}
            Err(FsError::Forbidden) => {
                return error_response(
                    StatusCode::FORBIDDEN,
                    "failed to list the directory: permission denied",
                );
            }
            Err(_) => {
                return error_response(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "failed to list the directory",
                );
            }
        }
    }
    let is_listing = files.listing.is_some();
    let copy_move = match (copy_move_kind(&request), DavPath::new(request.uri().path())) {
        (Some(kind), Ok(source)) => Some(CopyMoveFs::new(files.clone(), source, kind)),
        (Some(_), Err(_)) => return error_response(StatusCode::BAD_REQUEST, "invalid path"),
        (None, _) => None,
    };
    let config = DavConfig::new().locksystem(Box::new(locks.clone()));
    let config = match &copy_move {
        Some(copy_move) => config.filesystem(Box::new(copy_move.clone())),
        None => config.filesystem(Box::new(files)),
    };
    let method = request.method().clone();
    let response = match *request.method() {
        Method::PUT if !request.headers().contains_key(header::CONTENT_RANGE) => {
            let mut response = dav.handle_with(config, request).await;
            let stored = response.headers().get(header::LAST_MODIFIED);
            if upload_mtime
                .zip(stored)
                .is_some_and(|(time, stored)| *stored == httpdate::fmt_http_date(time))
            {
                response
                    .headers_mut()
                    .insert(OC_MTIME, HeaderValue::from_static("accepted"));
            }
            response
        }
        // A partial update cannot be atomic.
        Method::PUT | Method::PATCH => {
            return error_response(
                StatusCode::NOT_IMPLEMENTED,
                "partial updates are not supported; upload the entire file",
            );
        }
        // For all other methods, the body is XML or empty.
        _ => {
            let (head, body) = request.into_parts();
            let Ok(text) = Limited::new(body, MAX_XML_SIZE)
                .collect()
                .await
                .map(Collected::to_bytes)
            else {
                return error_response(StatusCode::PAYLOAD_TOO_LARGE, "request body is too large");
            };
            if may_have_doctype(&text) || is_too_deep(&text) {
                return error_response(
                    StatusCode::BAD_REQUEST,
                    "the request body must be UTF-8 XML, must not contain a DOCTYPE and must not be nested too deeply",
                );
            }
            let with_times = (head.method == "PROPPATCH")
                .then(|| modified_time::to_private_namespace(&text))
                .flatten();
            let has_times = with_times.is_some();
            let request =
                Request::from_parts(head, Full::new(with_times.map_or(text, Bytes::from)));
            let (head, mut body) = dav.handle_with(config, request).await.into_parts();
            if has_times {
                let text = body
                    .collect()
                    .await
                    .map(Collected::to_bytes)
                    .unwrap_or_default();
                body = DavBody::from(modified_time::restore_namespaces(&text));
            }
            Response::from_parts(head, body)
        }
    };
    if let Some(error) = copy_move.and_then(|copy_move| copy_move.error()) {
        return error_response(error.status(), &error.to_string());
    }
    if let Some(error) = upload_error.get() {
        let status = match error {
            UploadError::Overwrite(_) => StatusCode::FORBIDDEN,
            UploadError::ChecksumMismatch(_) => StatusCode::BAD_REQUEST,
        };
        return error_response(status, &error.to_string());
    }
    match locks.error().filter(|_| !response.status().is_success()) {
        Some(error) => error_response(
            error.status().unwrap_or(response.status()),
            &error.to_string(),
        ),
        None => match describe_status(response.status(), &method) {
            Some(message) => error_response(response.status(), message),
            None if is_listing && response.status().is_success() => join_chunks(response),
            None => response.map(BodyExt::boxed_unsync),
        },
    }
}

/// Joins the chunks of a listing. dav-server produces one per entry, and each costs CPU per hop.
fn join_chunks(response: Response<DavBody>) -> FolderResponse {
    response.map(|body| {
        let batches = stream::StreamExt::ready_chunks(body, LISTING_BATCH_SIZE);
        let frames = stream::StreamExt::map(batches, |chunks| {
            let chunks: Vec<Bytes> = chunks.into_iter().collect::<io::Result<_>>()?;
            Ok(Frame::data(Bytes::from(chunks.concat())))
        });
        StreamBody::new(frames).boxed_unsync()
    })
}

/// Returns a message for the errors that dav-server sends without a body, and the gateway does not
/// explain.
fn describe_status(status: StatusCode, method: &Method) -> Option<&'static str> {
    match status {
        StatusCode::CONFLICT if method == Method::DELETE => Some("the directory is not empty"),
        StatusCode::CONFLICT if ["PUT", "MKCOL", "COPY", "MOVE"].contains(&method.as_str()) => {
            Some("the parent directory does not exist")
        }
        StatusCode::URI_TOO_LONG => {
            Some("a name in the path is too long for the agent's file system")
        }
        _ => None,
    }
}

/// Rewrites `Destination` and `Overwrite` so that dav-server reads them correctly. Returns `false`
/// if `Overwrite` is invalid, which it would take for `T`.
fn normalize_copy_headers(headers: &mut HeaderMap) -> bool {
    if let Some(destination) = headers.get_mut("destination")
        && let Ok(escaped) = percent_encode(destination.as_bytes(), ESCAPED_IN_DESTINATION)
            .to_string()
            .parse()
    {
        *destination = escaped;
    }
    let Some(overwrite) = headers.get("overwrite") else {
        return true;
    };
    let overwrite = match overwrite.as_bytes() {
        b"T" | b"t" => "T",
        b"F" | b"f" => "F",
        _ => return false,
    };
    headers.insert("overwrite", HeaderValue::from_static(overwrite));
    true
}

/// Returns the path of a `PROPFIND` that lists one directory.
fn listed_path(request: &Request<Incoming>) -> Option<DavPath> {
    let is_listing = request.method() == "PROPFIND"
        && request
            .headers()
            .get("depth")
            .is_none_or(|depth| depth == "1");
    DavPath::new(request.uri().path())
        .ok()
        .filter(|_| is_listing)
}

/// The operation of a `COPY` or `MOVE` request. `None` for other methods.
fn copy_move_kind(request: &Request<Incoming>) -> Option<CopyMoveKind> {
    let is_shallow = request
        .headers()
        .get("depth")
        .is_some_and(|depth| depth == "0");
    match request.method().as_str() {
        "MOVE" => Some(CopyMoveKind::Move),
        "COPY" if is_shallow => Some(CopyMoveKind::ShallowCopy),
        "COPY" => Some(CopyMoveKind::Copy),
        _ => None,
    }
}

fn error_response(status: StatusCode, message: &str) -> FolderResponse {
    let mut response = Response::new(DavBody::from(format!("{message}\n")).boxed_unsync());
    *response.status_mut() = status;
    mark_as_error(&mut response, message);
    response
}

fn is_too_deep(text: &[u8]) -> bool {
    let mut depth = 0;
    EventReader::new(text)
        .into_iter()
        .map_while(Result::ok)
        .any(|event| {
            match event {
                XmlEvent::StartElement { .. } => depth += 1,
                XmlEvent::EndElement { .. } => depth -= 1,
                _ => {}
            }
            depth > MAX_XML_DEPTH
        })
}
