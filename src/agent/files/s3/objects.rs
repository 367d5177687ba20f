//! S3 operations on single objects: get, put, copy and delete.

use std::{
    cmp::Reverse,
    io,
    path::{Path, PathBuf},
};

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
use warren_protocols::s3::percent_encode_object_key;

use super::{
    super::{
        FileInfo, FolderFs, FolderHandler, FolderResponse, TempFile, WriteKind,
        file_or_dir_metadata, mark_as_error, sync_parent_dir, sync_parent_dirs, unicode_names,
    },
    S3Request, S3Result, directories, empty_response,
    error::S3Error,
    key_path::{KeyPath, key_to_path},
    metadata::{ObjectMetadata, etag_of, quoted_etag},
    request_body::S3Body,
    respond_with_keepalive, run_blocking, set_header,
    xml::{self, XmlWriter},
    xml_response,
};

/// The request headers that are passed unchanged to the WebDAV handler, because they mean the same
/// in S3.
const FORWARDED_HEADERS: [HeaderName; 6] = [
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];
/// Query parameters that override response headers.
const RESPONSE_OVERRIDES: [(&str, HeaderName); 6] = [
    ("response-content-type", header::CONTENT_TYPE),
    ("response-content-disposition", header::CONTENT_DISPOSITION),
    ("response-content-encoding", header::CONTENT_ENCODING),
    ("response-content-language", header::CONTENT_LANGUAGE),
    ("response-cache-control", header::CACHE_CONTROL),
    ("response-expires", header::EXPIRES),
];
/// Maximum number of keys in one `DeleteObjects` request.
const MAX_DELETE_KEYS: usize = 1_000;

pub(super) async fn get_object(handler: &FolderHandler, request: &S3Request) -> S3Result {
    request.allow_only_parameters(&RESPONSE_OVERRIDES.map(|(name, _)| name))?;
    let KeyPath { path, is_dir } = key_to_path(&request.key)?;

    let (info, metadata) = handler
        .fs
        .run_blocking_at(path, |dir, path| {
            let info = FileInfo::from_metadata(&file_or_dir_metadata(dir, path)?);
            Ok((info, ObjectMetadata::read(dir, path)))
        })
        .await?;
    if info.is_dir != is_dir {
        return Err(S3Error::no_such_key());
    }
    if is_dir {
        return Ok(directory_response(&info));
    }

    let mut response = handler
        .dav
        .handle(to_dav_request(request, info.length)?)
        .await;
    match response.status() {
        StatusCode::PRECONDITION_FAILED => return Err(S3Error::precondition_failed()),
        StatusCode::NOT_FOUND => return Err(S3Error::no_such_key()),
        StatusCode::NOT_MODIFIED => *response.body_mut() = DavBody::empty(),
        _ => {}
    }

    metadata.add_to_headers(response.headers_mut());
    for (parameter, name) in RESPONSE_OVERRIDES {
        match request.parameter(parameter) {
            "" => {}
            value => set_header(&mut response, name, value),
        }
    }
    Ok(response.map(BodyExt::boxed_unsync))
}

/// Returns the response for a directory marker, which is an empty object.
fn directory_response(info: &FileInfo) -> FolderResponse {
    let mut response = empty_response(StatusCode::OK);
    set_header(
        &mut response,
        header::CONTENT_TYPE,
        "application/x-directory",
    );
    set_header(&mut response, header::CONTENT_LENGTH, "0");
    set_header(&mut response, header::ETAG, &quoted_etag(info));
    if let Some(modified) = info.modified {
        set_header(
            &mut response,
            header::LAST_MODIFIED,
            &httpdate::fmt_http_date(modified),
        );
    }
    response
}

