//! Serves WebDAV requests (RFC 4918) through dav-server, adding request validation and descriptive errors.

use dav_server::{DavConfig, body::Body as DavBody, davpath::DavPath};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, header};
use warren_protocols::http::CALLER;
use xml::reader::{EventReader, XmlEvent};

use super::{
    Answer, Below, Handler, Locks,
    copy_move::{Operation, Transfer},
};

/// Maximum size of an XML request body, in bytes.
const DOCUMENT_MAX: usize = 64 << 10;
/// Maximum nesting depth of an XML request body.
const DEPTH_MAX: usize = 32;

pub(crate) async fn answer(Handler { dav, below }: &Handler, request: Request<Incoming>) -> Answer {
    let caller = request.headers().get(CALLER).and_then(|name| name.to_str().ok()).unwrap_or_default();
    let locks = Locks::new(below.dir.clone(), below.common.clone(), caller);
    let files = Below { locks: locks.clone(), ..below.clone() };
    let transfer = match (operation(&request), DavPath::new(request.uri().path())) {
        (Some(operation), Ok(source)) => Some(Transfer::new(files.clone(), source, operation)),
        (Some(_), Err(_)) => return refuse(StatusCode::BAD_REQUEST, "invalid path"),
        (None, _) => None,
    };
    let own = DavConfig::new().locksystem(Box::new(locks.clone()));
    let own = match &transfer {
        Some(transfer) => own.filesystem(Box::new(transfer.clone())),
        None => own.filesystem(Box::new(files)),
    };
    let answer = match *request.method() {
        Method::PUT if !request.headers().contains_key(header::CONTENT_RANGE) => {
            dav.handle_with(own, request).await
        }
        // A partial update cannot be atomic.
        Method::PUT | Method::PATCH => {
            return refuse(
                StatusCode::NOT_IMPLEMENTED,
                "partial updates are not supported; upload the entire file",
            );
        }
        // For all other methods, the body is XML or empty.
        _ => {
            let (head, body) = request.into_parts();
            let Ok(text) = Limited::new(body, DOCUMENT_MAX).collect().await.map(Collected::to_bytes) else {
                return refuse(StatusCode::PAYLOAD_TOO_LARGE, "request body is too large");
            };
            if has_definitions(&text) || is_too_deep(&text) {
                return refuse(
                    StatusCode::BAD_REQUEST,
                    "the request body must be UTF-8 XML, must not contain a DOCTYPE and must not be nested too deeply",
                );
            }
            dav.handle_with(own, Request::from_parts(head, Full::new(text))).await
        }
    };
    if let Some(error) = transfer.and_then(|transfer| transfer.error()) {
        return refuse(error.status(), &error.to_string());
    }
    match locks.refusal().filter(|_| !answer.status().is_success()) {
        Some(refusal) => refuse(refusal.status().unwrap_or(answer.status()), &refusal.to_string()),
        None => answer.map(BodyExt::boxed_unsync),
    }
}

/// The operation of a `COPY` or `MOVE` request. `None` for other methods.
fn operation(request: &Request<Incoming>) -> Option<Operation> {
    let is_shallow = request.headers().get("depth").is_some_and(|depth| depth == "0");
    match request.method().as_str() {
        "MOVE" => Some(Operation::Move),
        "COPY" if is_shallow => Some(Operation::ShallowCopy),
        "COPY" => Some(Operation::Copy),
        _ => None,
    }
}

fn refuse(status: StatusCode, why: &str) -> Answer {
    let mut answer = Response::new(DavBody::from(format!("{why}\n")).boxed_unsync());
    *answer.status_mut() = status;
    answer
}

/// Returns whether an XML document may contain a DOCTYPE, which would allow entity expansion attacks. Zero
/// bytes count too, because they indicate UTF-16, which would evade the search.
pub(crate) fn has_definitions(text: &[u8]) -> bool {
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
        depth > DEPTH_MAX
    })
}
