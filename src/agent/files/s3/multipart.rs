//! S3 multipart uploads.
//!
//! ```text
//! .warren-part-s3-ID/about       the object's key and metadata
//! .warren-part-s3-ID/00002-TAG   a completed part
//! .warren-part-s3-ID/lock        locked by the agent that assembles the parts
//! ```
//! All state is on the folder's disk, so parts can arrive through different agents. Like other temporary
//! files, an abandoned upload is removed after a day.

use std::{
    fs::TryLockError,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cap_std::fs::{Dir, Metadata, OpenOptions};
use hyper::{
    StatusCode,
    header::{self, HeaderValue},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{
    super::{Below, Found, PART, Part, look, normalize},
    Answered, Asked, document, empty,
    error::Refused,
    key::place,
    metadata::{About, quoted},
    objects::{self, Conditions, fill},
    patiently,
    request_body::Content,
    run,
    xml::{self, Document},
};

const UPLOAD: &str = "s3-";
const ABOUT: &str = "about";
const LOCK: &str = "lock";
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of parts, as in S3.
const PARTS_MAX: u32 = 10_000;

/// The object that an upload will create.
#[derive(Debug, Serialize, Deserialize)]
struct Upload {
    key: String,
    about: About,
}

/// Returns the directory of the upload with this ID.
fn folder_of(id: &str) -> Result<PathBuf, Refused> {
    let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id { Ok(format!("{PART}{UPLOAD}{id}").into()) } else { Err(Refused::no_upload()) }
}

impl Upload {
    fn read(dir: &Dir, id: &str, key: &str) -> Result<Self, Refused> {
        let text = dir.read(folder_of(id)?.join(ABOUT));
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Refused::no_upload(),
            _ => error.into(),
        })?;
        let upload: Self = serde_json::from_slice(&text).map_err(|_| Refused::no_upload())?;
        if upload.key == key { Ok(upload) } else { Err(Refused::no_upload()) }
    }
}

pub(super) async fn begin(below: &Below, asked: &Asked) -> Answered {
    asked.knows(&["uploads"])?;
    if !below.write {
        return Err(Refused::read_only());
    }
    if place(&asked.key)?.is_folder {
        return Err(Refused::argument(
            "a key that ends with a slash represents a directory and cannot have content",
        ));
    }
    let id = format!("{:032x}", rand::random::<u128>());
    let upload = Upload { key: asked.key.clone(), about: About::of(&asked.headers) };
    let (dir, bounds, folder) = (below.dir.clone(), below.bounds, folder_of(&id)?);
    run(move || {
        bounds.admit(&dir, 0)?;
        dir.create_dir(&folder)?;
        Ok(dir.write(folder.join(ABOUT), serde_json::to_vec(&upload).map_err(io::Error::from)?)?)
    })
    .await?;
    let told = Document::new("InitiateMultipartUploadResult").field("Bucket", &asked.bucket);
    Ok(document(told.field("Key", &asked.key).field("UploadId", id).end()))
}

/// Creates the temporary file for a part. The part's ETag is included in its file name, so an upload cannot
/// be completed with a different version of the part.
async fn begin_part(
    below: &Below,
    asked: &Asked,
    id: &str,
) -> Result<(std::fs::File, Part, HeaderValue), Refused> {
    asked.knows(&["uploadId", "partNumber"])?;
    if !below.write {
        return Err(Refused::read_only());
    }
    let number = asked.parameter("partNumber").parse().ok().filter(|number| (1..=PARTS_MAX).contains(number));
    let number: u32 =
        number.ok_or_else(|| Refused::argument(format!("part number must be between 1 and {PARTS_MAX}")))?;
    let tag = format!("{:016x}-{number}", rand::random::<u64>());
    let path = folder_of(id)?.join(format!("{number:05}-{tag}"));
    let (dir, id, key) = (below.dir.clone(), id.to_owned(), asked.key.clone());
    let begun = run(move || {
        Upload::read(&dir, &id, &key)?;
        Ok(Part::begin(dir, &path)?)
    });
    let (file, part) = begun.await?;
    let tag = format!("\"{tag}\"").parse().map_err(|_| Refused::no_upload())?;
    Ok((file, part, tag))
}

