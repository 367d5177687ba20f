//! `warren config diff`: compares two revisions, or the current revision with a file.

use std::{
    net::{IpAddr, SocketAddr},
    num::ParseIntError,
    path::Path,
    str::FromStr,
};

use warren_api::v1;
use warren_client::{AdminClient, ConnectionArgs, with_deadline};
use warren_core::config::GroupDocument;
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, print_stderr},
    views::ConfigDiffView,
};

use super::{DiffArgs, document, get_config};

/// The revisions to compare. `to` defaults to the current revision, and `from` to the one before
/// `to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RevisionRange {
    from: Option<u64>,
    to: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid revision range `{0}`; expected a range such as 3..7, 3.. or ..7")]
pub(crate) struct ParseRangeError(String);

impl FromStr for RevisionRange {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        if let Some((from, to)) = text.split_once("..")
            && let Ok(from) = parse_bound(from)
            && let Ok(to) = parse_bound(to)
        {
            return Ok(Self { from, to });
        }
        Err(ParseRangeError(text.to_owned()))
    }
}

/// Parses one end of a range, which may be omitted.
fn parse_bound(text: &str) -> Result<Option<u64>, ParseIntError> {
    match text {
        "" => Ok(None),
        digits => digits.parse().map(Some),
    }
}

pub(super) async fn run(
    api: &ConnectionArgs,
    args: DiffArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let group = &args.target.group;
    let view = match &args.file {
        Some(file) => compare_with_file(api, group, file).await?,
        None => {
            let range = args.range.unwrap_or(RevisionRange {
                from: None,
                to: None,
            });
            compare_revisions(api, group, range).await?
        }
    };

    if view.diff.is_empty() && format.is_table() {
        print_stderr(format_args!(
            "No differences between {} and {}.",
            view.from, view.to
        ));
    }
    format.show(&view)
}

async fn compare_with_file(
    api: &ConnectionArgs,
    group: &str,
    file: &Path,
) -> anyhow::Result<ConfigDiffView> {
    let origin = document::display_name(file);
    let desired = GroupDocument::parse(&origin, &document::read(file)?)?;

    let api = api.connect().await?;
    let current = get_config(&api, group, None).await?;
    let existing = GroupDocument::parse("group configuration", &current.document)?;
    let default_listen_host = default_listen_host(&api, group, &existing, &desired).await?;

    let mut diff = existing.config.diff(&desired.config);
    diff.extend(listen_diff(&existing, &desired, default_listen_host));
    Ok(ConfigDiffView {
        from: current.revision.to_string(),
        to: origin,
        diff,
    })
}

async fn compare_revisions(
    api: &ConnectionArgs,
    group: &str,
    range: RevisionRange,
) -> anyhow::Result<ConfigDiffView> {
    let api = api.connect().await?;
    let newer = get_config(&api, group, range.to).await?;
    let Some(from) = range.from.or(newer.revision.checked_sub(1)) else {
        return Err(CliError::usage("there is no revision before revision 0").into());
    };

    // Revision 0 is the empty configuration, which has no history entry.
    let older = match from {
        0 => "{}".to_owned(),
        from => get_config(&api, group, Some(from)).await?.document,
    };

    let old_config = document::validate("group configuration", &older)?;
    let new_config = document::validate("group configuration", &newer.document)?;
    Ok(ConfigDiffView {
        from: from.to_string(),
        to: newer.revision.to_string(),
        diff: old_config.diff(&new_config),
    })
}

/// Fetches the host on which the gateway listens by default, which config documents omit. Returns
/// `None`, without a request, if it is not needed to compare `current` with `desired`.
async fn default_listen_host(
    api: &AdminClient,
    group: &str,
    current: &GroupDocument,
    desired: &GroupDocument,
) -> anyhow::Result<Option<IpAddr>> {
    for (name, listen) in &current.listen {
        if listen.host.is_none()
            && desired
                .listen
                .get(name)
                .is_some_and(|new| new.host.is_some())
        {
            let request = v1::GetResourceRequest {
                group: group.to_owned(),
                name: name.to_string(),
            };
            let resource = with_deadline(api.resources().get(request)).await?;
            return Ok(resource
                .listen()
                .parse::<SocketAddr>()
                .ok()
                .map(|address| address.ip()));
        }
    }
    Ok(None)
}

/// Returns diff lines for the listen addresses that `config set` would change. A resource keeps its
/// address if `desired` omits it, or specifies port 0 on the same host.
fn listen_diff(
    current: &GroupDocument,
    desired: &GroupDocument,
    default_listen_host: Option<IpAddr>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, new) in &desired.listen {
        if let Some(old) = current.listen.get(name) {
            let same_host = old.host.or(default_listen_host) == new.host.or(default_listen_host);
            if same_host && (new.port == 0 || new.port == old.port) {
                continue;
            }
            lines.push(format!("- listen {name} {old}"));
        }
        lines.push(format!("+ listen {name} {new}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_changes_are_reported_only_if_the_address_would_change() {
        let diff = |old: &str, new: &str| {
            let parse = |listen: &str| {
                let text = format!("resources:\n  db:\n    target: 'db:5432'\n    {listen}\n");
                GroupDocument::parse("test", &text).unwrap()
            };
            listen_diff(&parse(old), &parse(new), Some(IpAddr::from([127, 0, 0, 1])))
        };
        for same in ["", "listen: 5432", "listen: 0", "listen: '127.0.0.1:5432'"] {
            assert!(diff("listen: 5432", same).is_empty(), "{same}");
        }
        assert_eq!(
            diff("listen: 5432", "listen: 5433"),
            ["- listen db 5432", "+ listen db 5433"]
        );
        assert_eq!(
            diff("listen: '10.0.0.7:80'", "listen: 80"),
            ["- listen db 10.0.0.7:80", "+ listen db 80"]
        );
        assert_eq!(diff("", "listen: 80"), ["+ listen db 80"]);
    }

    #[test]
    fn range_bounds_are_optional() {
        assert_eq!(
            "3..7".parse(),
            Ok(RevisionRange {
                from: Some(3),
                to: Some(7)
            })
        );
        assert_eq!(
            "3..".parse(),
            Ok(RevisionRange {
                from: Some(3),
                to: None
            })
        );
        assert_eq!(
            "..7".parse(),
            Ok(RevisionRange {
                from: None,
                to: Some(7)
            })
        );
        for invalid in ["3", "a..b", "3..7..9", "-1.."] {
            assert!(invalid.parse::<RevisionRange>().is_err(), "{invalid}");
        }
    }
}
