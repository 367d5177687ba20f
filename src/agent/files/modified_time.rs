//! Modification times that clients set. Sync tools compare them to find changed files.
//!
//! | Request | Format |
//! |---|---|
//! | WebDAV `PUT` with `X-OC-Mtime`, S3 upload or copy with `x-amz-meta-mtime` | Unix time |
//! | `PROPPATCH` of `lastmodified`, `getlastmodified` or `Win32LastModifiedTime` | Unix time or HTTP date |
//!
//! dav-server refuses or discards these properties. They are therefore moved to a private namespace
//! for the duration of the request, so that it checks locks and preconditions and then passes them
//! on.

use std::{
    fs::FileTimes,
    io,
    path::Path,
    time::{Duration, SystemTime},
};

use cap_std::fs::{Dir, OpenOptions};
use dav_server::fs::DavProp;
use hyper::StatusCode;
use xmltree::{Element, Namespace, XMLNode};

use super::{MAX_UNIX_TIME_S, dead_properties, file_or_dir_metadata};

/// The namespaces and names of the properties that set the modification time.
const PROPERTIES: [(&str, &str); 3] = [
    ("DAV:", "lastmodified"),
    ("DAV:", "getlastmodified"),
    ("urn:schemas-microsoft-com:", "Win32LastModifiedTime"),
];
/// Prepended to the namespace of those properties.
const PRIVATE_NAMESPACE: &str = "urn:x-warren-mtime:";
const PRIVATE_PREFIX: &str = "mtime";

/// Parses seconds since 1970, with an optional decimal fraction.
pub(crate) fn parse_unix_time(text: &str) -> Option<SystemTime> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !seconds
        .bytes()
        .chain(fraction.bytes())
        .all(|byte| byte.is_ascii_digit())
    {
        return None;
    }
    let seconds = seconds
        .parse()
        .ok()
        .filter(|seconds| *seconds <= MAX_UNIX_TIME_S)?;
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanoseconds))
}

/// Formats a time as seconds since 1970, with nine decimal places.
pub(crate) fn format_unix_time(time: SystemTime) -> String {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    format!("{}.{:09}", since.as_secs(), since.subsec_nanos())
}

/// Sets the modification time of an upload whose content has been synced. A failure does not fail
/// the upload, because some mounts never allow this. The client then sees another time, and uploads
/// the file again.
pub(crate) fn set_for_upload(dir: &Dir, path: &Path, time: SystemTime) {
    if let Err(error) = set(dir, path, time) {
        tracing::debug!(%error, "failed to set the modification time of an upload");
    }
}

fn set(dir: &Dir, path: &Path, time: SystemTime) -> io::Result<()> {
    // Check the file type first: opening a pipe would block forever. Windows cannot open a
    // directory.
    if file_or_dir_metadata(dir, path)?.is_dir() && cfg!(windows) {
        return Ok(());
    }
    let file = dir.open_with(path, OpenOptions::new().read(true).write(cfg!(windows)))?;
    // The access time keeps a temporary file with an old modification time from looking abandoned.
    file.into_std().set_times(
        FileTimes::new()
            .set_modified(time)
            .set_accessed(SystemTime::now()),
    )
}

/// Returns a `PROPPATCH` body with its modification times in the private namespace, or `None` if it
/// sets none.
pub(crate) fn to_private_namespace(body: &[u8]) -> Option<Vec<u8>> {
    let mut update = Element::parse(body).ok()?;
    let mut has_time = false;
    let lists = child_elements(&mut update)
        .filter(|change| change.name == "set")
        .flat_map(child_elements);
    for property in lists.flat_map(child_elements) {
        let namespace = property.namespace.as_deref().unwrap_or_default();
        if PROPERTIES.contains(&(namespace, property.name.as_str())) {
            let private = format!("{PRIVATE_NAMESPACE}{namespace}");
            property
                .namespaces
                .get_or_insert_with(Namespace::empty)
                .force_put(PRIVATE_PREFIX, private.clone());
            property.prefix = Some(PRIVATE_PREFIX.to_owned());
            property.namespace = Some(private);
            has_time = true;
        }
    }

    if !has_time {
        return None;
    }

    let mut rewritten = Vec::new();
    update.write(&mut rewritten).ok()?;
    Some(rewritten)
}

/// Undoes [`to_private_namespace`] in the response.
pub(crate) fn restore_namespaces(response: &[u8]) -> String {
    String::from_utf8_lossy(response).replace(PRIVATE_NAMESPACE, "")
}

/// Applies a `PROPPATCH` request. If a modification time cannot be set, nothing is changed.
pub(crate) fn patch_properties(
    dir: &Dir,
    path: &Path,
    changes: Vec<(bool, DavProp)>,
) -> io::Result<Vec<(StatusCode, DavProp)>> {
    let (times, others): (Vec<_>, Vec<_>) = changes.into_iter().partition(|(_, property)| {
        property
            .namespace
            .as_ref()
            .is_some_and(|namespace| namespace.starts_with(PRIVATE_NAMESPACE))
    });

    let parsed: Option<Vec<SystemTime>> = times
        .iter()
        .map(|(_, property)| parse_property(property))
        .collect();
    let status = match parsed.as_deref() {
        None => StatusCode::CONFLICT,
        Some([]) => StatusCode::OK,
        Some([.., time]) => match set(dir, path, *time) {
            Ok(()) => StatusCode::OK,
            // Only a file's owner can set its times.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            Err(error) => return Err(error),
        },
    };

    let mut outcome = match status {
        StatusCode::OK if !others.is_empty() => dead_properties::patch(dir, path, others)?,
        _ => with_status(others, StatusCode::FAILED_DEPENDENCY),
    };
    outcome.extend(with_status(times, status));
    Ok(outcome)
}

/// Gives every change the same status, without its value.
fn with_status(changes: Vec<(bool, DavProp)>, status: StatusCode) -> Vec<(StatusCode, DavProp)> {
    changes
        .into_iter()
        .map(|(_, property)| {
            (
                status,
                DavProp {
                    xml: None,
                    ..property
                },
            )
        })
        .collect()
}

fn parse_property(property: &DavProp) -> Option<SystemTime> {
    let element = Element::parse(property.xml.as_deref()?).ok()?;
    let text = element.get_text()?;
    parse_unix_time(text.trim()).or_else(|| httpdate::parse_http_date(text.trim()).ok())
}

fn child_elements(element: &mut Element) -> impl Iterator<Item = &mut Element> {
    element
        .children
        .iter_mut()
        .filter_map(XMLNode::as_mut_element)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_time_is_parsed_exactly_or_refused() {
        for (text, expected) in [
            ("1700000000", Some("1700000000.000000000")),
            ("1.05", Some("1.050000000")),
            ("1.1234567899", Some("1.123456789")),
            ("", None),
            ("-1", None),
            ("+1", None),
            ("1e9", None),
            ("1.2.3", None),
            ("253402300800", None),
        ] {
            assert_eq!(
                parse_unix_time(text).map(format_unix_time).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
