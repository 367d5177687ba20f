//! Names a setup file that does not name itself.
//!
//! Two files with one name would delete each other's objects, so the file name alone is not enough.
//! An absolute path differs between the checkouts of one repository.

use std::path::{self, Component, Path, PathBuf};

/// Returns `REPOSITORY/PATH` for a file in a Git checkout, and the absolute path for another file.
/// Returns an empty name for stdin or a pipe, which could be any document.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn default_owner(file: &Path) -> String {
    // Links are not followed, because Kubernetes and git-sync retarget them with each version.
    let mut absolute = PathBuf::new();
    for component in path::absolute(file).unwrap_or_default().components() {
        match component {
            Component::ParentDir => _ = absolute.pop(),
            _ => absolute.push(component),
        }
    }
    let is_stream = ["/dev", "/proc"]
        .iter()
        .any(|dir| absolute.starts_with(dir));
    if file == Path::new("-") || is_stream || !file.is_file() {
        return String::new();
    }
    let checkout = absolute.ancestors().find(|dir| dir.join(".git").exists());
    let relative = checkout.and_then(|dir| absolute.strip_prefix(dir.parent()?).ok());
    let name = relative.unwrap_or(&absolute).to_string_lossy();
    name.replace(path::MAIN_SEPARATOR, "/")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn checkouts_of_one_repository_share_a_name_and_other_files_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let name = |checkout: &str, file: &str| {
            let checkout = dir.path().join(checkout);
            fs::create_dir_all(checkout.join(".git")).unwrap();
            fs::create_dir_all(checkout.join("prod")).unwrap();
            fs::write(checkout.join(file), "").unwrap();
            default_owner(&checkout.join(file))
        };
        assert_eq!(name("ci/infra", "prod/setup.yaml"), "infra/prod/setup.yaml");
        assert_eq!(
            name("home/infra", "prod/setup.yaml"),
            "infra/prod/setup.yaml"
        );
        assert_eq!(name("ci/infra", "prod/../setup.yaml"), "infra/setup.yaml");
        assert_eq!(name("ci/shop", "setup.yaml"), "shop/setup.yaml");
        assert_eq!(default_owner(Path::new("/dev/stdin")), "");
    }
}