/// Translates a request for an object of `size` bytes into one for the WebDAV handler.
fn to_dav_request(request: &S3Request, size: u64) -> Result<Request<Empty<Bytes>>, S3Error> {
    // The WebDAV handler would answer an unsatisfiable range with the whole file.
    let range = request
        .header("range")
        .and_then(|range| range.strip_prefix("bytes="))
        .unwrap_or_default();
    let start = range
        .split_once('-')
        .and_then(|(start, _)| start.parse::<u64>().ok());
    if start.is_some_and(|start| start >= size) || range == "-0" {
        let message = format!("range {range} is not satisfiable (object size is {size} bytes)");
        return Err(S3Error::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "InvalidRange",
            message,
        ));
    }

    // It would also ignore a suffix range that is longer than the file.
    let suffix = range
        .strip_prefix('-')
        .and_then(|length| length.parse::<u64>().ok());
    let is_whole_file = size > 0 && suffix.is_some_and(|length| length > size);

    let mut get = Request::builder()
        .method(&request.method)
        .uri(format!("/{}", percent_encode_object_key(&request.key)));
    for name in &FORWARDED_HEADERS {
        let Some(value) = request.headers.get(name) else {
            continue;
        };
        // S3 does not support several ranges in one request.
        if name == header::RANGE && range.contains(',') {
            continue;
        }

        get = if name == header::RANGE && is_whole_file {
            get.header(name, "bytes=0-")
        } else if name == header::IF_MATCH || name == header::IF_NONE_MATCH {
            get.header(name, quote_etags(&etag_text(value)).as_bytes())
        } else {
            get.header(name, value)
        };
    }

    get.body(Empty::new())
        .map_err(|error| S3Error::invalid_argument(error.to_string()))
}

/// Quotes the ETags in a list. HTTP requires the quotes, but S3 does not.
fn quote_etags(list: &str) -> String {
    let quoted = list.split(',').map(str::trim).map(|etag| {
        if etag == "*" || etag.contains('"') {
            etag.to_owned()
        } else {
            format!("\"{etag}\"")
        }
    });
    quoted.collect::<Vec<_>>().join(", ")
}

/// The preconditions of a conditional write.
#[derive(Debug, Clone, Default)]
pub(super) struct Preconditions {
    must_not_exist: bool,
    if_match: Option<String>,
}

impl Preconditions {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, S3Error> {
        let must_not_exist = match headers.get(header::IF_NONE_MATCH).map(etag_text).as_deref() {
            None => false,
            Some("*") => true,
            Some(_) => {
                return Err(S3Error::not_implemented(
                    "If-None-Match supports only `*` on uploads",
                ));
            }
        };

        Ok(Self {
            must_not_exist,
            if_match: headers.get(header::IF_MATCH).map(etag_text),
        })
    }

    /// Evaluates `If-Match` and `If-None-Match` (RFC 9110, section 13.1). Fails with `NoSuchKey` or
    /// `PreconditionFailed`.
    pub(super) fn check(&self, dir: &Dir, path: &Path) -> Result<(), S3Error> {
        let info = file_or_dir_metadata(dir, path).ok();

        if let Some(expected) = &self.if_match {
            let Some(info) = &info else {
                return Err(S3Error::no_such_key());
            };
            if expected != "*" && etag_of(info).trim_matches('"') != expected.trim_matches('"') {
                return Err(S3Error::precondition_failed());
            }
        }

        if self.must_not_exist && info.is_some() {
            return Err(S3Error::precondition_failed());
        }
        Ok(())
    }
}

/// Returns the value of a conditional header. One that is not text matches no ETag.
pub(super) fn etag_text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}

/// Renames a fully written file into place, if its preconditions and locks still allow it. Returns
/// its new metadata.
pub(super) fn commit_upload(
    fs: &FolderFs,
    temp_file: TempFile,
    metadata: ObjectMetadata,
    conditions: &Preconditions,
) -> Result<FileInfo, S3Error> {
    metadata.write(&temp_file.dir, &temp_file.temp_path)?;
    let dir = temp_file.dir.clone();
    let destination = temp_file.destination.clone();

    let info = {
        let _guard = fs.shared.rename_lock.lock();
        conditions.check(&dir, &destination)?;
        fs.locks.check_write(&destination, WriteKind::Content)?;
        if conditions.must_not_exist {
            temp_file.rename_if_absent()
        } else {
            temp_file.rename()
        }?;
        FileInfo::from_metadata(&file_or_dir_metadata(&dir, &destination)?)
    };

    sync_parent_dir(&dir, &destination)?;
    Ok(info)
}

