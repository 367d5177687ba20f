//! Serves WebDAV requests (RFC 4918) through dav-server, adding request validation and descriptive
//! errors.

use std::{io, sync::Arc, time::SystemTime};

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
use warren_protocols::http::caller_name;
use xml::reader::{EventReader, XmlEvent};

use super::{
    ChecksumVerifier, FolderFs, FolderHandler, FolderResponse, PropfindListing, PutContext,
    RequestLocks, UploadError,
    copy_move::{CopyMoveFs, CopyMoveKind},
    dav_fs::LISTING_BATCH_SIZE,
    mark_as_error, modified_time, sync_parent_dirs,
};
use crate::doctype::may_have_doctype;

/// Maximum size of an XML request body, in bytes.
const MAX_XML_SIZE: usize = 64 << 10;
/// Maximum nesting depth of an XML request body.
const MAX_XML_DEPTH: usize = 32;
/// Maximum total size of the namespace declarations that are in scope at each element of an XML
/// request body, in bytes. A listing repeats them with each unknown property, for each of its entries.
const MAX_XML_NAMESPACE_BYTES: usize = 256 << 10;
/// The ownCloud extension with which a `PUT` sets the modification time, and its response confirms
/// that.
const OC_MTIME: HeaderName = HeaderName::from_static("x-oc-mtime");
/// Its counterpart for the creation time, which folders ignore.
const OC_CTIME: HeaderName = HeaderName::from_static("x-oc-ctime");
/// The bytes in `Destination` that dav-server would drop, or take for a slash.
const ESCAPED_IN_DESTINATION: &AsciiSet = &CONTROLS.add(b'\\');

/// A request that fails with this status and message.
#[derive(Debug)]
struct Refusal(StatusCode, String);

impl Refusal {
    fn new(status: StatusCode, message: impl ToString) -> Self {
        Self(status, message.to_string())
    }
}

pub(crate) async fn handle_request(
    handler: &FolderHandler,
    request: Request<Incoming>,
) -> FolderResponse {
    match serve(handler, request).await {
        Ok(response) => response,
        Err(Refusal(status, message)) => error_response(status, &message),
    }
}

async fn serve(
    handler: &FolderHandler,
    mut request: Request<Incoming>,
) -> Result<FolderResponse, Refusal> {
    normalize_copy_headers(request.headers_mut())?;
    let method = request.method().clone();

    let mut files = files_for_request(&handler.fs, &request)?;
    // dav-server would reject a time with a fraction of a second.
    request.headers_mut().remove(OC_MTIME);
    request.headers_mut().remove(OC_CTIME);
    if let Some(path) = listed_path(&request) {
        files.listing = read_listing(&files, &path).await?;
    }
    let copy_move = copy_move_for_request(&files, &request)?;

    let config = DavConfig::new().locksystem(Box::new(files.locks.clone()));
    let config = match &copy_move {
        Some(copy_move) => config.filesystem(Box::new(copy_move.clone())),
        None => config.filesystem(Box::new(files.clone())),
    };

    let response = match method {
        Method::PUT if !request.headers().contains_key(header::CONTENT_RANGE) => {
            let response = handler.dav.handle_with(config, request).await;
            confirm_mtime(response, files.put.mtime)
        }
        // A partial update cannot be atomic.
        Method::PUT | Method::PATCH => {
            let message = "partial updates are not supported; upload the entire file";
            return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, message));
        }
        Method::DELETE => {
            let path = DavPath::new(request.uri().path());
            let response = serve_xml_request(handler, config, request).await?;
            // One sync covers a whole tree, whose entries dav-server removes one by one.
            if let Ok(path) = path
                && response.status().is_success()
            {
                let synced = files.run_blocking(&path, |dir, path| sync_parent_dirs(dir, [path]));
                synced.await.map_err(|_| {
                    let message = "failed to write the deletion to disk";
                    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, message)
                })?;
            }
            response
        }
        _ => serve_xml_request(handler, config, request).await?,
    };

    check_for_errors(&files, copy_move.as_ref(), &method, response.status())?;
    if files.listing.is_some() && response.status().is_success() {
        return Ok(join_chunks(response));
    }
    Ok(response.map(BodyExt::boxed_unsync))
}

