//! S3 operations on single objects: get, put, copy and delete.

use std::{io, path::Path};

use cap_std::fs::Dir;
use dav_server::body::Body as DavBody;
use http_body_util::{BodyExt, Empty};
use hyper::{
    HeaderMap, Request, StatusCode,
    body::Bytes,
    header::{self, HeaderName, HeaderValue},
};
use percent_encoding::percent_decode_str;
use tokio::{fs::File, io::AsyncWriteExt};
use warren_protocols::s3::encoded;

use super::{
    super::{Below, Change, Found, Handler, Part, look, settle},
    Answered, Asked, document, empty,
    error::Refused,
    key::{Place, place},
    metadata::{About, etag_of, quoted},
    patiently,
    request_body::Content,
    run, set,
    xml::{self, Document},
};

/// Range and conditional headers, which are passed to the WebDAV handler because their meaning is the same.
const ASKS: [HeaderName; 6] = [
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];
/// Query parameters that override response headers.
const OVERRIDES: [(&str, HeaderName); 6] = [
    ("response-content-type", header::CONTENT_TYPE),
    ("response-content-disposition", header::CONTENT_DISPOSITION),
    ("response-content-encoding", header::CONTENT_ENCODING),
    ("response-content-language", header::CONTENT_LANGUAGE),
    ("response-cache-control", header::CACHE_CONTROL),
    ("response-expires", header::EXPIRES),
];
/// Maximum number of keys in one `DeleteObjects` request.
const DELETED_MAX: usize = 1_000;

pub(super) async fn get(folder: &Handler, asked: &Asked) -> Answered {
    asked.knows(&OVERRIDES.map(|(name, _)| name))?;
    let Place { path, is_folder } = place(&asked.key)?;
    let read = |dir: &Dir, path: &Path| Ok((Found::of(&look(dir, path)?), About::read(dir, path)));
    let (found, about) = folder.below.work_at(path, read).await?;
    if found.is_dir != is_folder {
        return Err(Refused::no_key());
    }
    if is_folder {
        let mut answer = empty(StatusCode::OK);
        answer
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-directory"));
        return Ok(answer);
    }
    // The WebDAV handler would answer an unsatisfiable range with the whole file.
    let range = asked.header("range").and_then(|range| range.strip_prefix("bytes=")).unwrap_or_default();
    let begin = range.split_once('-').and_then(|(begin, _)| begin.parse::<u64>().ok());
    if begin.is_some_and(|begin| begin >= found.length) || range == "-0" {
        let message = format!("range {range} is not satisfiable (object size is {} bytes)", found.length);
        return Err(Refused::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", message));
    }
    let mut request = Request::builder().method(&asked.method).uri(format!("/{}", encoded(&asked.key)));
    let asks = ASKS.iter().filter_map(|name| Some((name, asked.headers.get(name)?)));
    for (name, value) in asks.filter(|(name, _)| **name != header::RANGE || !range.contains(',')) {
        request = request.header(name, value);
    }
    let request =
        request.body(Empty::<Bytes>::new()).map_err(|error| Refused::argument(error.to_string()))?;
    let mut answer = folder.dav.handle(request).await;
    match answer.status() {
        StatusCode::PRECONDITION_FAILED => return Err(Refused::condition()),
        StatusCode::NOT_FOUND => return Err(Refused::no_key()),
        StatusCode::NOT_MODIFIED => *answer.body_mut() = DavBody::empty(),
        _ => {}
    }
    about.tell(answer.headers_mut());
    set(&mut answer, header::LAST_MODIFIED, &httpdate::fmt_http_date(xml::seconds(found.modified)));
    for (parameter, name) in OVERRIDES {
        match asked.parameter(parameter) {
            "" => {}
            value => set(&mut answer, name, value),
        }
    }
    Ok(answer.map(BodyExt::boxed_unsync))
}

/// The preconditions of a conditional write.
#[derive(Debug, Clone, Default)]
pub(super) struct Conditions {
    is_new: bool,
    replaces: Option<String>,
}

impl Conditions {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Refused> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let is_new = match text(header::IF_NONE_MATCH) {
            None => false,
            Some("*") => true,
            Some(_) => return Err(Refused::not_here("If-None-Match supports only `*` on uploads")),
        };
        Ok(Self { is_new, replaces: text(header::IF_MATCH).map(str::to_owned) })
    }

    /// Evaluates `If-Match` and `If-None-Match` (RFC 9110, section 13.1). Fails with `NoSuchKey` or
    /// `PreconditionFailed`.
    pub(super) fn hold(&self, dir: &Dir, path: &Path) -> Result<(), Refused> {
        let found = look(dir, path).ok();
        let is_right = |tag: &str| {
            let found = found.as_ref().map(etag_of);
            found.is_some_and(|found| tag == "*" || found.trim_matches('"') == tag.trim_matches('"'))
        };
        match &self.replaces {
            Some(_) if found.is_none() => Err(Refused::no_key()),
            Some(tag) if !is_right(tag) => Err(Refused::condition()),
            _ if self.is_new && found.is_some() => Err(Refused::condition()),
            _ => Ok(()),
        }
    }
}