/// Creates the temporary file for an upload, and any missing parent directories.
pub(super) async fn create_upload_temp_file(
    fs: &FolderFs,
    key: &str,
    conditions: &Preconditions,
) -> Result<(std::fs::File, TempFile), S3Error> {
    fs.check_writable()?;
    let KeyPath { path, is_dir } = key_to_path(key)?;
    if is_dir {
        return Err(S3Error::directory_with_content());
    }

    let fs = fs.clone();
    let conditions = conditions.clone();
    let key = key.to_owned();
    run_blocking(move || {
        let path = unicode_names::match_unicode_form_on_disk(&fs.dir, &path);
        fs.locks.check_write(&path, WriteKind::Content)?;
        conditions.check(&fs.dir, &path)?;
        fs.limits.check_write(&fs.dir, 0)?;

        directories::create_with_parents(&fs.dir, &path, || {
            TempFile::create_for_upload(fs.dir.clone(), &path)
        })
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotADirectory
            | io::ErrorKind::NotFound
            | io::ErrorKind::IsADirectory => {
                let message = describe_collision(&fs.dir, &path, &key);
                S3Error::new(StatusCode::CONFLICT, "OperationAborted", message)
            }
            _ => error.into(),
        })
    })
    .await
}

/// Names the key that stands in the way of `key`. In a file system, `a` and `a/b` cannot both be
/// objects.
fn describe_collision(dir: &Dir, path: &Path, key: &str) -> String {
    match path.ancestors().skip(1).find(|parent| dir.is_file(parent)) {
        Some(file) => {
            let other: Vec<_> = key.split('/').take(file.iter().count()).collect();
            format!(
                "cannot create `{key}`, because the object `{}` exists",
                other.join("/")
            )
        }
        None => format!("cannot create `{key}`, because the directory `{key}/` exists"),
    }
}

/// Writes the request body to `file` and syncs it. Returns the checksum headers for the response.
pub(super) async fn write_body(
    fs: &FolderFs,
    file: std::fs::File,
    mut body: S3Body,
) -> Result<HeaderMap, S3Error> {
    let mut file = File::from_std(file);
    let mut meter = fs.upload_meter();
    while let Some(bytes) = body.next_chunk().await? {
        meter.add_bytes(bytes.len()).await?;
        file.write_all(&bytes).await?;
    }
    let checksums = body.verify()?;
    // Tokio reports an error from the last write only on flush.
    file.flush().await?;
    file.sync_all().await?;
    Ok(checksums)
}

pub(super) async fn put_object(fs: &FolderFs, request: &S3Request, body: S3Body) -> S3Result {
    request.allow_only_parameters(&[])?;
    let conditions = Preconditions::from_headers(&request.headers)?;
    let KeyPath { path, is_dir } = key_to_path(&request.key)?;

    if is_dir {
        fs.check_writable()?;
        if !body.read_to_end(0).await?.is_empty() {
            return Err(S3Error::directory_with_content());
        }
        let info = put_marker(fs, path).await?;
        let mut response = empty_response(StatusCode::OK);
        set_header(&mut response, header::ETAG, &quoted_etag(&info));
        return Ok(response);
    }

    let (file, temp_file) = create_upload_temp_file(fs, &request.key, &conditions).await?;
    let mut response = empty_response(StatusCode::OK);
    *response.headers_mut() = write_body(fs, file, body).await?;

    let metadata = ObjectMetadata::from_headers(&request.headers);
    let fs = fs.clone();
    let info = run_blocking(move || commit_upload(&fs, temp_file, metadata, &conditions)).await?;
    set_header(&mut response, header::ETAG, &quoted_etag(&info));
    Ok(response)
}

async fn put_marker(fs: &FolderFs, path: PathBuf) -> Result<FileInfo, S3Error> {
    check_locks(fs, &path, WriteKind::Content).await?;

    let limits = fs.limits;
    let info = fs
        .run_blocking_at(path, move |dir, path| {
            limits.check_write(dir, 0)?;
            directories::create_marker(dir, path)?;
            Ok(FileInfo::from_metadata(&dir.metadata(path)?))
        })
        .await?;
    Ok(info)
}

