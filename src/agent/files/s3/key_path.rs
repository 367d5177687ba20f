//! Maps S3 object keys to paths inside a folder.

use std::path::PathBuf;

use super::{super::is_reserved_temp_name, error::S3Error};

/// Maximum length of a key, in bytes, as in S3.
pub(super) const MAX_KEY_LEN: usize = 1024;

/// The relative path that an object key refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyPath {
    pub(super) path: PathBuf,
    /// Whether the key ends with a slash, which is how clients represent directories.
    pub(super) is_dir: bool,
}

/// Converts a key to a path. Rejects keys such as `a//b` and `../a`, which S3 allows but a file
/// system cannot represent.
pub(super) fn key_to_path(key: &str) -> Result<KeyPath, S3Error> {
    if key.len() > MAX_KEY_LEN {
        let message = format!(
            "object key is too long ({} bytes, maximum {MAX_KEY_LEN})",
            key.len()
        );
        return Err(S3Error::bad_request("KeyTooLongError", message));
    }

    let (names, is_dir) = match key.strip_suffix('/') {
        Some(names) => (names, true),
        None => (key, false),
    };
    if let Some(reason) = names.split('/').find_map(reason_to_reject) {
        return Err(S3Error::invalid_argument(format!(
            "object key `{key}` is not a valid file path: {reason}"
        )));
    }

    Ok(KeyPath {
        path: names.into(),
        is_dir,
    })
}

/// Returns why `name` cannot be a segment of a path, or `None` if it can.
fn reason_to_reject(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("empty path segments are not allowed"),
        "." | ".." => Some("`.` and `..` segments are not allowed"),
        _ if is_reserved_temp_name(name.as_bytes()) => {
            Some("the name is reserved for temporary files")
        }
        _ if name.contains('\0') => Some("null bytes are not allowed"),
        _ if cfg!(windows) && name.contains(['\\', ':']) => {
            Some("`\\` and `:` are not allowed on Windows")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_not_valid_paths_are_rejected() {
        let path = |key: &str| {
            key_to_path(key).map(|key_path| (key_path.path.display().to_string(), key_path.is_dir))
        };
        assert_eq!(path("a/b c.txt").unwrap(), ("a/b c.txt".into(), false));
        assert_eq!(path("a/").unwrap(), ("a".into(), true));
        assert_eq!(path("..a/b..").unwrap(), ("..a/b..".into(), false));
        for key in [
            "..",
            "../a",
            "a/../b",
            "a/..",
            "./a",
            "/a",
            "a//b",
            "a//",
            "/",
            "",
            "a/.warren-part-1",
            "a\0",
        ] {
            let invalid = key_to_path(key).unwrap_err();
            assert!(
                invalid.code == "InvalidArgument" && invalid.message.contains(key),
                "{invalid}"
            );
        }
        assert_eq!(
            key_to_path(&"a".repeat(1025)).unwrap_err().code,
            "KeyTooLongError"
        );
    }
}