/// Renames a fully written file into place, if its preconditions and locks still allow it. Returns its new
/// metadata.
pub(super) fn name(
    below: &Below,
    part: Part,
    about: About,
    conditions: &Conditions,
) -> Result<Found, Refused> {
    about.write(&part.dir, &part.name)?;
    let (dir, whole) = (part.dir.clone(), part.whole.clone());
    let found = {
        let _alone = below.common.naming.lock();
        conditions.hold(&dir, &whole)?;
        below.locks.admit(&whole, Change::Content)?;
        if conditions.is_new { part.rename_new() } else { part.rename() }?;
        Found::of(&look(&dir, &whole)?)
    };
    settle(&dir, &whole)?;
    Ok(found)
}

/// Creates the temporary file for an upload, and any missing parent directories.
pub(super) async fn begin(
    below: &Below,
    key: &str,
    conditions: &Conditions,
) -> Result<(std::fs::File, Part), Refused> {
    if !below.write {
        return Err(Refused::read_only());
    }
    let (dir, conditions, key_told) = (below.dir.clone(), conditions.clone(), key.to_owned());
    let (locks, bounds) = (below.locks.clone(), below.bounds);
    let begun = below.work_at(place(key)?.path, move |_, path| {
        if let Err(locked) = locks.admit(path, Change::Content) {
            return Ok(Err(locked.into()));
        }
        if let Err(refused) = conditions.hold(&dir, path) {
            return Ok(Err(refused));
        }
        if let Err(full) = bounds.admit(&dir, 0) {
            return Ok(Err(full.into()));
        }
        let in_the_way = |error: io::Error| match error.kind() {
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists | io::ErrorKind::IsADirectory => {
                let message = format!(
                    "cannot create `{key_told}`: a directory with that name exists, or a parent path is a file"
                );
                Ok(Err(Refused::new(StatusCode::CONFLICT, "OperationAborted", message)))
            }
            _ => Err(error),
        };
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        match parent.map_or(Ok(()), |parent| dir.create_dir_all(parent)).and_then(|()| Part::begin(dir, path))
        {
            Ok(begun) => Ok(Ok(begun)),
            Err(error) => in_the_way(error),
        }
    });
    begun.await?
}

/// Writes the request body to `file` and syncs it. Returns the checksum headers for the response.
pub(super) async fn fill(
    below: &Below,
    file: std::fs::File,
    mut content: Content,
) -> Result<HeaderMap, Refused> {
    let (mut file, mut meter) = (File::from_std(file), below.meter());
    while let Some(bytes) = content.next().await? {
        meter.take(bytes.len()).await?;
        file.write_all(&bytes).await?;
    }
    let sums = content.finish()?;
    // Tokio reports an error from the last write only on flush.
    file.flush().await?;
    file.sync_all().await?;
    Ok(sums)
}

pub(super) async fn put(below: &Below, asked: &Asked, content: Content) -> Answered {
    asked.knows(&[])?;
    let (conditions, Place { path, is_folder }) = (Conditions::of(&asked.headers)?, place(&asked.key)?);
    if is_folder {
        if !below.write {
            return Err(Refused::read_only());
        }
        if !content.whole(0).await?.is_empty() {
            return Err(Refused::argument(
                "a key that ends with a slash represents a directory and cannot have content",
            ));
        }
        admit(below, &path, Change::Content).await?;
        let bounds = below.bounds;
        below
            .work_at(path, move |dir, path| bounds.admit(dir, 0).and_then(|()| dir.create_dir_all(path)))
            .await?;
        return Ok(empty(StatusCode::OK));
    }
    let (file, part) = begin(below, &asked.key, &conditions).await?;
    let mut answer = empty(StatusCode::OK);
    *answer.headers_mut() = fill(below, file, content).await?;
    let about = About::of(&asked.headers);
    let below = below.clone();
    let found = run(move || name(&below, part, about, &conditions)).await?;
    set(&mut answer, header::ETAG, &quoted(&found));
    Ok(answer)
}