/// Fails if a WebDAV lock prevents the change.
async fn check_locks(fs: &FolderFs, path: &Path, change: WriteKind) -> Result<(), S3Error> {
    let locks = fs.locks.clone();
    let path = path.to_owned();
    run_blocking(move || Ok(locks.check_write(&path, change)?)).await
}

/// Parses the `x-amz-copy-source` header.
pub(super) fn parse_copy_source(request: &S3Request) -> Result<KeyPath, S3Error> {
    let source = request.header("x-amz-copy-source").unwrap_or_default();
    let (source, version) = source.split_once("?versionId=").unwrap_or((source, "null"));
    let source = percent_decode_str(source.trim_start_matches('/'))
        .decode_utf8()
        .map_err(|_| S3Error::invalid_argument("x-amz-copy-source must be valid UTF-8"))?;

    match source.split_once('/') {
        Some((bucket, key)) if bucket == request.bucket && version == "null" => {
            match key_to_path(key)? {
                KeyPath { is_dir: true, .. } if !request.key.ends_with('/') => {
                    Err(S3Error::no_such_key())
                }
                source => Ok(source),
            }
        }
        _ => Err(S3Error::not_implemented(format!(
            "cannot copy `{source}`: the source must be an unversioned object in bucket `{}`",
            request.bucket
        ))),
    }
}

/// Opens the source of a copy, after checking its preconditions.
pub(super) fn open_copy_source(
    dir: &Dir,
    path: &Path,
    headers: &HeaderMap,
) -> Result<std::fs::File, S3Error> {
    const CONDITION_PREFIX: &str = "x-amz-copy-source-if-";
    for (name, value) in headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with(CONDITION_PREFIX))
    {
        if name != "x-amz-copy-source-if-match" {
            return Err(S3Error::unsupported(name));
        }
        let if_match = Some(etag_text(value));
        Preconditions {
            must_not_exist: false,
            if_match,
        }
        .check(dir, path)?;
    }

    // Check the file type first: opening a pipe would block forever.
    if file_or_dir_metadata(dir, path)?.is_dir() {
        return Err(S3Error::no_such_key());
    }
    Ok(dir.open(path)?.into_std())
}

#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
pub(super) async fn copy_object(fs: &FolderFs, request: &S3Request) -> S3Result {
    request.allow_only_parameters(&[])?;
    let source = parse_copy_source(request)?;
    let conditions = Preconditions::from_headers(&request.headers)?;
    fs.check_writable()?;

    if source.is_dir {
        fs.run_blocking_at(source.path, |dir, path| dir.open_dir(path).map(drop))
            .await?;
        let info = put_marker(fs, key_to_path(&request.key)?.path).await?;
        return Ok(xml_response(format_copy_result(&info)));
    }

    // The source is opened first, so that a failed copy creates no directories.
    let headers = request.headers.clone();
    let (mut from, mut metadata) = fs
        .run_blocking_at(source.path, move |dir, path| {
            let opened = open_copy_source(dir, path, &headers);
            Ok(opened.map(|file| (file, ObjectMetadata::read(dir, path))))
        })
        .await??;

    let (mut file, temp_file) = create_upload_temp_file(fs, &request.key, &conditions).await?;
    if request.header("x-amz-metadata-directive") == Some("REPLACE") {
        metadata = ObjectMetadata::from_headers(&request.headers);
    }

    let dir = fs.dir.clone();
    let owned_fs = fs.clone();
    let copied = run_blocking(move || {
        owned_fs.limits.check_write(&dir, from.metadata()?.len())?;
        io::copy(&mut from, &mut file)?;
        file.sync_all()?;
        let info = commit_upload(&owned_fs, temp_file, metadata, &conditions)?;
        Ok(format_copy_result(&info))
    });
    respond_with_keepalive(fs, copied).await
}

fn format_copy_result(info: &FileInfo) -> String {
    XmlWriter::new("CopyObjectResult")
        .with_element("ETag", quoted_etag(info))
        .with_element("LastModified", xml::format_timestamp(info.modified))
        .finish()
}