/// Returns the folder with the request's caller, modification time and checksums.
fn files_for_request(folder: &FolderFs, request: &Request<Incoming>) -> Result<FolderFs, Refusal> {
    let headers = request.headers();

    Ok(FolderFs {
        locks: RequestLocks::new(
            folder.dir.clone(),
            folder.shared.clone(),
            caller_name(headers),
        ),
        put: PutContext {
            mtime: requested_mtime(request)?,
            checksums: ChecksumVerifier::from_headers(headers),
            ..PutContext::default()
        },
        ..folder.clone()
    })
}

fn requested_mtime(request: &Request<Incoming>) -> Result<Option<SystemTime>, Refusal> {
    if request.method() != Method::PUT {
        return Ok(None);
    }
    let Some(value) = request.headers().get(OC_MTIME) else {
        return Ok(None);
    };

    match value.to_str().ok().and_then(modified_time::parse_unix_time) {
        Some(time) => Ok(Some(time)),
        None => Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            "X-OC-Mtime must be a number of seconds since 1970",
        )),
    }
}

/// Tells the client if the file has got the time that it `requested`.
fn confirm_mtime(
    mut response: Response<DavBody>,
    requested: Option<SystemTime>,
) -> Response<DavBody> {
    if let Some(time) = requested
        && let Some(stored) = response.headers().get(header::LAST_MODIFIED)
        && *stored == httpdate::fmt_http_date(time)
    {
        let accepted = HeaderValue::from_static("accepted");
        response.headers_mut().insert(OC_MTIME, accepted);
    }
    response
}

/// Reads a directory in advance, because dav-server would report an unreadable one as empty. Returns
/// `None` if `path` is not a directory.
async fn read_listing(
    files: &FolderFs,
    path: &DavPath,
) -> Result<Option<Arc<Mutex<PropfindListing>>>, Refusal> {
    match files.list_dir(path).await {
        Ok(entries) => {
            let listing = PropfindListing {
                entries,
                ..PropfindListing::default()
            };
            Ok(Some(Arc::new(Mutex::new(listing))))
        }
        Err(FsError::NotFound) => Ok(None),
        Err(FsError::Forbidden) => Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "failed to list the directory: permission denied",
        )),
        Err(_) => Err(Refusal::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "failed to list the directory",
        )),
    }
}

/// Returns `None` unless the request is a `COPY` or a `MOVE`.
fn copy_move_for_request(
    files: &FolderFs,
    request: &Request<Incoming>,
) -> Result<Option<CopyMoveFs>, Refusal> {
    let Some(kind) = copy_move_kind(request) else {
        return Ok(None);
    };

    match DavPath::new(request.uri().path()) {
        Ok(source) => Ok(Some(CopyMoveFs::new(files.clone(), source, kind))),
        Err(_) => Err(Refusal::new(StatusCode::BAD_REQUEST, "invalid path")),
    }
}

/// Serves a method whose body is XML or empty, which is any but `PUT` and `PATCH`.
async fn serve_xml_request(
    handler: &FolderHandler,
    config: DavConfig,
    request: Request<Incoming>,
) -> Result<Response<DavBody>, Refusal> {
    let (head, body) = request.into_parts();
    let text = read_xml(body).await?;

    if head.method == "PROPPATCH"
        && let Some(rewritten) = modified_time::to_private_namespace(&text)
    {
        let request = Request::from_parts(head, Full::new(Bytes::from(rewritten)));
        let (head, body) = handler.dav.handle_with(config, request).await.into_parts();

        let text = body
            .collect()
            .await
            .map(Collected::to_bytes)
            .unwrap_or_default();
        let body = DavBody::from(modified_time::restore_namespaces(&text));
        return Ok(Response::from_parts(head, body));
    }

    let request = Request::from_parts(head, Full::new(text));
    Ok(handler.dav.handle_with(config, request).await)
}

