//! The one program: gateway, agent, command line and demo.
//!
//! | module | what it is |
//! |---|---|
//! | `cli` | arguments and help texts |
//! | `commands` | the admin API's nouns and verbs, through `client`; `views` and `output` print the results |
//! | `serve` | the two servers, with `telemetry`, `otlp`, `observe`, `status_page`, `signals`, `ready`, `limits` |
//! | `install`, `service` | installs an agent as a service; runs it under Windows' service manager |
//! | `demo` | gateway, agents, targets and callers on loopback |
//! | `runtime` | async runtimes |
//! | `names` | names that a shell completes |
//! | `exit` | exit codes, and the errors that carry one |
//!
//! `main` prints each error once.

use std::{env, ffi::OsString, process::ExitCode};

use clap::{Arg, ArgAction, Command, CommandFactory, FromArgMatches, builder::Resettable, error::ErrorKind};

use crate::{cli::Cli, exit::Exit};

mod cli;
mod client;
mod commands;
mod context;
mod demo;
mod exit;
mod exit_mapping;
#[cfg_attr(windows, path = "install/windows.rs")]
mod install;
mod limits;
mod metrics;
mod names;
mod observe;
mod otlp;
mod output;
mod pins;
mod ready;
mod runtime;
mod serve;
mod signals;
mod status_page;
mod telemetry;
#[cfg(test)]
mod tests;
mod value_parsers;
mod views;

// glibc's allocator gives tunnel buffers back to the system and soon faults them in again. Under load this
// costs a tenth of the CPU.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    names::complete(definition);
    let cli = match parse(env::args_os()) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let Err(error) = cli::dispatch::run(cli) else { return Exit::Done.into() };
    if let Some(exit::OfProgram(code)) = error.downcast_ref() {
        return (*code).into();
    }
    let exit = exit_mapping::exit_code_of(&error);
    if exit != Exit::Done {
        output::talk(format_args!("error: {error:#}"));
    }
    exit.into()
}

/// Treats an environment variable with an empty value as not set. Programs that start Warren often pass such
/// variables.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| {
        let value = arg.get_env().and_then(env::var_os);
        value.is_some_and(|value| value.to_string_lossy().trim().is_empty())
    };
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg })
        .mut_subcommands(without_empty_variables)
}

/// Lets commands that have no more to say answer `--help` as they do `-h`.
fn brief(command: Command) -> Command {
    let command = command.mut_subcommands(brief);
    let has_more = command.get_long_about().is_some()
        || command.has_subcommands()
        || command.get_arguments().any(|arg| arg.get_long_help().is_some());
    if has_more {
        return command;
    }
    let help = Arg::new("help").short('h').long("help").help("Print help").action(ArgAction::HelpShort);
    command.disable_help_flag(true).arg(help)
}

/// The command line as people see it.
fn definition() -> Command {
    cli::help::with_sections(brief(without_empty_variables(Cli::command())))
}

/// Help and version are results, not errors. Everything else that clap reports is wrong usage.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    let read =
        definition().try_get_matches_from(arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    read.map_err(|told| {
        // A failure to print does not change the exit code.
        let _ = told.print();
        match told.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Exit::Done.into(),
            _ => Exit::Usage.into(),
        }
    })
}
