//! S3 multipart uploads.
//!
//! ```text
//! .warren-part-s3-ID/about       the object's key and metadata
//! .warren-part-s3-ID/00002-TAG   a completed part
//! .warren-part-s3-ID/lock        locked by the agent that assembles the parts
//! ```
//! All state is on the folder's disk, so parts can arrive through different agents. Like other
//! temporary files, an abandoned upload is removed after a day.

use std::{
    collections::BTreeMap,
    fs::TryLockError,
    io::{self, Read, Seek, SeekFrom},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cap_std::fs::{Dir, Metadata, OpenOptions};
use hyper::{StatusCode, header};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{
    super::{FileInfo, FolderFs, TEMP_PREFIX, TempFile, file_or_dir_metadata, unicode_names},
    S3Request, S3Result, empty_response,
    error::S3Error,
    key_path::key_to_path,
    metadata::{ObjectMetadata, etag_of, quoted_etag},
    objects::{self, Preconditions, write_body},
    request_body::S3Body,
    respond_with_keepalive, run_blocking, set_header,
    xml::{self, XmlWriter},
    xml_response,
};

const UPLOAD_DIR_PREFIX: &str = "s3-";
const MANIFEST_FILE: &str = "about";
const LOCK_FILE: &str = "lock";
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of parts, as in S3.
const MAX_PARTS: u32 = 10_000;

/// The key and metadata of the object that a multipart upload will create.
#[derive(Debug, Serialize, Deserialize)]
struct UploadManifest {
    key: String,
    metadata: ObjectMetadata,
}

/// One version of a part. The ETag is included in the part's file name, so an upload cannot be
/// completed with a different version.
#[derive(Debug)]
struct PartId {
    number: u32,
    /// Without quotes.
    etag: String,
}

impl PartId {
    fn from_file_name(name: &str) -> Option<Self> {
        let (number, etag) = name.split_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            etag: etag.to_owned(),
        })
    }

    fn file_name(&self) -> String {
        format!("{:05}-{}", self.number, self.etag)
    }

    fn quoted_etag(&self) -> String {
        format!("\"{}\"", self.etag)
    }
}

/// A part that is being written.
struct NewPart {
    id: PartId,
    file: std::fs::File,
    temp_file: TempFile,
}

/// A part that has been uploaded.
struct StoredPart {
    id: PartId,
    metadata: Metadata,
}

/// Returns the directory of the upload with this ID.
fn upload_dir(id: &str) -> Result<PathBuf, S3Error> {
    let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id {
        Ok(format!("{TEMP_PREFIX}{UPLOAD_DIR_PREFIX}{id}").into())
    } else {
        Err(S3Error::no_such_upload())
    }
}

impl UploadManifest {
    fn read(dir: &Dir, id: &str, key: &str) -> Result<Self, S3Error> {
        let text = dir.read(upload_dir(id)?.join(MANIFEST_FILE));
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => S3Error::no_such_upload(),
            _ => error.into(),
        })?;
        let upload: Self = serde_json::from_slice(&text).map_err(|_| S3Error::no_such_upload())?;
        if upload.key == key {
            Ok(upload)
        } else {
            Err(S3Error::no_such_upload())
        }
    }
}

pub(super) async fn create_upload(fs: &FolderFs, request: &S3Request) -> S3Result {
    request.allow_only_parameters(&["uploads"])?;
    fs.check_writable()?;
    if key_to_path(&request.key)?.is_dir {
        return Err(S3Error::directory_with_content());
    }

    let id = format!("{:032x}", rand::random::<u128>());
    let upload = UploadManifest {
        key: request.key.clone(),
        metadata: ObjectMetadata::from_headers(&request.headers),
    };

    let dir = fs.dir.clone();
    let limits = fs.limits;
    let path = upload_dir(&id)?;
    run_blocking(move || {
        limits.check_write(&dir, 0)?;
        dir.create_dir(&path)?;
        let manifest = serde_json::to_vec(&upload).map_err(io::Error::from)?;
        Ok(dir.write(path.join(MANIFEST_FILE), manifest)?)
    })
    .await?;

    let result =
        XmlWriter::new("InitiateMultipartUploadResult").with_element("Bucket", &request.bucket);
    Ok(xml_response(
        result
            .with_element("Key", &request.key)
            .with_element("UploadId", id)
            .finish(),
    ))
}