async fn read_xml(body: Incoming) -> Result<Bytes, Refusal> {
    let Ok(collected) = Limited::new(body, MAX_XML_SIZE).collect().await else {
        return Err(Refusal::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "request body is too large",
        ));
    };

    let text = collected.to_bytes();
    if may_have_doctype(&text) || is_too_complex(&text) {
        let message = "the request body must be UTF-8 XML, must not contain a DOCTYPE, and must not be nested too deeply or have too many elements";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, message));
    }
    Ok(text)
}

/// Fails with the reason for an error. dav-server passes on only a `status`, so the file system and
/// the locks have kept their own errors.
fn check_for_errors(
    files: &FolderFs,
    copy_move: Option<&CopyMoveFs>,
    method: &Method,
    status: StatusCode,
) -> Result<(), Refusal> {
    if let Some(error) = copy_move.and_then(CopyMoveFs::error) {
        return Err(Refusal::new(error.status(), error));
    }

    if let Some(error) = files.put.error.get() {
        let status = match error {
            UploadError::Overwrite(_) => StatusCode::FORBIDDEN,
            UploadError::ChecksumMismatch(_) => StatusCode::BAD_REQUEST,
        };
        return Err(Refusal::new(status, error));
    }

    if !status.is_success()
        && let Some(error) = files.locks.error()
    {
        return Err(Refusal::new(error.status().unwrap_or(status), error));
    }

    match describe_status(status, method) {
        Some(message) => Err(Refusal::new(status, message)),
        None => Ok(()),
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

/// Rewrites `Destination` and `Overwrite` so that dav-server reads them correctly. Fails if
/// `Overwrite` is invalid, which it would take for `T`.
fn normalize_copy_headers(headers: &mut HeaderMap) -> Result<(), Refusal> {
    if let Some(destination) = headers.get_mut("destination")
        && let Ok(escaped) = percent_encode(destination.as_bytes(), ESCAPED_IN_DESTINATION)
            .to_string()
            .parse()
    {
        *destination = escaped;
    }

    let Some(overwrite) = headers.get("overwrite") else {
        return Ok(());
    };
    let overwrite = match overwrite.as_bytes() {
        b"T" | b"t" => "T",
        b"F" | b"f" => "F",
        _ => {
            return Err(Refusal::new(
                StatusCode::BAD_REQUEST,
                "the Overwrite header must be T or F",
            ));
        }
    };
    headers.insert("overwrite", HeaderValue::from_static(overwrite));
    Ok(())
}

/// Returns the path of a `PROPFIND` that lists one directory.
fn listed_path(request: &Request<Incoming>) -> Option<DavPath> {
    let depth = request.headers().get("depth");
    if request.method() != "PROPFIND" || depth.is_some_and(|depth| depth != "1") {
        return None;
    }
    DavPath::new(request.uri().path()).ok()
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

/// Whether a document exceeds [`MAX_XML_DEPTH`] or [`MAX_XML_NAMESPACE_BYTES`].
fn is_too_complex(text: &[u8]) -> bool {
    let mut depth = 0;
    let mut namespace_bytes = 0;

    for event in EventReader::new(text).into_iter().map_while(Result::ok) {
        match event {
            XmlEvent::StartElement { namespace, .. } => {
                depth += 1;
                for (prefix, uri) in &namespace {
                    namespace_bytes += " xmlns:=''".len() + prefix.len() + uri.len();
                }
            }
            XmlEvent::EndElement { .. } => depth -= 1,
            _ => {}
        }
        if depth > MAX_XML_DEPTH || namespace_bytes > MAX_XML_NAMESPACE_BYTES {
            return true;
        }
    }
    false
}
