//! Small helpers for files and paths.

use std::{
    io,
    path::{self, Path, PathBuf},
};

/// Turns the error for a missing file into `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Makes a path absolute, so that a process with a different working directory can use it.
pub fn absolute(path: impl AsRef<Path>) -> PathBuf {
    path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned())
}

pub fn shell_quote(word: &str) -> String {
    if word
        .chars()
        .all(|char| char.is_ascii_alphanumeric() || "/._-:@".contains(char))
    {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