/// Fails if a WebDAV lock prevents the change.
async fn admit(below: &Below, path: &Path, change: Change) -> Result<(), Refused> {
    let (locks, path) = (below.locks.clone(), path.to_owned());
    run(move || Ok(locks.admit(&path, change)?)).await
}

/// Parses the `x-amz-copy-source` header.
pub(super) fn source(asked: &Asked) -> Result<Place, Refused> {
    let named = asked.header("x-amz-copy-source").unwrap_or_default();
    let (named, version) = named.split_once("?versionId=").unwrap_or((named, "null"));
    let named = percent_decode_str(named.trim_start_matches('/')).decode_utf8();
    let named = named.map_err(|_| Refused::argument("x-amz-copy-source must be valid UTF-8"))?;
    match named.split_once('/') {
        Some((bucket, key)) if bucket == asked.bucket && version == "null" => place(key),
        _ => Err(Refused::not_here(format!(
            "cannot copy `{named}`: the source must be an unversioned object in bucket `{}`",
            asked.bucket
        ))),
    }
}

/// Opens the source of a copy, after checking its preconditions.
pub(super) fn open(dir: &Dir, path: &Path, headers: &HeaderMap) -> Result<std::fs::File, Refused> {
    const CONDITIONS: &str = "x-amz-copy-source-if-";
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with(CONDITIONS)) {
        if name != "x-amz-copy-source-if-match" {
            return Err(Refused::not_here(format!("`{name}` is not supported")));
        }
        let replaces = value.to_str().ok().map(str::to_owned);
        Conditions { is_new: false, replaces }.hold(dir, path)?;
    }
    // Check the file type first: opening a pipe would block forever.
    if look(dir, path)?.is_dir() {
        return Err(Refused::no_key());
    }
    Ok(dir.open(path)?.into_std())
}

pub(super) async fn copy(below: &Below, asked: &Asked) -> Answered {
    asked.knows(&[])?;
    let (source, conditions) = (source(asked)?, Conditions::of(&asked.headers)?);
    let (mut file, part) = begin(below, &asked.key, &conditions).await?;
    let headers = asked.headers.clone();
    let is_told_anew = asked.header("x-amz-metadata-directive") == Some("REPLACE");
    let (dir, folder) = (below.dir.clone(), below.clone());
    let copied = run(move || {
        let path = super::super::normalize::on_disk(&dir, &source.path);
        let mut from = open(&dir, &path, &headers)?;
        folder.bounds.admit(&dir, from.metadata()?.len())?;
        io::copy(&mut from, &mut file)?;
        file.sync_all()?;
        let about = if is_told_anew { About::of(&headers) } else { About::read(&dir, &path) };
        let found = name(&folder, part, about, &conditions)?;
        let told = Document::new("CopyObjectResult").field("ETag", quoted(&found));
        Ok(told.field("LastModified", xml::time(found.modified)).end())
    });
    patiently(below, copied).await
}

/// Deletes an object. As in S3, deleting a missing key succeeds. A non-empty directory is left in place.
pub(super) async fn delete(below: &Below, key: &str) -> Result<(), Refused> {
    if !below.write {
        return Err(Refused::read_only());
    }
    let Place { path, is_folder } = place(key)?;
    admit(below, &path, Change::Name).await?;
    let remove = move |dir: &Dir, path: &Path| {
        let removed = if is_folder { dir.remove_dir(path) } else { dir.remove_file(path) };
        match removed {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound
                        | io::ErrorKind::NotADirectory
                        | io::ErrorKind::IsADirectory
                        | io::ErrorKind::DirectoryNotEmpty
                ) =>
            {
                Ok(())
            }
            removed => removed,
        }
    };
    Ok(below.work_at(path, remove).await?)
}

pub(super) async fn delete_several(below: &Below, content: Content) -> Answered {
    if !below.write {
        return Err(Refused::read_only());
    }
    let (files, beside) = xml::read(content, "Object").await?;
    if files.len() > DELETED_MAX {
        return Err(Refused::argument(format!(
            "too many objects in the delete request ({}, maximum {DELETED_MAX})",
            files.len()
        )));
    }
    let is_quiet = beside.get("Quiet").is_some_and(|quiet| quiet == "true");
    let mut told = Document::new("DeleteResult");
    for file in files {
        let key = file.get("Key").map(String::as_str).unwrap_or_default();
        match delete(below, key).await {
            Ok(()) if is_quiet => {}
            Ok(()) => told.group("Deleted", |deleted| deleted.add("Key", key)),
            Err(refused) => told.group("Error", |error| {
                error.add("Key", key);
                error.add("Code", refused.code);
                error.add("Message", refused.message);
            }),
        }
    }
    Ok(document(told.end()))
}
