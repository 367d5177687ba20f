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
    /// Parses a part that a client lists. The ETag becomes part of a file name, so it may have only
    /// the characters that an agent puts in one.
    fn parse(number: &str, etag: &str) -> Option<Self> {
        let number = number.trim().parse().ok()?;
        let etag = etag.trim().trim_matches('"');
        if !etag
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        {
            return None;
        }

        Some(Self {
            number,
            etag: etag.to_owned(),
        })
    }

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

/// The upload that a request refers to. Both fields come from the client, and are unchecked.
#[derive(Debug, Clone)]
struct UploadRef {
    id: String,
    /// The key of the object that the upload will create.
    key: String,
}

impl UploadRef {
    fn new(request: &S3Request, id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            key: request.key.clone(),
        }
    }

    /// Returns the upload's directory. Fails with `NoSuchUpload` if the ID is malformed.
    fn dir_path(&self) -> Result<PathBuf, S3Error> {
        let id = &self.id;
        if id.len() != 32 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(S3Error::no_such_upload());
        }

        Ok(format!("{TEMP_PREFIX}{UPLOAD_DIR_PREFIX}{id}").into())
    }

    /// Reads the manifest. Fails with `NoSuchUpload` unless the upload exists and is for this key.
    fn read_manifest(&self, dir: &Dir) -> Result<UploadManifest, S3Error> {
        let text = match dir.read(self.dir_path()?.join(MANIFEST_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(S3Error::no_such_upload());
            }
            read => read?,
        };

        match serde_json::from_slice::<UploadManifest>(&text) {
            Ok(manifest) if manifest.key == self.key => Ok(manifest),
            _ => Err(S3Error::no_such_upload()),
        }
    }
}

pub(super) async fn create_upload(fs: &FolderFs, request: &S3Request) -> S3Result {
    request.allow_only_parameters(&["uploads"])?;
    fs.check_writable()?;
    if key_to_path(&request.key)?.is_dir {
        return Err(S3Error::directory_with_content());
    }

    let upload = UploadRef::new(request, format!("{:032x}", rand::random::<u128>()));
    let manifest = UploadManifest {
        key: request.key.clone(),
        metadata: ObjectMetadata::from_headers(&request.headers),
    };

    let dir = fs.dir.clone();
    let limits = fs.limits;
    let path = upload.dir_path()?;
    run_blocking(move || {
        limits.check_write(&dir, 0)?;
        dir.create_dir(&path)?;
        let text = serde_json::to_vec(&manifest).map_err(io::Error::from)?;
        Ok(dir.write(path.join(MANIFEST_FILE), text)?)
    })
    .await?;

    let result = XmlWriter::new("InitiateMultipartUploadResult")
        .with_element("Bucket", &request.bucket)
        .with_element("Key", &request.key)
        .with_element("UploadId", upload.id);
    Ok(xml_response(result.finish()))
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
    let upload = UploadRef::new(request, id);
    let path = upload.dir_path()?.join(part.file_name());

    let dir = fs.dir.clone();
    let (file, temp_file) = run_blocking(move || {
        upload.read_manifest(&dir)?;
        Ok(TempFile::create(dir, &path)?)
    })
    .await?;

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

    let parts = read_part_list(body).await?;
    let upload = UploadRef::new(&request, id);

    let owned_fs = fs.clone();
    let assembled = async move {
        let result = assemble_parts(&owned_fs, &upload, parts, conditions).await;
        let etag = match result {
            // A client that lost the response retries, by which time the parts are gone.
            Err(error)
                if matches!(
                    error.code,
                    S3Error::NO_SUCH_UPLOAD | S3Error::INVALID_PART | S3Error::NO_SUCH_KEY
                ) =>
            {
                etag_if_already_completed(&owned_fs, upload)
                    .await?
                    .ok_or(error)?
            }
            result => result?,
        };

        Ok(XmlWriter::new("CompleteMultipartUploadResult")
            .with_element("Bucket", &request.bucket)
            .with_element("Key", &request.key)
            .with_element("Location", format!("/{}/{}", request.bucket, request.key))
            .with_element("ETag", etag)
            .finish())
    };

    respond_with_keepalive(fs, assembled).await
}

/// Reads the parts that a `CompleteMultipartUpload` request lists. There is at least one, and they
/// are in ascending order.
async fn read_part_list(body: S3Body) -> Result<Vec<PartId>, S3Error> {
    let (records, _) = xml::read_xml_records(body, "Part").await?;
    let parsed = records
        .iter()
        .map(|record| PartId::parse(record.get("PartNumber")?, record.get("ETag")?));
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
    Ok(parts)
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
    upload: &UploadRef,
    parts: Vec<PartId>,
    conditions: Preconditions,
) -> Result<String, S3Error> {
    let dir = fs.dir.clone();
    let path = upload.dir_path()?;
    let upload_lock = lock_upload(&dir, &path).await?;

    let manifest = {
        let dir = dir.clone();
        let upload = upload.clone();
        run_blocking(move || upload.read_manifest(&dir)).await?
    };

    let (mut file, temp_file) =
        objects::create_upload_temp_file(fs, &upload.key, &conditions).await?;
    let mut metadata = manifest.metadata;
    metadata.upload.clone_from(&upload.id);

    let fs = fs.clone();
    run_blocking(move || {
        let files = parts
            .iter()
            .filter_map(|part| dir.metadata(path.join(part.file_name())).ok());
        fs.limits
            .check_write(&dir, files.map(|file| file.len()).sum())?;

        for part in &parts {
            let mut from = open_part(&dir, &path, part)?;
            // This copies within the kernel, and shares extents if the file system supports it.
            io::copy(&mut from, &mut file)?;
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

fn open_part(dir: &Dir, upload_dir: &Path, part: &PartId) -> Result<std::fs::File, S3Error> {
    match dir.open(upload_dir.join(part.file_name())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let number = part.number;
            let message = format!("part {number} was not found or its ETag does not match");
            Err(S3Error::bad_request(S3Error::INVALID_PART, message))
        }
        opened => Ok(opened?.into_std()),
    }
}

/// Returns the object's ETag if `upload` has already been completed.
async fn etag_if_already_completed(
    fs: &FolderFs,
    upload: UploadRef,
) -> Result<Option<String>, S3Error> {
    let object_path = key_to_path(&upload.key)?.path;
    let etag = fs
        .run_blocking_at(object_path, move |dir, path| {
            let is_same_upload = ObjectMetadata::read(dir, path).upload == upload.id;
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
    let upload = UploadRef::new(request, id);
    run_blocking(move || {
        upload.read_manifest(&dir)?;
        remove_upload_dir(&dir, &upload.dir_path()?);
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
    let upload = UploadRef::new(request, id);
    let parts = run_blocking(move || {
        upload.read_manifest(&dir)?;
        read_parts(&dir, &upload.dir_path()?)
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
fn read_parts(dir: &Dir, upload_dir: &Path) -> Result<BTreeMap<u32, StoredPart>, S3Error> {
    let mut parts = BTreeMap::<u32, StoredPart>::new();
    for entry in dir.read_dir(upload_dir)? {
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