pub(super) async fn put_part(below: &Below, asked: &Asked, id: &str, content: Content) -> Answered {
    let (file, part, tag) = begin_part(below, asked, id).await?;
    let mut answer = empty(StatusCode::OK);
    *answer.headers_mut() = fill(below, file, content).await?;
    run(move || Ok(part.finish()?)).await?;
    answer.headers_mut().insert(header::ETAG, tag);
    Ok(answer)
}

pub(super) async fn copy_part(below: &Below, asked: &Asked, id: &str) -> Answered {
    let source = objects::source(asked)?;
    let range = asked.header("x-amz-copy-source-range").map(|range| {
        let (begin, end) = range.strip_prefix("bytes=")?.split_once('-')?;
        Some((begin.parse::<u64>().ok()?, end.parse::<u64>().ok()?)).filter(|(begin, end)| begin <= end)
    });
    let Some(range) = range.unwrap_or(Some((0, u64::MAX - 1))) else {
        return Err(Refused::argument("x-amz-copy-source-range must have the form `bytes=FIRST-LAST`"));
    };
    let (mut file, part, tag) = begin_part(below, asked, id).await?;
    let (dir, bounds, headers) = (below.dir.clone(), below.bounds, asked.headers.clone());
    let copied = run(move || {
        let mut from = objects::open(&dir, &normalize::on_disk(&dir, &source.path), &headers)?;
        from.seek(SeekFrom::Start(range.0))?;
        let length = from.metadata()?.len().min(range.1.saturating_add(1)).saturating_sub(range.0);
        bounds.admit(&dir, length)?;
        io::copy(&mut from.take(length), &mut file)?;
        file.sync_all()?;
        part.finish()?;
        let told = Document::new("CopyPartResult").field("ETag", tag.to_str().unwrap_or_default());
        Ok(told.field("LastModified", xml::time(Some(std::time::SystemTime::now()))).end())
    });
    patiently(below, copied).await
}

/// Serves `CompleteMultipartUpload`: concatenates the parts and renames the result into place.
pub(super) async fn finish(below: &Below, asked: Asked, id: String, content: Content) -> Answered {
    asked.knows(&["uploadId"])?;
    if !below.write {
        return Err(Refused::read_only());
    }
    let conditions = Conditions::of(&asked.headers)?;
    let (parts, _) = xml::read(content, "Part").await?;
    let named = parts.iter().map(|part| {
        let number: u32 = part.get("PartNumber")?.trim().parse().ok()?;
        let tag = part.get("ETag")?.trim().trim_matches('"');
        let is_tag = tag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        is_tag.then(|| (number, format!("{number:05}-{tag}")))
    });
    let parts: Option<Vec<(u32, String)>> = named.collect();
    let parts = parts.filter(|parts| !parts.is_empty()).ok_or_else(|| {
        let message = "each part must have a valid PartNumber and ETag";
        Refused::new(StatusCode::BAD_REQUEST, "InvalidPart", message)
    })?;
    if !parts.is_sorted_by(|one, next| one.0 < next.0) {
        let message = "parts must be listed in ascending order of part number";
        return Err(Refused::new(StatusCode::BAD_REQUEST, "InvalidPartOrder", message));
    }
    let folder = below.clone();
    let joined = async move {
        let below = folder;
        let tag = match join(&below, &asked.key, &id, parts, conditions).await {
            // A client that lost the response retries, by which time the parts are gone.
            Err(refused) if matches!(refused.code, "NoSuchUpload" | "InvalidPart" | "NoSuchKey") => {
                finished(&below, &asked.key, &id).await?.ok_or(refused)?
            }
            joined => joined?,
        };
        let told = Document::new("CompleteMultipartUploadResult").field("Bucket", &asked.bucket);
        let place = format!("/{}/{}", asked.bucket, asked.key);
        Ok(told.field("Key", &asked.key).field("Location", place).field("ETag", tag).end())
    };
    patiently(below, joined).await
}

