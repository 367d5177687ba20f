//! Dynamic shell completion, which fetches the names of groups, agents and other objects from the
//! gateway.
//!
//! ```text
//! bash ─▶ WARREN_COMPLETE=bash warren -- warren agents drain a▏ ─▶ Agents/List ─▶ agent-1 agent-2
//! ```

use std::{env, ffi::OsStr, time::Duration};

use clap::{Arg, Command, CommandFactory, FromArgMatches, Parser};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};
use tokio::time::timeout;
use warren_api::{enum_names::ApiEnum, v1};

use crate::{
    client::{AdminClient, ConnectionArgs, context_file::ContextFile, with_deadline},
    runtime,
};

/// The variable that a completion script sets to the name of its shell.
pub(crate) const COMPLETE_ENV_VAR: &str = "WARREN_COMPLETE";
/// Timeout for fetching names from the gateway. It is short, because the user's shell blocks
/// meanwhile.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
const MAX_CANDIDATES: u32 = 200;

/// The kind of object that an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Contexts,
    Customers,
    Groups,
    Agents,
    Resources,
    /// `GROUP/RESOURCE`.
    ResourcePaths,
    Callers,
    Users,
    Secrets,
    Receivers,
}

/// The flags on a partial command line that affect the lookup.
#[derive(Debug, Default, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct TypedFlags {
    #[command(flatten)]
    api: ConnectionArgs,
    #[arg(long)]
    group: Option<String>,
}

/// If a completion script started this process, prints the candidates and exits. Otherwise does
/// nothing.
pub(crate) fn complete(definition: impl Fn() -> Command) {
    CompleteEnv::with_factory(|| with_completers(definition(), ""))
        .var(COMPLETE_ENV_VAR)
        .complete();
}

/// Adds a completer to each argument that names an object. `parent` is the parent command's name,
/// or empty for the root.
fn with_completers(command: Command, parent: &str) -> Command {
    let command_name = command.get_name().to_owned();
    command
        .mut_args(|arg| match NameKind::for_arg(parent, &command_name, &arg) {
            Some(names) => arg.add(ArgValueCompleter::new(move |prefix: &OsStr| {
                names.candidates(prefix)
            })),
            None => arg,
        })
        .mut_subcommands(|command| with_completers(command, &command_name))
}

impl NameKind {
    fn for_arg(parent: &str, command_name: &str, arg: &Arg) -> Option<Self> {
        if arg.get_id() == "context" {
            return Some(Self::Contexts);
        }
        let word = arg.get_value_names()?.first()?.as_str();
        Some(match (parent, word) {
            (_, "CUSTOMER") => Self::Customers,
            (_, "GROUP") => Self::Groups,
            (_, "AGENT") => Self::Agents,
            (_, "RESOURCE") => Self::Resources,
            (_, "GROUP/RESOURCE") => Self::ResourcePaths,
            (_, "CALLER") => Self::Callers,
            (_, "USER") => Self::Users,
            (_, "RECEIVER") => Self::Receivers,
            // The object does not exist yet.
            (_, "NAME") if command_name == "create" => return None,
            ("resources", "NAME") => Self::Resources,
            ("sessions", "NAME") if arg.get_id() == "resource" => Self::Resources,
            ("secrets", "NAME") => Self::Secrets,
            ("context", "NAME") => Self::Contexts,
            _ => return None,
        })
    }

    /// Returns the names that start with `prefix`. Errors yield no candidates, to avoid garbling
    /// the user's command line.
    fn candidates(self, prefix: &OsStr) -> Vec<CompletionCandidate> {
        let prefix = prefix.to_string_lossy();
        let named = if self == Self::Contexts {
            ContextFile::load_default().map(|file| {
                file.contexts
                    .into_iter()
                    .map(|(name, context)| (name, context.api))
                    .collect()
            })
        } else {
            let typed =
                TypedFlags::from_words(env::args_os().filter_map(|word| word.into_string().ok()));
            runtime::run_command_without_joining(async {
                let request = async {
                    self.fetch(&typed.api.connect().await?, &typed, &prefix)
                        .await
                };
                timeout(LOOKUP_TIMEOUT, request).await?
            })
        };
        let mut named: Vec<(String, String)> = named.unwrap_or_default();
        named.retain(|(name, _)| name.starts_with(&*prefix));
        // Agents in different groups may have the same name.
        named.sort_unstable();
        named.dedup_by(|(name, _), (before, _)| name == before);
        let to_candidate = |(name, description): (String, String)| {
            CompletionCandidate::new(name)
                .help((!description.is_empty()).then(|| description.into()))
        };
        named.into_iter().map(to_candidate).collect()
    }

