//! Dynamic shell completion, which fetches the names of groups, agents and other objects from the gateway.
//!
//! ```text
//! bash ─▶ WARREN_COMPLETE=bash warren -- warren agents drain a▏ ─▶ Agents/List ─▶ agent-1 agent-2
//! ```

use std::{env, ffi::OsStr, time::Duration};

use clap::{Arg, Command, CommandFactory, FromArgMatches, Parser};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};
use tokio::time::timeout;
use warren_api::enums::ApiEnum;
use warren_api::v1;

use crate::{
    client::{Api, ApiArgs, answer},
    context::{self, Contexts},
    runtime,
};

/// The variable that a completion script sets to the name of its shell.
pub(crate) const VARIABLE: &str = "WARREN_COMPLETE";
/// Short, because the user's shell blocks until the lookup returns.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);
const SHOWN_MAX: u32 = 200;

/// The kind of object that an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Names {
    Contexts,
    Customers,
    Groups,
    Agents,
    Resources,
    /// `GROUP/RESOURCE`.
    Ways,
    Callers,
    Users,
    Secrets,
    Receivers,
}

/// The flags on a partial command line that affect the lookup.
#[derive(Debug, Default, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Typed {
    #[command(flatten)]
    api: ApiArgs,
    #[arg(long)]
    group: Option<String>,
}

/// If a completion script started this process, prints the candidates and exits. Otherwise does nothing.
pub(crate) fn complete(definition: impl Fn() -> Command) {
    CompleteEnv::with_factory(|| with_names(definition(), "")).var(VARIABLE).complete();
}

/// Adds a completer to each argument that names an object. `parent` is the parent command's name, or empty
/// for the root.
fn with_names(command: Command, noun: &str) -> Command {
    let own = command.get_name().to_owned();
    command
        .mut_args(|arg| match Names::of(noun, &own, &arg) {
            Some(names) => arg.add(ArgValueCompleter::new(move |begun: &OsStr| names.beginning_with(begun))),
            None => arg,
        })
        .mut_subcommands(|command| with_names(command, &own))
}

impl Names {
    fn of(noun: &str, verb: &str, arg: &Arg) -> Option<Self> {
        if arg.get_id() == "context" {
            return Some(Self::Contexts);
        }
        let word = arg.get_value_names()?.first()?.as_str();
        Some(match (noun, word) {
            (_, "CUSTOMER") => Self::Customers,
            (_, "GROUP") => Self::Groups,
            (_, "AGENT") => Self::Agents,
            (_, "RESOURCE") => Self::Resources,
            (_, "GROUP/RESOURCE") => Self::Ways,
            (_, "CALLER") => Self::Callers,
            (_, "USER") => Self::Users,
            (_, "RECEIVER") => Self::Receivers,
            // The object does not exist yet.
            (_, "NAME") if verb == "create" => return None,
            ("resources", "NAME") => Self::Resources,
            ("sessions", "NAME") if arg.get_id() == "resource" => Self::Resources,
            ("secrets", "NAME") => Self::Secrets,
            ("context", "NAME") => Self::Contexts,
            _ => return None,
        })
    }

    /// Returns the names that start with `prefix`. Errors yield no candidates, to avoid garbling the user's
    /// command line.
    fn beginning_with(self, begun: &OsStr) -> Vec<CompletionCandidate> {
        let begun = begun.to_string_lossy();
        let named = if self == Self::Contexts {
            let contexts = context::path().map_err(Into::into).and_then(|path| Contexts::load(&path));
            contexts
                .map(|known| known.contexts.into_iter().map(|(name, context)| (name, context.api)).collect())
        } else {
            let typed = Typed::of(env::args_os().filter_map(|word| word.into_string().ok()));
            runtime::wait_and_leave(async {
                let asked = async { self.ask(&typed.api.connect().await?, &typed, &begun).await };
                timeout(ANSWERED_WITHIN, asked).await?
            })
        };
        let mut named: Vec<(String, String)> = named.unwrap_or_default();
        named.retain(|(name, _)| name.starts_with(&*begun));
        // Agents in different groups may have the same name.
        named.sort_unstable();
        named.dedup_by(|(name, _), (before, _)| name == before);
        let shown = |(name, about): (String, String)| {
            CompletionCandidate::new(name).help((!about.is_empty()).then(|| about.into()))
        };
        named.into_iter().map(shown).collect()
    }

