//! Runs a parsed command on the runtime that it needs.

use clap::CommandFactory;
use warren_install::{secret_flags::SecretFlags, service};
use warren_process::serve;
use warren_terminal::{
    output::{OutputFormat, print_stderr},
    runtime,
};

#[cfg(windows)]
use super::windows_service::run_agent;
use super::{AgentSubcommand, Cli, CliCommand};
use crate::{
    cli::{completion, man},
    commands::{
        access::{ca, callers, contexts, locks, login, tokens, users, whoami},
        agents, apply, config, connect, customers, groups,
        monitoring::{audit, events, gateways, notifications, readiness_probe, status, webhooks},
        resources, secrets, sessions,
        site::{self, doctor, site_key},
        version,
    },
};
#[cfg(not(windows))]
use warren_process::serve::agent as run_agent;

/// Runs the command to completion.
///
/// # Errors
///
/// Returns the command's error, which `main` prints and maps to an exit code.
pub(crate) fn run(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        // Servers set up their own runtime.
        CliCommand::Gateway(gateway) => {
            #[cfg(unix)]
            if let Some(subcommand) = gateway.service {
                return runtime::run_command(service::run_gateway(subcommand, cli.output));
            }
            serve::gateway(&gateway.run, cli.output)
        }
        CliCommand::Agent(agent) => match agent.command {
            Some(AgentSubcommand::Site(subcommand)) => site::run(&subcommand, cli.output),
            Some(AgentSubcommand::Service(subcommand)) => {
                service::hide_secrets(SecretFlags::Agent)?;
                runtime::run_command(service::run(subcommand, cli.output))
            }
            None => {
                hide_secrets_if_possible(SecretFlags::Agent);
                run_agent(&agent.run)
            }
        },
        CliCommand::Connect(args) => {
            hide_secrets_if_possible(SecretFlags::Connect);
            // Do not wait for a thread that is still blocked on stdin.
            runtime::run_command_without_joining(connect::run(args, cli.output))
        }
        CliCommand::Doctor(args) => {
            hide_secrets_if_possible(SecretFlags::Agent);
            doctor::run(*args, cli.output)
        }
        // A DNS lookup may outlast the timeout.
        CliCommand::Version(args) => {
            runtime::run_command_without_joining(version::run(args, cli.output))
        }
        command => runtime::run_command(run_client_command(command, cli.output)),
    }
}

/// Hides secrets from the process list, or only warns if re-executing the binary fails (for
/// example, without /proc).
fn hide_secrets_if_possible(flags: SecretFlags) {
    if let Err(error) = service::hide_secrets(flags) {
        print_stderr(format_args!(
            "warning: other users on this machine can read a secret because it could not be hidden from the process list: {error:#}"
        ));
    }
}

async fn run_client_command(command: CliCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        CliCommand::Gateway(_)
        | CliCommand::Agent(_)
        | CliCommand::Doctor(_)
        | CliCommand::Connect(_)
        | CliCommand::Version(_) => {
            unreachable!("these commands start their own runtime")
        }
        CliCommand::Demo(args) => Box::pin(warren_demo::run(args)).await,
        CliCommand::Login(args) => login::login(args, format).await,
        CliCommand::Logout(args) => login::logout(&args, format),
        CliCommand::Whoami(args) => whoami::run(args, format).await,
        CliCommand::Status(args) => status::run(args, format).await,
        CliCommand::Customers(args) => customers::run(args, format).await,
        CliCommand::Groups(args) => groups::run(args, format).await,
        CliCommand::Agents(args) => agents::run(args, format).await,
        CliCommand::Resources(args) => Box::pin(resources::run(args, format)).await,
        CliCommand::Tokens(args) => tokens::run(args, format).await,
        CliCommand::Config(args) => config::run(args, format).await,
        CliCommand::Apply(args) => Box::pin(apply::run(args, format)).await,
        CliCommand::Sessions(args) => sessions::run(args, format).await,
        CliCommand::Lock(args) => locks::lock(args, format).await,
        CliCommand::Unlock(args) => locks::unlock(args, format).await,
        CliCommand::Users(args) => users::run(args, format).await,
        CliCommand::Callers(args) => callers::run(args, format).await,
        CliCommand::S3Keys(args) => connect::s3_keys(args, format).await,
        CliCommand::Secrets(args) => secrets::run(args, format).await,
        CliCommand::SiteKey(args) => site_key::run(&args, format),
        CliCommand::Gateways(args) => gateways::run(args, format).await,
        CliCommand::Updates(args) => crate::commands::updates::run(args, format).await,
        CliCommand::Notifications(args) => notifications::run(args, format).await,
        CliCommand::Webhooks(args) => webhooks::run(args, format).await,
        CliCommand::Events(args) => events::run(args, format).await,
        CliCommand::Audit(args) => audit::run(args, format).await,
        CliCommand::Context(args) => contexts::run(&args, format),
        CliCommand::Ca(args) => ca::run(&args),
        CliCommand::Probe(args) => readiness_probe::run(args).await,
        CliCommand::Completion(args) => completion::run(&args, Cli::command()),
        CliCommand::Man(args) => man::run(&args, Cli::command()),
    }
}