/// Creates the temporary file for a part.
async fn create_part_file(
    fs: &FolderFs,
    request: &S3Request,
    id: &str,
) -> Result<NewPart, S3Error> {
    request.allow_only_parameters(&["uploadId", "partNumber"])?;
    fs.check_writable()?;

    let number = match request.parameter("partNumber").parse::<u32>() {
        Ok(number) if (1..=MAX_PARTS).contains(&number) => number,
        _ => {
            return Err(S3Error::invalid_argument(format!(
                "part number must be between 1 and {MAX_PARTS}"
            )));
        }
    };

    let etag = format!("{:016x}-{number}", rand::random::<u64>());
    let part = PartId { number, etag };
    let path = upload_dir(id)?.join(part.file_name());

    let dir = fs.dir.clone();
    let id = id.to_owned();
    let key = request.key.clone();
    let created = run_blocking(move || {
        UploadManifest::read(&dir, &id, &key)?;
        Ok(TempFile::create(dir, &path)?)
    });
    let (file, temp_file) = created.await?;

    Ok(NewPart {
        id: part,
        file,
        temp_file,
    })
}

pub(super) async fn upload_part(
    fs: &FolderFs,
    request: &S3Request,
    id: &str,
    body: S3Body,
) -> S3Result {
    let NewPart {
        id: part,
        file,
        temp_file,
    } = create_part_file(fs, request, id).await?;
    let mut response = empty_response(StatusCode::OK);
    *response.headers_mut() = write_body(fs, file, body).await?;
    run_blocking(move || Ok(temp_file.persist()?)).await?;

    set_header(&mut response, header::ETAG, &part.quoted_etag());
    Ok(response)
}

#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
pub(super) async fn upload_part_copy(fs: &FolderFs, request: &S3Request, id: &str) -> S3Result {
    let source = objects::parse_copy_source(request)?;
    let range = request
        .header("x-amz-copy-source-range")
        .map(|text| {
            parse_byte_range(text).ok_or_else(|| {
                S3Error::invalid_argument(
                    "x-amz-copy-source-range must have the form `bytes=FIRST-LAST`",
                )
            })
        })
        .transpose()?;

    let NewPart {
        id: part,
        mut file,
        temp_file,
    } = create_part_file(fs, request, id).await?;
    let dir = fs.dir.clone();
    let limits = fs.limits;
    let headers = request.headers.clone();
    let copied = run_blocking(move || {
        let mut from = objects::open_copy_source(
            &dir,
            &unicode_names::match_unicode_form_on_disk(&dir, &source.path),
            &headers,
        )?;
        let Range { start, end } = range_to_copy(range, from.metadata()?.len())?;
        from.seek(SeekFrom::Start(start))?;
        let length = end - start;

        limits.check_write(&dir, length)?;
        io::copy(&mut from.take(length), &mut file)?;
        file.sync_all()?;
        temp_file.persist()?;

        let modified = xml::format_timestamp(Some(std::time::SystemTime::now()));
        let result = XmlWriter::new("CopyPartResult").with_element("ETag", part.quoted_etag());
        Ok(result.with_element("LastModified", modified).finish())
    });
    respond_with_keepalive(fs, copied).await
}

/// Returns which bytes to copy from a source of `size` bytes.
///
/// Unlike that of a download, the range is not shortened to fit. The client never sees the part, so
/// it would complete an upload that lacks data.
fn range_to_copy(requested: Option<Range<u64>>, size: u64) -> Result<Range<u64>, S3Error> {
    match requested {
        None => Ok(0..size),
        Some(range) if range.end <= size => Ok(range),
        Some(_) => Err(S3Error::bad_request(
            "InvalidRange",
            format!("x-amz-copy-source-range exceeds the source, which has {size} bytes"),
        )),
    }
}

