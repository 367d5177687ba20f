//! Runs a parsed command on the runtime that it needs.

use clap::CommandFactory;

#[cfg(windows)]
use super::windows_service::run_agent;
use super::{Cli, Command};
#[cfg(not(windows))]
use crate::serve::agent as run_agent;
use crate::{
    commands::{
        agents, audit, ca, callers, completion, config, connect, contexts, customers, doctor, drill, groups,
        login, man, notifications, probe, recover, resources, secrets, sessions, site_key, status, tokens,
        top, users, version, whoami,
    },
    demo, install,
    output::{Format, talk},
    runtime, serve,
};

/// Runs the command to completion.
///
/// # Errors
///
/// Returns the command's error, which `main` prints and maps to an exit code.
pub(crate) fn run(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        // Servers set up their own runtime.
        Command::Gateway(gateway) => {
            #[cfg(unix)]
            if let Some(verb) = gateway.service {
                return runtime::wait(install::run_gateway(verb, cli.output));
            }
            serve::gateway(&gateway.run, cli.output)
        }
        Command::Agent(agent) => match agent.service {
            Some(verb) => {
                install::hide_secrets()?;
                runtime::wait(install::run(verb, cli.output))
            }
            None => {
                hide_secrets_if_possible();
                run_agent(&agent.run)
            }
        },
        Command::Connect(args) => {
            hide_secrets_if_possible();
            // Do not wait for a thread that is still blocked on stdin.
            runtime::wait_and_leave(connect::run(args, cli.output))
        }
        Command::Doctor(args) => {
            hide_secrets_if_possible();
            // Do not wait for a thread that is still blocked on a DNS lookup.
            runtime::wait_and_leave(doctor::run(*args, cli.output))
        }
        // Likewise, a DNS lookup may outlast the timeout.
        Command::Version(args) => runtime::wait_and_leave(version::run(args, cli.output)),
        command => runtime::wait(run_once(command, cli.output)),
    }
}

/// Hides secrets from the process list, or only warns if re-executing the binary fails (for example, without
/// /proc).
fn hide_secrets_if_possible() {
    if let Err(error) = install::hide_secrets() {
        talk(format_args!(
            "warning: other users on this machine can read a secret because it could not be hidden from the process list: {error:#}"
        ));
    }
}

async fn run_once(command: Command, format: Format) -> anyhow::Result<()> {
    match command {
        Command::Gateway(_)
        | Command::Agent(_)
        | Command::Doctor(_)
        | Command::Connect(_)
        | Command::Version(_) => {
            unreachable!("these commands start their own runtime")
        }
        Command::Demo(args) => Box::pin(demo::run(args)).await,
        Command::Login(args) => login::login(args, format).await,
        Command::Logout(args) => login::logout(&args, format),
        Command::Whoami(args) => whoami::run(args, format).await,
        Command::Status(args) => status::run(args, format).await,
        Command::Customers(noun) => customers::run(noun, format).await,
        Command::Groups(noun) => groups::run(noun, format).await,
        Command::Agents(noun) => agents::run(noun, format).await,
        Command::Resources(noun) => resources::run(noun, format).await,
        Command::Tokens(noun) => tokens::run(noun, format).await,
        Command::Config(noun) => config::run(noun, format).await,
        Command::Sessions(noun) => sessions::run(noun, format).await,
        Command::Users(noun) => users::run(noun, format).await,
        Command::Callers(noun) => callers::run(noun, format).await,
        Command::S3Keys(args) => connect::s3_keys(args, format).await,
        Command::Secrets(noun) => secrets::run(noun, format).await,
        Command::SiteKey(args) => site_key::run(&args, format),
        Command::Notifications(noun) => notifications::run(noun, format).await,
        Command::Audit(noun) => audit::run(noun, format).await,
        Command::Drill(args) => Box::pin(drill::run(args, format)).await,
        Command::Top(args) => top::run(args, format).await,
        Command::Context(noun) => contexts::run(&noun, format),
        Command::Recover(args) => recover::run(args, format).await,
        Command::Ca(args) => ca::run(&args),
        Command::Probe(args) => probe::run(args).await,
        Command::Completion(args) => completion::run(&args),
        Command::Man(args) => man::run(&args, Cli::command()),
    }
}