/// Waits until no agent is assembling this upload, and locks it. A client that times out may retry
/// concurrently.
async fn alone(dir: &Arc<Dir>, folder: &Path) -> Result<std::fs::File, Refused> {
    let (dir, path) = (dir.clone(), folder.join(LOCK));
    let open = move || match dir.open_with(path, OpenOptions::new().write(true).create(true)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Refused::no_upload()),
        opened => Ok(opened?.into_std()),
    };
    let lock = run(open).await?;
    // Proceed without the lock on file systems that do not support locking.
    while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        sleep(LOOK_EVERY).await;
    }
    Ok(lock)
}

async fn join(
    below: &Below,
    key: &str,
    id: &str,
    parts: Vec<(u32, String)>,
    conditions: Conditions,
) -> Result<String, Refused> {
    let (dir, folder) = (below.dir.clone(), folder_of(id)?);
    let alone = alone(&dir, &folder).await?;
    let upload = {
        let (dir, id, key) = (dir.clone(), id.to_owned(), key.to_owned());
        run(move || Upload::read(&dir, &id, &key)).await?
    };
    let (mut file, part) = objects::begin(below, key, &conditions).await?;
    let mut about = upload.about;
    id.clone_into(&mut about.upload);
    let below = below.clone();
    run(move || {
        let found = parts.iter().filter_map(|(_, name)| dir.metadata(folder.join(name)).ok());
        below.bounds.admit(&dir, found.map(|part| part.len()).sum())?;
        for (number, name) in &parts {
            let from = dir.open(folder.join(name)).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    let message = format!("part {number} was not found or its ETag does not match");
                    Refused::new(StatusCode::BAD_REQUEST, "InvalidPart", message)
                }
                _ => error.into(),
            })?;
            // This copies within the kernel, and shares extents if the file system supports it.
            io::copy(&mut from.into_std(), &mut file)?;
        }
        file.sync_all()?;
        let found = objects::name(&below, part, about, &conditions)?;
        // Windows cannot remove an open file.
        drop(alone);
        remove(&dir, &folder);
        Ok(quoted(&found))
    })
    .await
}

/// Returns the object's ETag if upload `id` has already been completed.
async fn finished(below: &Below, key: &str, id: &str) -> Result<Option<String>, Refused> {
    let id = id.to_owned();
    let read = move |dir: &Dir, path: &Path| {
        let is_ours = About::read(dir, path).upload == id;
        Ok(look(dir, path).ok().filter(|_| is_ours).map(|found| quoted(&Found::of(&found))))
    };
    Ok(below.work_at(place(key)?.path, read).await?)
}

pub(super) async fn give_up(below: &Below, asked: &Asked, id: &str) -> Answered {
    asked.knows(&["uploadId"])?;
    if !below.write {
        return Err(Refused::read_only());
    }
    let (dir, id, key) = (below.dir.clone(), id.to_owned(), asked.key.clone());
    run(move || {
        Upload::read(&dir, &id, &key)?;
        remove(&dir, &folder_of(&id)?);
        Ok(empty(StatusCode::NO_CONTENT))
    })
    .await
}

/// Removes an upload's directory. This can fail if a part is still arriving, in which case the rest expires
/// after a day.
fn remove(dir: &Arc<Dir>, folder: &Path) {
    if let Err(error) = dir.remove_dir_all(folder) {
        tracing::debug!(%error, "failed to remove the parts of a multipart upload; they will be left to expire");
    }
}