/// Parses `bytes=FIRST-LAST`, in which `LAST` is inclusive.
fn parse_byte_range(text: &str) -> Option<Range<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let first: u64 = first.parse().ok()?;
    let last: u64 = last.parse().ok()?;
    if first > last {
        return None;
    }
    Some(first..last.saturating_add(1))
}

/// Serves `CompleteMultipartUpload`: concatenates the parts and renames the result into place.
pub(super) async fn complete_upload(
    fs: &FolderFs,
    request: S3Request,
    id: String,
    body: S3Body,
) -> S3Result {
    request.allow_only_parameters(&["uploadId"])?;
    fs.check_writable()?;
    let conditions = Preconditions::from_headers(&request.headers)?;

    let (parts, _) = xml::read_xml_records(body, "Part").await?;
    let parsed = parts.iter().map(|part| {
        let number: u32 = part.get("PartNumber")?.trim().parse().ok()?;
        let etag = part.get("ETag")?.trim().trim_matches('"');
        let is_etag = etag
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        is_etag.then(|| PartId {
            number,
            etag: etag.to_owned(),
        })
    });
    let parts = match parsed.collect::<Option<Vec<_>>>() {
        Some(parts) if !parts.is_empty() => parts,
        _ => {
            let message = "each part must have a valid PartNumber and ETag";
            return Err(S3Error::bad_request(S3Error::INVALID_PART, message));
        }
    };
    if !parts.is_sorted_by(|part, next| part.number < next.number) {
        let message = "parts must be listed in ascending order of part number";
        return Err(S3Error::bad_request("InvalidPartOrder", message));
    }

    let owned_fs = fs.clone();
    let assembled = async move {
        let fs = owned_fs;
        let etag = match assemble_parts(&fs, &request.key, &id, parts, conditions).await {
            // A client that lost the response retries, by which time the parts are gone.
            Err(error)
                if matches!(
                    error.code,
                    S3Error::NO_SUCH_UPLOAD | S3Error::INVALID_PART | S3Error::NO_SUCH_KEY
                ) =>
            {
                etag_if_already_completed(&fs, &request.key, &id)
                    .await?
                    .ok_or(error)?
            }
            assembled => assembled?,
        };

        let result =
            XmlWriter::new("CompleteMultipartUploadResult").with_element("Bucket", &request.bucket);
        let location = format!("/{}/{}", request.bucket, request.key);
        Ok(result
            .with_element("Key", &request.key)
            .with_element("Location", location)
            .with_element("ETag", etag)
            .finish())
    };

    respond_with_keepalive(fs, assembled).await
}

/// Waits until no agent is assembling this upload, and locks it. A client that times out may retry
/// concurrently.
async fn lock_upload(dir: &Arc<Dir>, path: &Path) -> Result<std::fs::File, S3Error> {
    let dir = dir.clone();
    let path = path.join(LOCK_FILE);
    let lock = run_blocking(move || {
        match dir.open_with(path, OpenOptions::new().write(true).create(true)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(S3Error::no_such_upload()),
            opened => Ok(opened?.into_std()),
        }
    })
    .await?;

    // Proceed without the lock on file systems that do not support locking.
    while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        sleep(LOCK_POLL_INTERVAL).await;
    }
    Ok(lock)
}

#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
async fn assemble_parts(
    fs: &FolderFs,
    key: &str,
    id: &str,
    parts: Vec<PartId>,
    conditions: Preconditions,
) -> Result<String, S3Error> {
    let dir = fs.dir.clone();
    let path = upload_dir(id)?;
    let upload_lock = lock_upload(&dir, &path).await?;

    let upload = {
        let dir = dir.clone();
        let id = id.to_owned();
        let key = key.to_owned();
        run_blocking(move || UploadManifest::read(&dir, &id, &key)).await?
    };

    let (mut file, temp_file) = objects::create_upload_temp_file(fs, key, &conditions).await?;
    let mut metadata = upload.metadata;
    id.clone_into(&mut metadata.upload);

    let fs = fs.clone();
    run_blocking(move || {
        let files = parts
            .iter()
            .filter_map(|part| dir.metadata(path.join(part.file_name())).ok());
        fs.limits
            .check_write(&dir, files.map(|file| file.len()).sum())?;

        for part in &parts {
            let from =
                dir.open(path.join(part.file_name()))
                    .map_err(|error| match error.kind() {
                        io::ErrorKind::NotFound => {
                            let number = part.number;
                            let message =
                                format!("part {number} was not found or its ETag does not match");
                            S3Error::bad_request(S3Error::INVALID_PART, message)
                        }
                        _ => error.into(),
                    })?;
            // This copies within the kernel, and shares extents if the file system supports it.
            io::copy(&mut from.into_std(), &mut file)?;
        }

        file.sync_all()?;
        let info = objects::commit_upload(&fs, temp_file, metadata, &conditions)?;

        // Windows cannot remove an open file.
        drop(upload_lock);
        remove_upload_dir(&dir, &path);
        Ok(quoted_etag(&info))
    })
    .await
}

