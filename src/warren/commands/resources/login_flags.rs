//! One flag for each login protocol: `--postgres SETTINGS`, `--mysql SETTINGS` and so on.

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use warren_core::config::{LoginConfig, LoginProtocol, spec::LoginSpec};

/// The database login settings from the command line, by protocol. At most one protocol may be
/// given.
///
/// Flatten this after `ResourceFlags`, because it adds its flags to that type's argument groups.
#[derive(Debug)]
pub(super) struct LoginFlags(pub(super) BTreeMap<LoginProtocol, LoginSpec>);

impl Args for LoginFlags {
    fn augment_args(command: Command) -> Command {
        let http = command.get_arguments().find(|arg| arg.get_id() == "http");
        let position = http.map(Arg::get_display_order).unwrap_or_default();

        command.args(LoginProtocol::ALL.map(|protocol| {
            let help = protocol.info().flag_help;
            let keys = LoginConfig::flag_keys(protocol);
            Arg::new(protocol.as_str())
                .long(protocol.as_str())
                .value_name("SETTINGS")
                .value_parser(move |text: &str| LoginConfig::parse_flag(protocol, text))
                .groups(["changes", "settings"])
                .display_order(position)
                .help(help)
                .long_help(format!(
                    "{help}\n\nKeys: {keys}. Use password=secret:NAME and \
                     tls=prefer|require|off|ca:SECRET|pin:SHA256."
                ))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for LoginFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let logins = LoginProtocol::ALL.into_iter().filter_map(|protocol| {
            matches
                .get_one::<LoginConfig>(protocol.as_str())
                .map(|login| (protocol, LoginSpec::from(login)))
        });
        Ok(Self(logins.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