pub(super) async fn parts(below: &Below, asked: &Asked, id: &str) -> Answered {
    asked.knows(&["uploadId", "max-parts", "part-number-marker"])?;
    let (dir, id_told, key) = (below.dir.clone(), id.to_owned(), asked.key.clone());
    let found = run(move || {
        Upload::read(&dir, &id_told, &key)?;
        let mut parts = std::collections::BTreeMap::<u32, (String, Metadata)>::new();
        for entry in dir.read_dir(folder_of(&id_told)?)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((Ok(number), tag)) = name.split_once('-').map(|(number, tag)| (number.parse(), tag))
            else {
                continue;
            };
            let Ok(found) = entry.metadata() else { continue };
            // If a part was uploaded twice, list the newer one.
            let is_older = |(_, other): &(String, Metadata)| other.modified().ok() > found.modified().ok();
            if !parts.get(&number).is_some_and(is_older) {
                parts.insert(number, (tag.to_owned(), found));
            }
        }
        Ok(parts)
    })
    .await?;
    let after: u32 = asked.parameter("part-number-marker").parse().unwrap_or_default();
    let max = asked.count("max-parts")?;
    let mut told = Document::new("ListPartsResult").field("Bucket", &asked.bucket).field("Key", &asked.key);
    told.add("UploadId", id);
    told.add("MaxParts", max);
    let rest = found.range(after.saturating_add(1)..);
    told.add("IsTruncated", rest.clone().nth(max).is_some());
    if let Some((last, _)) = rest.clone().take(max).last() {
        told.add("NextPartNumberMarker", last);
    }
    for (number, (tag, found)) in rest.take(max) {
        told.group("Part", |part| {
            part.add("PartNumber", number);
            part.add("ETag", format!("\"{tag}\""));
            part.add("Size", found.len());
            part.add("LastModified", xml::time(Found::of(found).modified));
        });
    }
    Ok(document(told.end()))
}

/// Serves `ListMultipartUploads`.
pub(super) async fn list(below: &Below, asked: &Asked) -> Answered {
    asked.knows(&[
        "uploads",
        "prefix",
        "delimiter",
        "max-uploads",
        "encoding-type",
        "key-marker",
        "upload-id-marker",
    ])?;
    let prefix = asked.parameter("prefix").to_owned();
    let read = move |dir: &Dir, _: &Path| {
        let mut uploads = Vec::new();
        for entry in dir.entries()? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some(id) = name.strip_prefix(PART).and_then(|name| name.strip_prefix(UPLOAD)) else {
                continue;
            };
            let Ok(text) = dir.read(Path::new(&name).join(ABOUT)) else { continue };
            let Ok(upload) = serde_json::from_slice::<Upload>(&text) else { continue };
            // The upload may have just been completed or aborted.
            let Ok(begun) = look(dir, &Path::new(&name).join(ABOUT)) else { continue };
            if upload.key.starts_with(&prefix) {
                uploads.push((upload.key, id.to_owned(), Found::of(&begun).modified));
            }
        }
        uploads.sort();
        Ok(uploads)
    };
    let mut uploads = below.work_at(".".into(), read).await?;
    let (last_key, last_id) = (asked.parameter("key-marker"), asked.parameter("upload-id-marker"));
    uploads.retain(|(key, id, _)| {
        key.as_str() > last_key || key == last_key && !last_id.is_empty() && id.as_str() > last_id
    });
    let max = asked.count("max-uploads")?.max(1);
    let is_cut = uploads.len() > max;
    uploads.truncate(max);
    let is_encoded = asked.parameter("encoding-type") == "url";
    let mut told = Document::new("ListMultipartUploadsResult").field("Bucket", &asked.bucket);
    if is_encoded {
        told.add("EncodingType", "url");
    }
    let name = |key: &str| if is_encoded { warren_protocols::s3::encoded(key) } else { key.to_owned() };
    told.add("MaxUploads", max);
    told.add("IsTruncated", is_cut);
    if let Some((key, id, _)) = uploads.last().filter(|_| is_cut) {
        told.add("NextKeyMarker", name(key));
        told.add("NextUploadIdMarker", id);
    }
    for (key, id, begun) in uploads {
        told.group("Upload", |upload| {
            upload.add("Key", name(&key));
            upload.add("UploadId", id);
            upload.add("StorageClass", "STANDARD");
            upload.add("Initiated", xml::time(begun));
        });
    }
    Ok(document(told.end()))
}
