//! Keys of S3 as paths below a folder.

use std::path::PathBuf;

use hyper::StatusCode;

use super::{super::is_hidden, refused::Refused};

/// Longest key, in bytes, as S3 has it.
pub(super) const KEY_BYTES_MAX: usize = 1024;

/// Where a file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) path: PathBuf,
    /// Programs make folders by keys that end with a slash.
    pub(super) is_folder: bool,
}

/// Refuses keys that no path can have: S3 would take `a//b` and `../a` for names like others.
pub(super) fn place(key: &str) -> Result<Place, Refused> {
    if key.len() > KEY_BYTES_MAX {
        let message = format!("the key has {} bytes, and may have {KEY_BYTES_MAX}", key.len());
        return Err(Refused::new(StatusCode::BAD_REQUEST, "KeyTooLongError", message));
    }
    let (names, is_folder) = key.strip_suffix('/').map_or((key, false), |names| (names, true));
    let refused =
        |why: &str| Err(Refused::argument(format!("key `{key}` cannot be the path of a file: {why}")));
    for name in names.split('/') {
        match name {
            "" => return refused("one of its names is empty"),
            "." | ".." => return refused("`.` and `..` are no names"),
            name if is_hidden(name.as_bytes()) => {
                return refused("files that are being written have such names");
            }
            name if name.contains('\0') => return refused("it has a zero byte"),
            name if cfg!(windows) && name.contains(['\\', ':']) => {
                return refused("Windows' names have no `\\` and `:`");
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
