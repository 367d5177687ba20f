//! Maps S3 object keys to paths inside a folder.

use std::path::PathBuf;

use hyper::StatusCode;

use super::{super::is_hidden, error::Refused};

/// Maximum length of a key, in bytes, as in S3.
pub(super) const KEY_BYTES_MAX: usize = 1024;

/// The relative path that an object key refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) path: PathBuf,
    /// Whether the key ends with a slash, which is how clients represent directories.
    pub(super) is_folder: bool,
}

/// Converts a key to a path. Rejects keys such as `a//b` and `../a`, which S3 allows but a file system cannot
/// represent.
pub(super) fn place(key: &str) -> Result<Place, Refused> {
    if key.len() > KEY_BYTES_MAX {
        let message = format!("object key is too long ({} bytes, maximum {KEY_BYTES_MAX})", key.len());
        return Err(Refused::new(StatusCode::BAD_REQUEST, "KeyTooLongError", message));
    }
    let (names, is_folder) = key.strip_suffix('/').map_or((key, false), |names| (names, true));
    let refused =
        |why: &str| Err(Refused::argument(format!("object key `{key}` is not a valid file path: {why}")));
    for name in names.split('/') {
        match name {
            "" => return refused("empty path segments are not allowed"),
            "." | ".." => return refused("`.` and `..` segments are not allowed"),
            name if is_hidden(name.as_bytes()) => {
                return refused("the name is reserved for temporary files");
            }
            name if name.contains('\0') => return refused("null bytes are not allowed"),
            name if cfg!(windows) && name.contains(['\\', ':']) => {
                return refused("`\\` and `:` are not allowed on Windows");
            }
            _ => {}
        }
    }
    Ok(Place { path: names.into(), is_folder })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_lead_elsewhere_or_nowhere_are_refused_by_name() {
        let path = |key: &str| place(key).map(|place| (place.path.display().to_string(), place.is_folder));
        assert_eq!(path("a/b c.txt").unwrap(), ("a/b c.txt".into(), false));
        assert_eq!(path("a/").unwrap(), ("a".into(), true));
        assert_eq!(path("..a/b..").unwrap(), ("..a/b..".into(), false));
        for key in
            ["..", "../a", "a/../b", "a/..", "./a", "/a", "a//b", "a//", "/", "", "a/.warren-part-1", "a\0"]
        {
            let refused = place(key).unwrap_err();
            assert!(refused.code == "InvalidArgument" && refused.message.contains(key), "{refused}");
        }
        assert_eq!(place(&"a".repeat(1025)).unwrap_err().code, "KeyTooLongError");
    }
}
