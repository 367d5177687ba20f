//! Manages the agent's service through the Windows Service Control Manager.

use std::{ffi::OsString, io, time::Duration};

use anyhow::Context;
use tokio::time::{Instant, sleep};
use warren_terminal::exit::{CliError, Exit};
use windows_service::{
    Error,
    service::{
        Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceErrorControl,
        ServiceExitCode, ServiceFailureActions, ServiceFailureResetPeriod, ServiceInfo,
        ServiceStartType, ServiceState, ServiceStatus, ServiceType,
    },
    service_manager::{ServiceManager, ServiceManagerAccess},
};

use super::paths::{BINARY_PATH, InstallPaths};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the service to stop. Covers the drain plus a margin.
const STOP_TIMEOUT: Duration = Duration::from_secs(150);
const RESTART_DELAY: Duration = Duration::from_secs(5);
const ERROR_SERVICE_DOES_NOT_EXIST: i32 = 1060;
const ERROR_SERVICE_NOT_ACTIVE: i32 = 1062;
const ERROR_ACCESS_DENIED: i32 = 5;

/// Opens the service, or returns `None` if it does not exist.
pub(super) fn open_service(paths: &InstallPaths) -> anyhow::Result<Option<Service>> {
    let access = ServiceAccess::QUERY_STATUS
        | ServiceAccess::CHANGE_CONFIG
        | ServiceAccess::START
        | ServiceAccess::STOP
        | ServiceAccess::DELETE;
    match manager()?.open_service(paths.service(), access) {
        Ok(service) => Ok(Some(service)),
        Err(error) if os_error_code(&error) == Some(ERROR_SERVICE_DOES_NOT_EXIST) => Ok(None),
        Err(error) => Err(explain_error(error)),
    }
}

pub(super) fn register(paths: &InstallPaths) -> anyhow::Result<()> {
    let info = info(paths);
    let service = match open_service(paths)? {
        Some(service) => {
            service.change_config(&info).map_err(explain_error)?;
            service
        }
        None => {
            let access = ServiceAccess::CHANGE_CONFIG | ServiceAccess::START;
            manager()?
                .create_service(&info, access)
                .map_err(explain_error)?
        }
    };
    service.set_description("Connects private services at this site to a Warren gateway")?;

    let restart = ServiceAction {
        action_type: ServiceActionType::Restart,
        delay: RESTART_DELAY,
    };
    let actions = ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::After(Duration::from_secs(60)),
        reboot_msg: None,
        command: None,
        actions: Some(vec![restart]),
    };

    service
        .update_failure_actions(actions)
        .context("failed to configure automatic restart for the service")
}

/// Stops the service and waits until it has drained and exited. Does nothing if it is not installed
/// or not running.
pub(super) async fn stop(paths: &InstallPaths) -> anyhow::Result<()> {
    let Some(service) = open_service(paths)? else {
        return Ok(());
    };

    match service.stop() {
        Ok(_) => {}
        Err(error) if os_error_code(&error) == Some(ERROR_SERVICE_NOT_ACTIVE) => return Ok(()),
        Err(error) => return Err(explain_error(error)),
    }

    let deadline = Instant::now() + STOP_TIMEOUT;
    while service.query_status()?.current_state != ServiceState::Stopped {
        anyhow::ensure!(
            Instant::now() < deadline,
            "the service did not stop within {}s",
            STOP_TIMEOUT.as_secs()
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn start(paths: &InstallPaths) -> anyhow::Result<()> {
    let service = open_service(paths)?.context("the service is not installed")?;
    service.start::<OsString>(&[]).map_err(explain_error)
}

pub(super) fn status(paths: &InstallPaths) -> anyhow::Result<ServiceStatus> {
    Ok(open_service(paths)?
        .context("the service is not installed")?
        .query_status()?)
}

/// Returns the exit code of an agent that has stopped and will not be restarted.
pub(super) fn permanent_exit_code(status: &ServiceStatus) -> Option<Exit> {
    match status.exit_code {
        _ if status.current_state != ServiceState::Stopped => None,
        // The service is restarted after any other exit code.
        ServiceExitCode::ServiceSpecific(2) => Some(Exit::Usage),
        ServiceExitCode::ServiceSpecific(3) => Some(Exit::Refused),
        _ => None,
    }
}

pub(super) fn unregister(paths: &InstallPaths) -> anyhow::Result<()> {
    open_service(paths)?.map_or(Ok(()), |service| service.delete().map_err(explain_error))
}

fn info(paths: &InstallPaths) -> ServiceInfo {
    let arguments = [
        ("--config", paths.config()),
        ("--ready-file", paths.ready_file()),
        ("--log-file", paths.log()),
        ("--service", paths.service().into()),
    ];
    let launch = arguments
        .into_iter()
        .flat_map(|(flag, value)| [flag.into(), value.into_os_string()]);
    ServiceInfo {
        name: paths.service().into(),
        display_name: format!("Warren {}", paths.service()).into(),
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        executable_path: BINARY_PATH.into(),
        launch_arguments: std::iter::once(OsString::from("agent"))
            .chain(launch)
            .collect(),
        dependencies: Vec::new(),
        account_name: Some(paths.account().into()),
        account_password: None,
    }
}

fn manager() -> anyhow::Result<ServiceManager> {
    let access = ServiceManagerAccess::CONNECT | ServiceManagerAccess::CREATE_SERVICE;
    ServiceManager::local_computer(None::<&str>, access).map_err(explain_error)
}

fn explain_error(error: Error) -> anyhow::Error {
    if os_error_code(&error) == Some(ERROR_ACCESS_DENIED) {
        return CliError::refused("this command must be run as administrator").into();
    }
    error.into()
}

fn os_error_code(error: &Error) -> Option<i32> {
    match error {
        Error::Winapi(error) => io::Error::raw_os_error(error),
        _ => None,
    }
}
