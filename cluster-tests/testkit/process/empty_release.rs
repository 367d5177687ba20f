//! Spares a gateway the checksum of its own binary.

use std::{env::consts::ARCH, fs, path::Path};

/// Runs `action` while an empty release replaces the own binary of the gateway in `data_dir`.
///
/// A new registration token comes with install commands, which contain the binary's checksum. A
/// debug binary has over 200 MB, and on a busy machine the request would time out.
pub fn with_empty_release<T>(data_dir: &Path, action: impl FnOnce() -> T) -> T {
    let dir = data_dir.join("releases");
    let name = format!("warren-{}-linux-{ARCH}", env!("CARGO_PKG_VERSION"));
    let files = [dir.join(format!("{name}.minisig")), dir.join(name)];
    // A failure only makes the test slower.
    let is_new = fs::create_dir(&dir).is_ok();
    files.iter().for_each(|file| drop(fs::write(file, "")));
    let result = action();
    files.iter().for_each(|file| drop(fs::remove_file(file)));
    if is_new {
        let _ = fs::remove_dir(&dir);
    }
    result
}