    /// Fetches names from the gateway, each with a short description.
    async fn fetch(
        self,
        api: &AdminClient,
        typed: &TypedFlags,
        prefix: &str,
    ) -> anyhow::Result<Vec<(String, String)>> {
        let group = typed.group.clone().unwrap_or_default();
        let limit = MAX_CANDIDATES;
        let search = prefix.to_owned();
        Ok(match self {
            Self::Contexts => Vec::new(),
            Self::Customers => {
                let customers =
                    with_deadline(api.customers().list(v1::ListCustomersRequest::default()))
                        .await?
                        .customers;
                customers
                    .into_iter()
                    .map(|customer| (customer.name, String::new()))
                    .collect()
            }
            Self::Groups => {
                let request = v1::ListGroupsRequest {
                    search,
                    page_size: limit,
                    ..Default::default()
                };
                let groups = with_deadline(api.groups().list(request)).await?.groups;
                groups
                    .into_iter()
                    .map(|group| (qualified_group_name(&group), group.state().label()))
                    .collect()
            }
            Self::Agents => {
                let request = v1::ListAgentsRequest {
                    group,
                    search,
                    page_size: limit,
                    exclude_revoked: true,
                    ..Default::default()
                };
                let agents = with_deadline(api.agents().list(request)).await?.agents;
                let describe =
                    |agent: &v1::Agent| format!("{}, {}", agent.group, agent.status().label());
                agents
                    .iter()
                    .map(|agent| (agent.name.clone(), describe(agent)))
                    .collect()
            }
            Self::Resources => {
                let request = v1::ListResourcesRequest {
                    group,
                    search,
                    page_size: limit,
                    ..Default::default()
                };
                let resources = with_deadline(api.resources().list(request))
                    .await?
                    .resources;
                resources
                    .into_iter()
                    .map(|view| (view.name, view.target.unwrap_or_default()))
                    .collect()
            }
            Self::ResourcePaths => {
                // Only the part after the group is a search term.
                let (group, search) = prefix.rsplit_once('/').unwrap_or_default();
                let request = v1::ListResourcesRequest {
                    group: group.to_owned(),
                    search: search.to_owned(),
                    page_size: limit,
                    ..Default::default()
                };
                let resources = with_deadline(api.resources().list(request))
                    .await?
                    .resources;
                let path = |view: &v1::Resource| format!("{}/{}", view.group, view.name);
                resources
                    .into_iter()
                    .map(|view| (path(&view), view.target.unwrap_or_default()))
                    .collect()
            }
            Self::Callers => {
                let callers = with_deadline(api.callers().list(v1::ListCallersRequest::default()))
                    .await?
                    .callers;
                callers
                    .into_iter()
                    .map(|caller| (caller.name, caller.allow.join(", ")))
                    .collect()
            }
            Self::Users => {
                let users = with_deadline(api.users().list(v1::ListUsersRequest::default()))
                    .await?
                    .users;
                let qualified =
                    |user: v1::User| match (user.role().json_name(), user.customer + &user.group) {
                        (role, scope) if scope.is_empty() => (user.name, role),
                        (role, scope) => (format!("{scope}/{}", user.name), role),
                    };
                users.into_iter().map(qualified).collect()
            }
            Self::Secrets => {
                let secrets = with_deadline(api.secrets().list(v1::ListSecretsRequest { group }))
                    .await?
                    .secrets;
                secrets
                    .into_iter()
                    .map(|secret| (secret.name, String::new()))
                    .collect()
            }
            Self::Receivers => {
                let receivers =
                    with_deadline(api.notifications().list(v1::ListReceiversRequest {}))
                        .await?
                        .receivers;
                receivers
                    .into_iter()
                    .map(|receiver| (receiver.name, receiver.destination))
                    .collect()
            }
        })
    }
}

impl TypedFlags {
    /// Extracts the relevant flags from a partial command line and ignores everything else.
    fn from_words(words: impl Iterator<Item = String>) -> Self {
        let command = Self::command();
        let flags: Vec<_> = command.get_arguments().filter_map(Arg::get_long).collect();
        let mut known = Vec::new();
        let mut words = words.peekable();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else {
                continue;
            };
            let (name, value) = flag
                .split_once('=')
                .map_or((flag, None), |(name, value)| (name, Some(value)));
            if !flags.contains(&name) {
                continue;
            }
            let next = || words.next_if(|next| !next.starts_with('-'));
            if let Some(value) = value
                .map(str::to_owned)
                .or_else(next)
                .filter(|value| !value.is_empty())
            {
                known.push(format!("--{name}={value}"));
            }
        }
        let matches = command.try_get_matches_from(known);
        matches
            .and_then(|matches| Self::from_arg_matches(&matches))
            .unwrap_or_default()
    }
}

/// Returns `CUSTOMER/GROUP`, or only the group's name if it has no customer.
pub(crate) fn qualified_group_name(group: &v1::Group) -> String {
    if group.customer.is_empty() {
        group.name.clone()
    } else {
        format!("{}/{}", group.customer, group.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    #[test]
    fn arguments_get_matching_completers() {
        let named = |line: &str| {
            let mut words: Vec<_> = line.split(' ').collect();
            let arg = words.pop().unwrap();
            let mut command = &Cli::command();
            let mut above = "";
            for word in words {
                above = command.get_name();
                command = command.find_subcommand(word).unwrap();
            }
            let found = command
                .get_arguments()
                .find(|known| known.get_id() == arg)
                .unwrap();
            NameKind::for_arg(above, command.get_name(), found)
        };
        for (line, names) in [
            ("agents drain agent", Some(NameKind::Agents)),
            ("agents drain group", Some(NameKind::Groups)),
            ("resources show name", Some(NameKind::Resources)),
            ("resources create name", None),
            ("sessions list resource", Some(NameKind::Resources)),
            ("secrets delete name", Some(NameKind::Secrets)),
            ("callers create allow", Some(NameKind::ResourcePaths)),
            ("callers create name", None),
            ("drill group", Some(NameKind::Groups)),
            ("notifications test receiver", Some(NameKind::Receivers)),
            ("groups context", Some(NameKind::Contexts)),
        ] {
            assert_eq!(named(line), names, "{line}");
        }
    }

    #[test]
    fn flags_are_read_from_partial_line() {
        let typed = |line: &str| TypedFlags::from_words(line.split(' ').map(str::to_owned));
        let line = typed("warren agents drain --context prod --force --group=acme/site --api");
        assert_eq!(
            (line.api.context.as_deref(), line.group.as_deref()),
            (Some("prod"), Some("acme/site"))
        );
        assert_eq!(typed("warren --group --context").group, None);
    }
}
