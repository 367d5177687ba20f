//! Names a setup file that does not name itself.
//!
//! Two files with one name would delete each other's objects, so the file name alone is not enough.
//! An absolute path differs between the checkouts of one repository, and CI systems check out every
//! repository at the same path.

use std::{
    fs,
    path::{self, Component, Path, PathBuf},
};

/// Returns `REPOSITORY/PATH` for a file in a Git clone, and the absolute path for another file.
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

    let name = path_in_repository(&absolute).unwrap_or(absolute);
    name.to_string_lossy().replace(path::MAIN_SEPARATOR, "/")
}

/// Returns `REPOSITORY/PATH` if the absolute path `file` is in a Git clone.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn path_in_repository(file: &Path) -> Option<PathBuf> {
    let checkout = file.ancestors().find(|dir| dir.join(".git").exists())?;
    let config = fs::read_to_string(find_git_config(checkout)).ok()?;
    let repository = repository_name(&config)?;
    Some(Path::new(&repository).join(file.strip_prefix(checkout).ok()?))
}

/// In a linked worktree, `.git` is a file that names a directory two levels below the config.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn find_git_config(checkout: &Path) -> PathBuf {
    let link = fs::read_to_string(checkout.join(".git")).unwrap_or_default();
    match link.trim().strip_prefix("gitdir: ") {
        Some(dir) => checkout.join(dir).join("../../config"),
        None => checkout.join(".git/config"),
    }
}

/// Returns the last segment of the URL of `origin`. The rest differs between SSH and HTTPS, and may
/// contain a password.
fn repository_name(config: &str) -> Option<String> {
    let section = config.split_once("[remote \"origin\"]")?.1;
    let url = section
        .lines()
        .find_map(|line| line.trim().strip_prefix("url = "))?;
    let name = url.trim_end_matches('/').rsplit(['/', ':']).next()?;
    Some(name.trim_end_matches(".git").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_of_one_repository_share_a_name_and_other_files_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let name = |checkout: &str, url: &str, file: &str| {
            let checkout = dir.path().join(checkout);
            fs::create_dir_all(checkout.join(".git")).unwrap();
            fs::create_dir_all(checkout.join("prod")).unwrap();
            let config = format!("[remote \"origin\"]\n\turl = {url}\n");
            fs::write(checkout.join(".git/config"), config).unwrap();
            fs::write(checkout.join(file), "").unwrap();
            default_owner(&checkout.join(file))
        };
        let https = "https://ci:password@git.example.com/ops/infra";
        let ssh = "git@git.example.com:ops/infra.git";
        assert_eq!(name("workspace", https, "prod/a.yaml"), "infra/prod/a.yaml");
        assert_eq!(name("home", ssh, "prod/a.yaml"), "infra/prod/a.yaml");
        assert_eq!(name("home", ssh, "prod/../a.yaml"), "infra/a.yaml");
        assert_eq!(name("workspace", "git@host:shop", "a.yaml"), "shop/a.yaml");
        assert_eq!(default_owner(Path::new("/dev/stdin")), "");
    }
}