/// Returns the object's ETag if upload `id` has already been completed.
async fn etag_if_already_completed(
    fs: &FolderFs,
    key: &str,
    id: &str,
) -> Result<Option<String>, S3Error> {
    let id = id.to_owned();
    let etag = fs
        .run_blocking_at(key_to_path(key)?.path, move |dir, path| {
            let is_same_upload = ObjectMetadata::read(dir, path).upload == id;
            match file_or_dir_metadata(dir, path) {
                Ok(metadata) if is_same_upload => Ok(Some(etag_of(&metadata))),
                _ => Ok(None),
            }
        })
        .await?;
    Ok(etag)
}

pub(super) async fn abort_upload(fs: &FolderFs, request: &S3Request, id: &str) -> S3Result {
    request.allow_only_parameters(&["uploadId"])?;
    fs.check_writable()?;
    let dir = fs.dir.clone();
    let id = id.to_owned();
    let key = request.key.clone();
    run_blocking(move || {
        UploadManifest::read(&dir, &id, &key)?;
        remove_upload_dir(&dir, &upload_dir(&id)?);
        Ok(empty_response(StatusCode::NO_CONTENT))
    })
    .await
}

/// Removes a multipart upload's directory. If that fails because a part is still arriving, the
/// remaining files are cleaned up after a day.
fn remove_upload_dir(dir: &Arc<Dir>, path: &Path) {
    if let Err(error) = dir.remove_dir_all(path) {
        tracing::debug!(%error, "failed to remove the parts of a multipart upload; they will be left to expire");
    }
}

pub(super) async fn list_parts(fs: &FolderFs, request: &S3Request, id: &str) -> S3Result {
    request.allow_only_parameters(&["uploadId", "max-parts", "part-number-marker"])?;

    let dir = fs.dir.clone();
    let upload_id = id.to_owned();
    let key = request.key.clone();
    let parts = run_blocking(move || {
        UploadManifest::read(&dir, &upload_id, &key)?;
        read_parts(&dir, &upload_id)
    })
    .await?;

    let after: u32 = request
        .parameter("part-number-marker")
        .parse()
        .unwrap_or_default();
    let max = request.page_size("max-parts")?;

    let mut result = XmlWriter::new("ListPartsResult")
        .with_element("Bucket", &request.bucket)
        .with_element("Key", &request.key);
    result.add_element("UploadId", id);
    result.add_element("MaxParts", max);

    let rest = parts.range(after.saturating_add(1)..);
    result.add_element("IsTruncated", rest.clone().nth(max).is_some());
    if let Some((last, _)) = rest.clone().take(max).last() {
        result.add_element("NextPartNumberMarker", last);
    }

    for (number, StoredPart { id, metadata }) in rest.take(max) {
        result.add_nested("Part", |part| {
            part.add_element("PartNumber", number);
            part.add_element("ETag", id.quoted_etag());
            part.add_element("Size", metadata.len());
            part.add_element(
                "LastModified",
                xml::format_timestamp(FileInfo::from_metadata(metadata).modified),
            );
        });
    }

    Ok(xml_response(result.finish()))
}

