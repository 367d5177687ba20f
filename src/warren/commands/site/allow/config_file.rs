//! Adds entries to `egress.allow` in a config file, and keeps its comments and layout.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use anyhow::Context;
use serde_json::Value;
use warren_core::{net::destination::DestinationPattern, settings::config_reader::parse_yaml};
use warren_fs::text_file;
use warren_terminal::exit::CliError;
use yaml_edit::{ScalarValue, YamlFile};

pub(super) fn has_allow_list(path: &Path) -> anyhow::Result<bool> {
    let settings = parse_yaml(&path.display().to_string(), &text_file::read(path)?)?;
    Ok(!settings["egress"]["allow"].is_null())
}

pub(super) fn add_to_allow_list(
    path: &Path,
    patterns: &[DestinationPattern],
) -> anyhow::Result<()> {
    let name = path.display().to_string();

    // A link stays a link.
    let path = fs::canonicalize(path).with_context(|| describe_unreadable(&name))?;
    let dir = path.parent().with_context(|| describe_unreadable(&name))?;
    let _lock = lock_directory(dir).with_context(|| describe_unreadable(&name))?;

    let old = text_file::read(&path).with_context(|| describe_unreadable(&name))?;
    let new = add_patterns(&name, &old, patterns)?;
    if new == old {
        return Ok(());
    }

    replace_file(&path, dir, &new).map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                "run this command with sudo, and check that the file's owner may write to its directory"
            }
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::ResourceBusy => {
                "add the target to `egress.allow` where the file comes from, such as `config` in the Helm values"
            }
            _ => "the file is unchanged",
        };
        anyhow::anyhow!("failed to write `{name}`: {error}; {advice}")
    })
}

fn describe_unreadable(name: &str) -> String {
    format!("failed to read `{name}`")
}

/// Waits for other `allow` commands, which would otherwise lose each other's entries.
pub(super) fn lock_directory(dir: &Path) -> io::Result<Option<File>> {
    // Windows cannot open a directory as a file.
    if cfg!(windows) {
        return Ok(None);
    }

    let dir = File::open(dir)?;
    dir.lock()?;
    Ok(Some(dir))
}

/// Returns `text` with the patterns that it lacks at the end of its allow list.
fn add_patterns(name: &str, text: &str, patterns: &[DestinationPattern]) -> anyhow::Result<String> {
    let mut expected = parse_yaml(name, text)?;
    let entries = expected
        .pointer_mut("/egress/allow")
        .and_then(Value::as_array_mut)
        .ok_or_else(|| uneditable_error(name))?;

    let file: YamlFile = text.parse().map_err(|_| uneditable_error(name))?;
    let root = file.document().and_then(|document| document.as_mapping());
    let list = root
        .and_then(|root| root.get_mapping("egress")?.get_sequence("allow"))
        .ok_or_else(|| uneditable_error(name))?;

    for pattern in patterns {
        let mut listed = entries.iter().filter_map(Value::as_str);
        if !listed.any(|entry| entry.parse().as_ref() == Ok(pattern)) {
            entries.push(pattern.to_string().into());
            // Double quotes are also valid in a file that is JSON.
            list.push(ScalarValue::double_quoted(pattern.to_string()));
        }
    }

    // The agent's own parser has the last word. An anchor, for example, could spread the change.
    let edited = file.to_string();
    if parse_yaml(name, &edited).ok() != Some(expected) {
        return Err(uneditable_error(name).into());
    }
    Ok(edited)
}

fn uneditable_error(name: &str) -> CliError {
    CliError::usage(format!(
        "cannot edit `{name}` safely; add the target to the list `egress.allow` by hand, and reload the agent"
    ))
}

/// Atomically replaces the file at `path`, which is in `dir`, and keeps its owner, mode and ACL.
fn replace_file(path: &Path, dir: &Path, text: &str) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let mut new = tempfile::Builder::new()
        .prefix(".warren-")
        .tempfile_in(dir)?;
    new.write_all(text.as_bytes())?;

    #[cfg(unix)]
    {
        use std::os::unix::fs::{MetadataExt, fchown};
        fchown(new.as_file(), Some(metadata.uid()), Some(metadata.gid()))?;
    }
    new.as_file().set_permissions(metadata.permissions())?;
    #[cfg(target_os = "linux")]
    copy_acl(path, new.as_file())?;

    new.as_file().sync_all()?;
    new.persist(path)?;
    Ok(())
}

/// The agent's user may be able to read the file only through its ACL.
#[cfg(target_os = "linux")]
fn copy_acl(from: &Path, to: &File) -> io::Result<()> {
    use rustix::{
        fs::{XattrFlags, fsetxattr, getxattr},
        io::Errno,
    };
    const NAME: &str = "system.posix_acl_access";
    /// The kernel's limit for any extended attribute, in bytes.
    const MAX_LEN: usize = 64 << 10;

    let mut acl = vec![0; MAX_LEN];
    match getxattr(from, NAME, &mut acl[..]) {
        Ok(len) => Ok(fsetxattr(to, NAME, &acl[..len], XattrFlags::empty())?),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(text: &str, pattern: &str) -> anyhow::Result<String> {
        add_patterns("agent.yaml", text, &[pattern.parse()?])
    }

    #[test]
    fn entry_is_added_in_every_layout_without_losing_comments() {
        for text in [
            "# Ours\negress:\n  allow:\n    - db:5432  # Orders\n  deny: [a]\nname: x # Host\n",
            "# Ours\negress:\n  allow:\n  - db:5432\ngateways:\n- https://gw\n",
            "egress:\n  allow:\n  - db:5432\n  # Later\n\nname: x\n",
            "egress:\n  allow:\n  - db:5432",
            "egress:\r\n  allow:\r\n  - db:5432\r\nname: x\r\n",
            "egress: {allow: [db:5432]} # Ours\n",
            "egress:\n  allow: [\n    'db:5432', # Orders\n  ]\n",
            r#"{"egress": {"allow": ["db:5432"]}, "name": "x"}"#,
        ] {
            for pattern in ["crm:443", "*.corp:443", "[fd00::/64]:443"] {
                let edited = add(text, pattern).unwrap_or_else(|error| panic!("{text}: {error}"));

                let allowed = &parse_yaml("", &edited).unwrap()["egress"]["allow"];
                assert_eq!(
                    *allowed,
                    serde_json::json!(["db:5432", pattern]),
                    "{edited}"
                );
                assert_eq!(
                    edited.matches('#').count(),
                    text.matches('#').count(),
                    "{edited}"
                );
            }
        }
    }

    #[test]
    fn listed_pattern_changes_nothing() {
        let text = "egress: {allow: [10.0.0.1:443]}\n";
        assert_eq!(add(text, "10.0.0.1/32:443").unwrap(), text);
    }

    #[test]
    fn change_that_would_reach_another_key_is_refused() {
        let error = add(
            "egress:\n  allow: &all [db:5432]\n  peers: *all\n",
            "crm:443",
        )
        .unwrap_err();
        assert!(error.to_string().contains("by hand"), "{error}");
    }
}
