//! WebDAV dead properties (RFC 4918, section 4), such as the timestamps and attributes that Windows
//! sets.
//!
//! They are stored in an extended attribute of the file, so every agent that shares the folder sees
//! them.

use std::{io, path::Path};

use cap_std::fs::Dir;
use dav_server::fs::DavProp;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};

/// Maximum size of one file's properties, in bytes. Some file systems allow only 4 KiB for all
/// attributes.
const MAX_ATTRIBUTE_SIZE: usize = 64 << 10;
const ATTRIBUTE_NAME: &str = "user.warren.properties";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DeadProperty {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    /// The complete XML element.
    xml: String,
}

impl DeadProperty {
    fn has_same_name(&self, other: &DavProp) -> bool {
        self.name == other.name && self.namespace == other.namespace
    }

    fn into_dav_prop(self) -> DavProp {
        let Self {
            namespace,
            name,
            prefix,
            xml,
        } = self;
        DavProp {
            name,
            prefix,
            namespace,
            xml: Some(xml.into_bytes()),
        }
    }
}

pub(crate) fn get_all(dir: &Dir, path: &Path) -> io::Result<Vec<DavProp>> {
    Ok(read(dir, path)?
        .into_iter()
        .map(DeadProperty::into_dav_prop)
        .collect())
}

/// Applies a `PROPPATCH` request atomically. Each change sets (`true`) or removes (`false`) one
/// property.
pub(crate) fn patch(
    dir: &Dir,
    path: &Path,
    changes: Vec<(bool, DavProp)>,
) -> io::Result<Vec<(StatusCode, DavProp)>> {
    let mut properties = read(dir, path)?;
    let mut outcome = Vec::new();
    for (is_set, mut changed) in changes {
        let xml = changed
            .xml
            .take()
            .and_then(|xml| String::from_utf8(xml).ok());

        properties.retain(|property| !property.has_same_name(&changed));
        if is_set && let Some(xml) = xml {
            let DavProp {
                namespace,
                name,
                prefix,
                ..
            } = changed.clone();
            properties.push(DeadProperty {
                namespace,
                name,
                prefix,
                xml,
            });
        }
        outcome.push(changed);
    }

    let status = match write(dir, path, &properties) {
        Ok(()) => StatusCode::OK,
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        Err(error) => return Err(error),
    };

    Ok(outcome
        .into_iter()
        .map(|property| (status, property))
        .collect())
}

/// Replaces the properties of `to` with those of `from`, ignoring errors.
pub(crate) fn copy(dir: &Dir, from: &Path, to: &Path) {
    if let Ok(properties) = read(dir, from) {
        let _ = write(dir, to, &properties);
    }
}

fn read(dir: &Dir, path: &Path) -> io::Result<Vec<DeadProperty>> {
    let value = attribute::get(dir, path, ATTRIBUTE_NAME)?;
    // A missing or unparsable attribute means that there are no properties.
    Ok(serde_json::from_slice(&value).unwrap_or_default())
}

fn write(dir: &Dir, path: &Path, properties: &[DeadProperty]) -> io::Result<()> {
    let value = if properties.is_empty() {
        Vec::new()
    } else {
        serde_json::to_vec(properties)?
    };
    if value.len() > MAX_ATTRIBUTE_SIZE {
        return Err(io::ErrorKind::StorageFull.into());
    }
    attribute::set(dir, path, ATTRIBUTE_NAME, &value)
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
pub(crate) mod attribute {
    use std::os::fd::OwnedFd;

    use rustix::{
        fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr},
        io::Errno,
    };

    use super::{Dir, MAX_ATTRIBUTE_SIZE, Path, io};
    use crate::file_or_dir_metadata;

    #[cfg(target_os = "linux")]
    const NO_ATTRIBUTE: Errno = Errno::NODATA;
    #[cfg(target_os = "macos")]
    const NO_ATTRIBUTE: Errno = Errno::NOATTR;

    fn open(dir: &Dir, path: &Path) -> io::Result<OwnedFd> {
        // Check the file type first: opening a pipe would block forever.
        file_or_dir_metadata(dir, path)?;
        // `open_dir` would return an `O_PATH` descriptor, which cannot access attributes.
        Ok(dir.open(path)?.into_std().into())
    }

    pub(crate) fn get(dir: &Dir, path: &Path, name: &str) -> io::Result<Vec<u8>> {
        let file = open(dir, path)?;
        // Most files have no attribute, and need no buffer here or in the kernel.
        if fgetxattr(&file, name, &mut [0_u8; 0]) == Err(NO_ATTRIBUTE) {
            return Ok(Vec::new());
        }
        let mut text = vec![0; MAX_ATTRIBUTE_SIZE];
        match fgetxattr(&file, name, &mut text) {
            Ok(length) => text.truncate(length),
            Err(NO_ATTRIBUTE | Errno::NOTSUP) => text.clear(),
            Err(error) => return Err(error.into()),
        }
        Ok(text)
    }

    /// Returns `false` on a file system without extended attributes.
    pub(crate) fn is_known_to_be_absent(dir: &Dir, path: &Path, name: &str) -> io::Result<bool> {
        match fgetxattr(open(dir, path)?, name, &mut [0_u8; 0]) {
            Err(NO_ATTRIBUTE) => Ok(true),
            Ok(_) | Err(Errno::NOTSUP) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sets the extended attribute `name` to `text`, or removes the attribute if `text` is empty.
    pub(crate) fn set(dir: &Dir, path: &Path, name: &str, text: &[u8]) -> io::Result<()> {
        let file = open(dir, path)?;
        let done = match text {
            [] => fremovexattr(file, name),
            text => fsetxattr(file, name, text, XattrFlags::empty()),
        };
        match done {
            Ok(()) => Ok(()),
            Err(NO_ATTRIBUTE | Errno::NOTSUP) if text.is_empty() => Ok(()),
            Err(Errno::TOOBIG | Errno::RANGE | Errno::NOSPC) => {
                Err(io::ErrorKind::StorageFull.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub(crate) mod attribute {
    use super::{Dir, Path, io};

    pub(crate) fn get(_: &Dir, _: &Path, _: &str) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    pub(crate) const fn is_known_to_be_absent(_: &Dir, _: &Path, _: &str) -> io::Result<bool> {
        Ok(false)
    }

    pub(crate) fn set(_: &Dir, _: &Path, _: &str, value: &[u8]) -> io::Result<()> {
        if value.is_empty() {
            Ok(())
        } else {
            Err(io::ErrorKind::Unsupported.into())
        }
    }
}
