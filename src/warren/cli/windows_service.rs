//! Runs an agent under the Windows Service Control Manager (SCM): reports its status, and drains it when the
//! service is stopped.

use std::{env, ffi::OsString, process, sync::OnceLock, time::Duration};

use anyhow::Context;
use clap::Parser;
use windows_service::{
    define_windows_service,
    service::{
        ServiceControl, ServiceControlAccept, ServiceExitCode, ServiceState, ServiceStatus, ServiceType,
    },
    service_control_handler::{self, ServiceControlHandlerResult, ServiceStatusHandle},
    service_dispatcher,
};

use super::{Cli, Command};
use crate::{
    exit::Exit,
    exit_mapping::exit_code_of,
    serve::{self, AgentArgs},
    signals,
    telemetry::output,
};

/// How long the SCM should wait for the service to stop. Covers the drain plus a margin.
const STOP_WITHIN: Duration = Duration::from_secs(150);

/// Reports status to the SCM. It is static because the control handler also needs it.
static STATUS: OnceLock<ServiceStatusHandle> = OnceLock::new();

define_windows_service!(main_of_manager, run_as_service);

/// Runs an agent until it stops: as a service if `--service` is set, and in the foreground otherwise.
pub(super) fn run_agent(args: &AgentArgs) -> anyhow::Result<()> {
    if let Some(path) = &args.log_file {
        output::write_to(path).with_context(|| format!("failed to open log file `{}`", path.display()))?;
    }
    let Some(name) = &args.service else { return serve::agent(args) };
    service_dispatcher::start(name, main_of_manager)
        .context("--service can only be used when the Windows Service Control Manager starts the process")
}

/// The service entry point, called on a thread of the SCM. Parses the process's arguments, not the service's.
fn run_as_service(_arguments: Vec<OsString>) {
    let Ok(Cli { command: Command::Agent(agent), .. }) = Cli::try_parse_from(env::args_os()) else { return };
    let name = agent.run.service.clone().unwrap_or_default();
    if let Err(error) = service_control_handler::register(&name, control).map(|handle| STATUS.set(handle)) {
        output::last_words(&format!("failed to register with the Service Control Manager: {error}"));
        process::exit(Exit::Failed as i32);
    }
    tell(ServiceState::Running, ServiceExitCode::NO_ERROR);
    let ended = serve::agent(&agent.run);
    let exit = ended.as_ref().err().map_or(Exit::Done, exit_code_of);
    if let Err(error) = ended {
        output::last_words(&format!("error: {error:#}"));
    }
    match exit {
        Exit::Done => tell(ServiceState::Stopped, ServiceExitCode::NO_ERROR),
        // A restart would fail the same way, so stay stopped until an administrator intervenes.
        Exit::Usage | Exit::Refused => {
            tell(ServiceState::Stopped, ServiceExitCode::ServiceSpecific(exit as u32));
        }
        // Exit without reporting a status, so that the SCM restarts the service.
        exit => process::exit(exit as i32),
    }
}

fn control(control: ServiceControl) -> ServiceControlHandlerResult {
    match control {
        ServiceControl::Interrogate => {}
        ServiceControl::Stop => {
            tell(ServiceState::StopPending, ServiceExitCode::NO_ERROR);
            signals::told_by_service(signals::End::Drained);
        }
        // At shutdown, Windows kills services after a few seconds, which is too short for a drain.
        ServiceControl::Shutdown => {
            tell(ServiceState::StopPending, ServiceExitCode::NO_ERROR);
            signals::told_by_service(signals::End::AtOnce);
        }
        _ => return ServiceControlHandlerResult::NotImplemented,
    }
    ServiceControlHandlerResult::NoError
}

fn tell(state: ServiceState, exit_code: ServiceExitCode) {
    let running = state == ServiceState::Running;
    let accepted = ServiceControlAccept::STOP | ServiceControlAccept::SHUTDOWN;
    let status = ServiceStatus {
        service_type: ServiceType::OWN_PROCESS,
        current_state: state,
        controls_accepted: if running { accepted } else { ServiceControlAccept::empty() },
        exit_code,
        checkpoint: 0,
        wait_hint: if state == ServiceState::StopPending { STOP_WITHIN } else { Duration::ZERO },
        process_id: None,
    };
    if let Some(Err(error)) = STATUS.get().map(|handle| handle.set_service_status(status)) {
        tracing::error!(%error, "failed to report status to the Service Control Manager");
    }
}