/// Returns the parts that have been uploaded, by part number.
fn read_parts(dir: &Dir, upload_id: &str) -> Result<BTreeMap<u32, StoredPart>, S3Error> {
    let mut parts = BTreeMap::<u32, StoredPart>::new();
    for entry in dir.read_dir(upload_dir(upload_id)?)? {
        let entry = entry?;
        let Some(id) = PartId::from_file_name(&entry.file_name().to_string_lossy()) else {
            continue;
        };
        let Ok(metadata) = entry.metadata() else {
            continue;
        };

        // If a part was uploaded twice, list the newer one.
        if let Some(listed) = parts.get(&id.number)
            && listed.metadata.modified().ok() > metadata.modified().ok()
        {
            continue;
        }
        parts.insert(id.number, StoredPart { id, metadata });
    }
    Ok(parts)
}

/// Serves `ListMultipartUploads`.
pub(super) async fn list_uploads(fs: &FolderFs, request: &S3Request) -> S3Result {
    request.allow_only_parameters(&[
        "uploads",
        "prefix",
        "delimiter",
        "max-uploads",
        "encoding-type",
        "key-marker",
        "upload-id-marker",
    ])?;

    let prefix = request.parameter("prefix").to_owned();
    let mut uploads = fs
        .run_blocking_at(".".into(), move |dir, _| read_uploads(dir, &prefix))
        .await?;

    let last_key = request.parameter("key-marker");
    let last_id = request.parameter("upload-id-marker");
    uploads.retain(|upload| {
        upload.key.as_str() > last_key
            || upload.key == last_key && !last_id.is_empty() && upload.id.as_str() > last_id
    });
    let max = request.page_size("max-uploads")?.max(1);
    let is_truncated = uploads.len() > max;
    uploads.truncate(max);

    let mut result =
        XmlWriter::new("ListMultipartUploadsResult").with_element("Bucket", &request.bucket);
    if request.wants_url_encoding() {
        result.add_element("EncodingType", "url");
    }
    result.add_element("MaxUploads", max);
    result.add_element("IsTruncated", is_truncated);
    if is_truncated && let Some(last) = uploads.last() {
        result.add_element("NextKeyMarker", request.encode_key(&last.key));
        result.add_element("NextUploadIdMarker", &last.id);
    }

    for ListedUpload { key, id, created } in uploads {
        result.add_nested("Upload", |upload| {
            upload.add_element("Key", request.encode_key(&key));
            upload.add_element("UploadId", id);
            upload.add_element("StorageClass", "STANDARD");
            upload.add_element("Initiated", xml::format_timestamp(created));
        });
    }

    Ok(xml_response(result.finish()))
}

/// An unfinished upload. Listings are sorted by these fields, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedUpload {
    key: String,
    id: String,
    created: Option<std::time::SystemTime>,
}

/// Returns the unfinished uploads under `prefix`, sorted.
fn read_uploads(dir: &Dir, prefix: &str) -> io::Result<Vec<ListedUpload>> {
    let mut uploads = Vec::new();
    for entry in dir.entries()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(id) = name
            .strip_prefix(TEMP_PREFIX)
            .and_then(|name| name.strip_prefix(UPLOAD_DIR_PREFIX))
        else {
            continue;
        };

        let Ok(text) = dir.read(Path::new(&name).join(MANIFEST_FILE)) else {
            continue;
        };
        let Ok(upload) = serde_json::from_slice::<UploadManifest>(&text) else {
            continue;
        };
        // The upload may have just been completed or aborted.
        let Ok(created) = file_or_dir_metadata(dir, &Path::new(&name).join(MANIFEST_FILE)) else {
            continue;
        };

        if upload.key.starts_with(prefix) {
            uploads.push(ListedUpload {
                key: upload.key,
                id: id.to_owned(),
                created: FileInfo::from_metadata(&created).modified,
            });
        }
    }

    uploads.sort();
    Ok(uploads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_is_copied_in_full_or_not_at_all() {
        for (header, expected) in [
            ("bytes=0-9", Some(0..10)),
            ("bytes=9-9", Some(9..10)),
            ("bytes=5-10", None),
            ("bytes=10-19", None),
        ] {
            let range = range_to_copy(parse_byte_range(header), 10);
            assert_eq!(range.ok(), expected, "{header}");
        }

        assert_eq!(range_to_copy(None, 0).ok(), Some(0..0));
    }
}