    /// Fetches names from the gateway, each with a short description.
    async fn ask(self, api: &Api, typed: &Typed, begun: &str) -> anyhow::Result<Vec<(String, String)>> {
        let (group, limit) = (typed.group.clone().unwrap_or_default(), SHOWN_MAX);
        let search = begun.to_owned();
        Ok(match self {
            Self::Contexts => Vec::new(),
            Self::Customers => {
                let customers =
                    answer(api.customers().list(v1::ListCustomersRequest::default())).await?.customers;
                customers.into_iter().map(|customer| (customer.name, String::new())).collect()
            }
            Self::Groups => {
                let asked = v1::ListGroupsRequest { search, page_size: limit, ..Default::default() };
                let groups = answer(api.groups().list(asked)).await?.groups;
                groups.into_iter().map(|group| (label(&group), group.state().label())).collect()
            }
            Self::Agents => {
                let asked = v1::ListAgentsRequest {
                    group,
                    search,
                    page_size: limit,
                    exclude_revoked: true,
                    ..Default::default()
                };
                let agents = answer(api.agents().list(asked)).await?.agents;
                agents
                    .into_iter()
                    .map(|agent| (agent.name.clone(), format!("{}, {}", agent.group, agent.status().label())))
                    .collect()
            }
            Self::Resources => {
                let asked =
                    v1::ListResourcesRequest { group, search, page_size: limit, ..Default::default() };
                let resources = answer(api.resources().list(asked)).await?.resources;
                resources.into_iter().map(|known| (known.name, known.target)).collect()
            }
            Self::Ways => {
                // Only the part after the group is a search term.
                let (group, search) = begun.rsplit_once('/').unwrap_or_default();
                let asked = v1::ListResourcesRequest {
                    group: group.to_owned(),
                    search: search.to_owned(),
                    page_size: limit,
                    ..Default::default()
                };
                let resources = answer(api.resources().list(asked)).await?.resources;
                resources
                    .into_iter()
                    .map(|known| (format!("{}/{}", known.group, known.name), known.target))
                    .collect()
            }
            Self::Callers => {
                let callers = answer(api.callers().list(v1::ListCallersRequest::default())).await?.callers;
                callers.into_iter().map(|caller| (caller.name, caller.allow.join(", "))).collect()
            }
            Self::Users => {
                let users = answer(api.users().list(v1::ListUsersRequest::default())).await?.users;
                let whole = |user: v1::User| match (user.role().json_name(), user.customer + &user.group) {
                    (role, scope) if scope.is_empty() => (user.name, role),
                    (role, scope) => (format!("{scope}/{}", user.name), role),
                };
                users.into_iter().map(whole).collect()
            }
            Self::Secrets => {
                let secrets = answer(api.secrets().list(v1::ListSecretsRequest { group })).await?.secrets;
                secrets.into_iter().map(|secret| (secret.name, String::new())).collect()
            }
            Self::Receivers => {
                let receivers =
                    answer(api.notifications().list(v1::ListReceiversRequest {})).await?.receivers;
                receivers.into_iter().map(|receiver| (receiver.name, receiver.destination)).collect()
            }
        })
    }
}

impl Typed {
    /// Extracts the relevant flags from a partial command line and ignores everything else.
    fn of(words: impl Iterator<Item = String>) -> Self {
        let command = Self::command();
        let flags: Vec<_> = command.get_arguments().filter_map(Arg::get_long).collect();
        let (mut known, mut words) = (Vec::new(), words.peekable());
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (name, value) =
                flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            if !flags.contains(&name) {
                continue;
            }
            let next = || words.next_if(|next| !next.starts_with('-'));
            if let Some(value) = value.map(str::to_owned).or_else(next).filter(|value| !value.is_empty()) {
                known.push(format!("--{name}={value}"));
            }
        }
        let read = command.try_get_matches_from(known);
        read.and_then(|read| Self::from_arg_matches(&read)).unwrap_or_default()
    }
}

/// Returns `CUSTOMER/GROUP`, or only the group's name if it has no customer.
pub(crate) fn label(group: &v1::Group) -> String {
    if group.customer.is_empty() { group.name.clone() } else { format!("{}/{}", group.customer, group.name) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    #[test]
    fn arguments_know_what_they_name() {
        let named = |line: &str| {
            let mut words: Vec<_> = line.split(' ').collect();
            let arg = words.pop().unwrap();
            let (mut command, mut above) = (&Cli::command(), "");
            for word in words {
                above = command.get_name();
                command = command.find_subcommand(word).unwrap();
            }
            let found = command.get_arguments().find(|known| known.get_id() == arg).unwrap();
            Names::of(above, command.get_name(), found)
        };
        for (line, names) in [
            ("agents drain agent", Some(Names::Agents)),
            ("agents drain group", Some(Names::Groups)),
            ("resources show name", Some(Names::Resources)),
            ("resources create name", None),
            ("sessions list resource", Some(Names::Resources)),
            ("secrets delete name", Some(Names::Secrets)),
            ("callers create allow", Some(Names::Ways)),
            ("callers create name", None),
            ("drill group", Some(Names::Groups)),
            ("notifications test receiver", Some(Names::Receivers)),
            ("groups context", Some(Names::Contexts)),
        ] {
            assert_eq!(named(line), names, "{line}");
        }
    }

    #[test]
    fn a_half_typed_line_tells_where_to_ask() {
        let typed = |line: &str| Typed::of(line.split(' ').map(str::to_owned));
        let line = typed("warren agents drain --context prod --force --group=acme/site --api");
        assert_eq!((line.api.context.as_deref(), line.group.as_deref()), (Some("prod"), Some("acme/site")));
        assert_eq!(typed("warren --group --context").group, None);
    }
}
