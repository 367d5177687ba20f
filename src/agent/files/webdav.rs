//! Serves WebDAV requests (RFC 4918) through dav-server, adding request validation and descriptive errors.

use dav_server::{DavConfig, body::Body as DavBody, davpath::DavPath};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, header};
use warren_protocols::http::CALLER_HEADER;
use xml::reader::{EventReader, XmlEvent};

use super::{
    FolderFs, FolderHandler, FolderResponse, RequestLocks,
    copy_move::{CopyMoveFs, CopyMoveKind},
};

/// Maximum size of an XML request body, in bytes.
const MAX_XML_SIZE: usize = 64 << 10;
/// Maximum nesting depth of an XML request body.
const MAX_XML_DEPTH: usize = 32;

pub(crate) async fn handle_request(handler: &FolderHandler, request: Request<Incoming>) -> FolderResponse {
    let FolderHandler { dav, fs } = handler;
    let caller = request.headers().get(CALLER_HEADER).and_then(|name| name.to_str().ok()).unwrap_or_default();
    let locks = RequestLocks::new(fs.dir.clone(), fs.shared.clone(), caller);
    let files = FolderFs { locks: locks.clone(), ..fs.clone() };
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
    let response = match *request.method() {
        Method::PUT if !request.headers().contains_key(header::CONTENT_RANGE) => {
            dav.handle_with(config, request).await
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
            let Ok(text) = Limited::new(body, MAX_XML_SIZE).collect().await.map(Collected::to_bytes) else {
                return error_response(StatusCode::PAYLOAD_TOO_LARGE, "request body is too large");
            };
            if may_have_doctype(&text) || is_too_deep(&text) {
                return error_response(
                    StatusCode::BAD_REQUEST,
                    "the request body must be UTF-8 XML, must not contain a DOCTYPE and must not be nested too deeply",
                );
            }
            dav.handle_with(config, Request::from_parts(head, Full::new(text))).await
        }
    };
    if let Some(error) = copy_move.and_then(|copy_move| copy_move.error()) {
        return error_response(error.status(), &error.to_string());
    }
    match locks.error().filter(|_| !response.status().is_success()) {
        Some(error) => error_response(error.status().unwrap_or(response.status()), &error.to_string()),
        None => response.map(BodyExt::boxed_unsync),
    }
}

/// The operation of a `COPY` or `MOVE` request. `None` for other methods.
fn copy_move_kind(request: &Request<Incoming>) -> Option<CopyMoveKind> {
    let is_shallow = request.headers().get("depth").is_some_and(|depth| depth == "0");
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
    response
}

/// Returns whether an XML document may contain a DOCTYPE, which would allow entity expansion attacks. Also
/// returns `true` if there is a NUL byte, because UTF-16 text could hide a DOCTYPE.
pub(crate) fn may_have_doctype(text: &[u8]) -> bool {
    const DOCTYPE: &[u8] = b"<!DOCTYPE";
    text.contains(&0) || text.windows(DOCTYPE.len()).any(|part| part == DOCTYPE)
}

fn is_too_deep(text: &[u8]) -> bool {
    let mut depth = 0;
    EventReader::new(text).into_iter().map_while(Result::ok).any(|event| {
        match event {
            XmlEvent::StartElement { .. } => depth += 1,
            XmlEvent::EndElement { .. } => depth -= 1,
            _ => {}
        }
        depth > MAX_XML_DEPTH
    })
}
