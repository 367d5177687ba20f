//! Runs an agent under the Windows Service Control Manager (SCM): reports its status, and drains it
//! when the service is stopped.

use std::{env, ffi::OsString, process, sync::OnceLock, time::Duration};

use anyhow::Context;
use clap::Parser;
use warren_process::{
    serve::{self, AgentArgs},
    telemetry::log_file,
};
use warren_terminal::{exit::Exit, signals};
use windows_service::{
    define_windows_service,
    service::{
        ServiceControl, ServiceControlAccept, ServiceExitCode, ServiceState, ServiceStatus,
        ServiceType,
    },
    service_control_handler::{self, ServiceControlHandlerResult, ServiceStatusHandle},
    service_dispatcher,
};

use super::{Cli, CliCommand};
use crate::exit_mapping::exit_code_of;

/// How long the Service Control Manager should wait for the service to stop. Covers the drain plus
/// a margin.
const STOP_TIMEOUT: Duration = Duration::from_secs(150);

/// The handle for reporting status to the Service Control Manager. It is static because the control
/// handler also needs it.
static STATUS_HANDLE: OnceLock<ServiceStatusHandle> = OnceLock::new();

define_windows_service!(ffi_service_main, service_main);

/// Runs an agent until it stops: as a service if `--service` is set, and in the foreground
/// otherwise.
pub(super) fn run_agent(args: &AgentArgs) -> anyhow::Result<()> {
    if let Some(path) = &args.log_file {
        log_file::redirect_to(path)
            .with_context(|| format!("failed to open log file `{}`", path.display()))?;
    }
    let Some(name) = &args.service else {
        return serve::agent(args);
    };
    service_dispatcher::start(name, ffi_service_main).context(
        "--service can only be used when the Windows Service Control Manager starts the process",
    )
}

/// The service entry point, which the Service Control Manager calls on its own thread. Ignores
/// `_arguments` and parses the process's command line instead.
fn service_main(_arguments: Vec<OsString>) {
    let Ok(Cli {
        command: CliCommand::Agent(agent),
        ..
    }) = Cli::try_parse_from(env::args_os())
    else {
        return;
    };

    let name = agent.run.service.clone().unwrap_or_default();
    if let Err(error) = service_control_handler::register(&name, handle_control)
        .map(|handle| STATUS_HANDLE.set(handle))
    {
        log_file::write_fatal_error(&format!(
            "failed to register with the Service Control Manager: {error}"
        ));
        process::exit(Exit::Failed as i32);
    }

    report_status(ServiceState::Running, ServiceExitCode::NO_ERROR);
    let result = serve::agent(&agent.run);
    let exit = result.as_ref().err().map_or(Exit::Success, exit_code_of);
    if let Err(error) = result {
        log_file::write_fatal_error(&format!("error: {error:#}"));
    }

    match exit {
        Exit::Success => report_status(ServiceState::Stopped, ServiceExitCode::NO_ERROR),
        // A restart would fail the same way, so stay stopped until an administrator intervenes.
        Exit::Usage | Exit::Refused => {
            report_status(
                ServiceState::Stopped,
                ServiceExitCode::ServiceSpecific(exit as u32),
            );
        }
        // Exit without reporting a status, so that the SCM restarts the service.
        exit => process::exit(exit as i32),
    }
}

fn handle_control(control: ServiceControl) -> ServiceControlHandlerResult {
    match control {
        ServiceControl::Interrogate => {}
        ServiceControl::Stop => {
            report_status(ServiceState::StopPending, ServiceExitCode::NO_ERROR);
            signals::request_shutdown(signals::ShutdownMode::Drain);
        }
        // At shutdown, Windows kills services after a few seconds, which is too short for a drain.
        ServiceControl::Shutdown => {
            report_status(ServiceState::StopPending, ServiceExitCode::NO_ERROR);
            signals::request_shutdown(signals::ShutdownMode::Immediate);
        }
        _ => return ServiceControlHandlerResult::NotImplemented,
    }
    ServiceControlHandlerResult::NoError
}

fn report_status(state: ServiceState, exit_code: ServiceExitCode) {
    let running = state == ServiceState::Running;
    let accepted = ServiceControlAccept::STOP | ServiceControlAccept::SHUTDOWN;
    let status = ServiceStatus {
        service_type: ServiceType::OWN_PROCESS,
        current_state: state,
        controls_accepted: if running {
            accepted
        } else {
            ServiceControlAccept::empty()
        },
        exit_code,
        checkpoint: 0,
        wait_hint: if state == ServiceState::StopPending {
            STOP_TIMEOUT
        } else {
            Duration::ZERO
        },
        process_id: None,
    };

    if let Some(Err(error)) = STATUS_HANDLE
        .get()
        .map(|handle| handle.set_service_status(status))
    {
        tracing::error!(%error, "failed to report status to the Service Control Manager");
    }
}
