//! The `warren` binary: gateway, agent, CLI and demo.
//!
//! | Module | Purpose |
//! |---|---|
//! | `cli` | Defines the command line and dispatches commands |
//! | `commands` | Admin and site commands, which call the API through `warren_client` |
//! | `exit_mapping` | The mapping from errors to exit codes |
//!
//! The crates in `src/cli` have the rest: running a gateway or an agent, the installers, the demo
//! and terminal output.
//!
//! Commands return their errors, and only `main` prints them.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{any::TypeId, env, ffi::OsString, process::ExitCode};

use clap::{
    Arg, ArgAction, Command, CommandFactory, FromArgMatches,
    builder::{NonEmptyStringValueParser, Resettable},
    error::ErrorKind,
};
use warren_core::group::timing::Timing;
use warren_terminal::{
    exit::{self, Exit},
    output,
};

use crate::cli::Cli;

mod cli;
mod commands;
mod exit_mapping;
#[cfg(test)]
mod tests;
mod timeouts;

// glibc's allocator returns tunnel buffers to the OS and soon faults them in again, which costs
// about 10% of CPU time under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(input) = find_non_utf8_input() {
        output::print_stderr(format_args!("error: {input} is not valid UTF-8"));
        return Exit::Usage.into();
    }

    if env::var_os("WARREN_TEST_SHORT_TIMERS").is_some_and(|value| value == "1") {
        Timing::SHORT.install();
    }

    let cli = match parse_args(env::args_os()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let Err(error) = cli::dispatch::run(cli) else {
        return Exit::Success.into();
    };

    if let Some(exit::ChildExitCode(code)) = error.downcast_ref() {
        return (*code).into();
    }

    let exit = exit_mapping::exit_code_of(&error);
    if exit != Exit::Success {
        output::print_stderr(format_args!("error: {error:#}"));
        if let Some(note) = warren_fs::path_owner::explain(&format!("{error:#}")) {
            output::print_stderr(format_args!("note: {note}"));
        }
    }
    exit.into()
}

/// Names an argument or one of Warren's environment variables that is not valid UTF-8. Such a path
/// would be changed when it is merged into the config, and such a variable would count as unset.
fn find_non_utf8_input() -> Option<String> {
    // Arguments after `--` belong to another program.
    let mut arguments = env::args_os()
        .skip(1)
        .take_while(|argument| argument != "--");
    if let Some(index) = arguments.position(|argument| argument.to_str().is_none()) {
        return Some(format!("argument {}", index + 1));
    }

    let invalid = env::vars_os().filter(|(_, value)| value.to_str().is_none());
    let name = invalid
        .filter_map(|(name, _)| name.into_string().ok())
        .find(|name| {
            name.starts_with("WARREN_")
                || name.starts_with("OTEL_")
                || name.to_ascii_uppercase().ends_with("_PROXY")
        })?;
    Some(format!("environment variable {name}"))
}

/// Treats empty environment variables as unset. Compose files and service managers often pass them.
fn ignore_empty_env_vars(command: Command) -> Command {
    command
        .mut_args(|arg| {
            let value = arg.get_env().and_then(env::var_os);
            if value.is_some_and(|value| value.to_string_lossy().trim().is_empty()) {
                arg.env(Resettable::Reset)
            } else {
                arg
            }
        })
        .mut_subcommands(ignore_empty_env_vars)
}

/// Rejects an empty value for the flags whose absence means everything, or the saved credentials.
/// It is usually an unset shell variable.
fn reject_empty_selectors(command: Command) -> Command {
    command
        .mut_args(|arg| {
            if is_text_selector(&arg) {
                arg.value_parser(NonEmptyStringValueParser::new())
            } else {
                arg
            }
        })
        .mut_subcommands(reject_empty_selectors)
}

fn is_text_selector(arg: &Arg) -> bool {
    let is_selector = match arg.get_long() {
        Some("customer" | "group" | "agent" | "resource" | "caller") => true,
        Some("api" | "token" | "context") => arg.is_global_set(),
        _ => false,
    };
    is_selector && arg.get_value_parser().type_id() == TypeId::of::<String>()
}

/// Makes `--help` use the compact `-h` layout for commands that have no long help.
fn with_short_help(command: Command) -> Command {
    let command = command.mut_subcommands(with_short_help);
    let has_more = command.get_long_about().is_some()
        || command.has_subcommands()
        || command
            .get_arguments()
            .any(|arg| arg.get_long_help().is_some());
    if has_more {
        return command;
    }
    let help = Arg::new("help")
        .short('h')
        .long("help")
        .help("Print help")
        .action(ArgAction::HelpShort);
    command.disable_help_flag(true).arg(help)
}

/// Builds the clap command with Warren's help and environment customizations.
fn build_command() -> Command {
    cli::help::with_sections(with_short_help(reject_empty_selectors(
        ignore_empty_env_vars(Cli::command()),
    )))
}

/// Parses the arguments. If that fails or only prints help or the version, returns the code to exit
/// with.
fn parse_args(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    let parsed = build_command()
        .try_get_matches_from(arguments)
        .and_then(|matches| Cli::from_arg_matches(&matches));
    parsed.map_err(|error| {
        // A failure to print does not change the exit code.
        let _ = error.print();
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Exit::Success.into(),
            _ => Exit::Usage.into(),
        }
    })
}