/// Deletes an object. As in S3, deleting a missing key succeeds.
pub(super) async fn delete_object(
    fs: &FolderFs,
    key: &str,
    if_match: Option<String>,
) -> Result<(), S3Error> {
    let path = remove_object(fs, key, if_match).await?;
    sync_removals(fs, vec![path]).await
}

async fn sync_removals(fs: &FolderFs, paths: Vec<PathBuf>) -> Result<(), S3Error> {
    let dir = fs.dir.clone();
    run_blocking(move || Ok(sync_parent_dirs(&dir, paths)?)).await
}

/// Like [`delete_object`], without the sync. Returns the object's path on disk.
async fn remove_object(
    fs: &FolderFs,
    key: &str,
    if_match: Option<String>,
) -> Result<PathBuf, S3Error> {
    fs.check_writable()?;
    let KeyPath { path, is_dir } = key_to_path(key)?;
    check_locks(fs, &path, WriteKind::Entry).await?;

    if if_match.is_some() {
        let conditions = Preconditions {
            must_not_exist: false,
            if_match,
        };
        fs.run_blocking_at(path.clone(), move |dir, path| {
            Ok(conditions.check(dir, path))
        })
        .await??;
    }

    let owned_fs = fs.clone();
    let removing = fs.run_blocking_at(path, move |dir, path| {
        use io::ErrorKind::{DirectoryNotEmpty, IsADirectory, NotADirectory, NotFound};

        let removed = if is_dir {
            directories::delete_marker(dir, path)
        } else {
            dir.remove_file(path)
        };
        match removed {
            Ok(()) => directories::remove_empty_parents(&owned_fs, path),
            Err(error)
                if matches!(
                    error.kind(),
                    NotFound | NotADirectory | IsADirectory | DirectoryNotEmpty
                ) => {}
            Err(error) => return Err(error),
        }
        Ok(path.to_owned())
    });
    Ok(removing.await?)
}

pub(super) async fn delete_objects(fs: &FolderFs, body: S3Body) -> S3Result {
    fs.check_writable()?;
    let (mut files, options) = xml::read_xml_records(body, "Object").await?;
    if files.len() > MAX_DELETE_KEYS {
        return Err(S3Error::invalid_argument(format!(
            "too many objects in the delete request ({}, maximum {MAX_DELETE_KEYS})",
            files.len()
        )));
    }

    // Markers go last, innermost first, because not every directory can be made implicit.
    files.sort_by_key(|file| {
        let marker = file.get("Key").filter(|key| key.ends_with('/'));
        marker.map(|key| Reverse(key.len()))
    });

    let is_quiet = options.get("Quiet").is_some_and(|quiet| quiet == "true");
    let mut result = XmlWriter::new("DeleteResult");
    let mut has_errors = false;
    let mut removed = Vec::new();
    for file in files {
        let key = file.get("Key").map(String::as_str).unwrap_or_default();
        let unsupported = ["Size", "LastModifiedTime", "VersionId"]
            .into_iter()
            .find(|name| {
                file.get(*name)
                    .is_some_and(|value| !["", "null"].contains(&value.as_str()))
            });
        let deleted = match unsupported {
            Some(name) => Err(S3Error::unsupported(name)),
            None => remove_object(fs, key, file.get("ETag").cloned()).await,
        };

        has_errors |= deleted.is_err();
        match deleted {
            Ok(path) => {
                removed.push(path);
                if !is_quiet {
                    result.add_nested("Deleted", |deleted| deleted.add_element("Key", key));
                }
            }
            Err(error) => result.add_nested("Error", |xml| {
                xml.add_element("Key", key);
                xml.add_element("Code", error.code);
                xml.add_element("Message", error.message);
            }),
        }
    }

    // A sync for each key could outlast the client's timeout.
    sync_removals(fs, removed).await?;

    let mut response = xml_response(result.finish());
    if has_errors {
        mark_as_error(&mut response, "failed to delete some objects");
    }
    Ok(response)
}
