//! `warren gateway`: runs a gateway, or one of its maintenance operations.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use axum::Router;
use serde::Serialize;
use serde_json::json;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use warren_core::condition::{Condition, ConditionKind, ConditionSet};
use warren_fs::path_owner::{become_owner, find_owner};
use warren_gateway::{
    Gateway, GatewayConfig, GatewayInfo,
    config::{GatewayOverrides, StoreLocation},
};
use warren_net::drain::ReadinessProbes;
use warren_terminal::{
    exit::CliError,
    files::absolute,
    output::{self, OutputFormat},
    ready_file, runtime,
    signals::ShutdownSignals,
};

use self::key_rotation::KeyOperation;
use super::{
    GatewayArgs, GatewaySettings,
    data_dir_lock::DataDirLock,
    hot_restart::{self, HotRestart, Server},
    remove_ready_file,
};
use crate::{
    serve::{
        metrics_server::{MetricsServer, MetricsState},
        process_limits,
    },
    telemetry::{Telemetry, TelemetryOptions, otlp},
};

mod import_export;
mod key_rotation;

const STARTING: &str = "the gateway is starting";

/// The contents of the ready file. Scripts depend on these field names.
#[derive(Debug, Serialize)]
struct GatewayReadyFile {
    id: String,
    listen: SocketAddr,
    metrics: Option<SocketAddr>,
    url: String,
    ca: PathBuf,
    token: PathBuf,
}

/// What one invocation of `warren gateway` does.
#[derive(Debug, Clone, Copy)]
enum Operation<'a> {
    DumpConfig,
    Export(&'a Path),
    Import(&'a Path),
    Maintain(Maintenance<'a>),
    Serve,
}

/// An operation that runs in place of the gateway, as the same user.
#[derive(Debug, Clone, Copy)]
enum Maintenance<'a> {
    NewAdminToken,
    AcceptRestore,
    MoveStoreFrom(&'a Path),
    CheckStore,
    Keys(KeyOperation<'a>),
}

impl<'a> Operation<'a> {
    /// Returns the operation that the flags request. If they request several, the first one here
    /// wins.
    fn from_args(args: &'a GatewayArgs) -> Self {
        if args.dump_config {
            Self::DumpConfig
        } else if let Some(file) = &args.export {
            Self::Export(file)
        } else if let Some(file) = &args.import {
            Self::Import(file)
        } else if args.new_admin_token {
            Self::Maintain(Maintenance::NewAdminToken)
        } else if args.accept_restore {
            Self::Maintain(Maintenance::AcceptRestore)
        } else if let Some(file) = &args.move_from {
            Self::Maintain(Maintenance::MoveStoreFrom(file))
        } else if args.check_store {
            Self::Maintain(Maintenance::CheckStore)
        } else if let Some(operation) = KeyOperation::from_args(&args.keys) {
            Self::Maintain(Maintenance::Keys(operation))
        } else {
            Self::Serve
        }
    }
}

/// The parts of a serving process that exist before its gateway does.
struct ServerProcess {
    ready_file: Option<PathBuf>,
    restart: HotRestart,
    signals: ShutdownSignals,
    telemetry: Telemetry,
}

/// Runs a gateway until it has drained or is stopped.
pub fn run(args: &GatewayArgs, format: OutputFormat) -> anyhow::Result<()> {
    hot_restart::run_detached(
        || load_config(args),
        |config| run_with_config(args, config, format),
    )
}

fn run_with_config(
    args: &GatewayArgs,
    config: GatewayConfig,
    format: OutputFormat,
) -> anyhow::Result<()> {
    match Operation::from_args(args) {
        Operation::DumpConfig => output::print(&config.dump()),
        Operation::Export(file) => {
            import_export::export(&config.store, state_path(&config)?, file, format)
        }
        Operation::Import(file) => {
            import_export::import(&config.store, state_path(&config)?, file, format)
        }
        Operation::Maintain(maintenance) => {
            become_owner(state_path(&config)?)?;
            runtime::run_server(
                config.threads,
                run_maintenance(maintenance, &config, format),
            )
        }
        Operation::Serve => {
            become_owner(state_path(&config)?)?;
            runtime::run_server(config.threads, serve(args, config))
        }
    }
}

/// Returns the path whose owner the process runs as: the user who controls the gateway's state.
/// That is the data directory, or else the SQLite store if no such user controls the directory.
fn state_path(config: &GatewayConfig) -> anyhow::Result<&Path> {
    match &config.store {
        StoreLocation::Sqlite(file) if find_owner(&config.data_dir)?.is_none() => Ok(file),
        _ => Ok(&config.data_dir),
    }
}

fn load_config(args: &GatewayArgs) -> anyhow::Result<GatewayConfig> {
    let overrides = overrides(&args.settings)?.with(json!({
        "ready_file": args.ready_file,
        "apply.file": args.apply,
        "apply.prune": args.apply_prune.then_some(true),
    }));

    // The config file's owner can make it name any file.
    if let Some(path) = args.config.as_deref() {
        become_owner(path)?;
    }
    Ok(GatewayConfig::load(args.config.as_deref(), &overrides)?)
}

async fn serve(args: &GatewayArgs, config: GatewayConfig) -> anyhow::Result<()> {
    let mut process = start_process(args, &config).await?;

    let (conditions, conditions_rx) = watch::channel(not_accepting(STARTING));
    let probes = ReadinessProbes::default();
    let metrics_server = start_metrics(&config, &process, conditions_rx, &probes)?;
    let metrics = metrics_server.as_ref().map(|server| server.address);

    // Lock first, so that no migration changes the store under a gateway that is still draining.
    let is_first_generation = process.restart.generation().is_none();
    if is_first_generation && !lock_data_dir(&config, &conditions, &process.signals.drain).await? {
        return Ok(());
    }

    let (tracer, exporter) = otlp::init();
    let building = Gateway::build(
        config,
        tracer,
        process.restart.listeners(),
        process.restart.generation(),
    );
    let gateway = tokio::select! {
        built = building => built?,
        () = process.signals.drain.cancelled() => return Ok(()),
    };
    process.telemetry.set_group_metrics(gateway.group_metrics());
    let gateway = gateway.with_readiness_probes(probes);

    let server = Server::Gateway(gateway.handover());
    process.restart.wait_for_release().await?;
    process.restart.take_over(&server).await?;

    let running = run_until_stopped(process, gateway, server, conditions, exporter, metrics);
    Box::pin(running).await
}

/// Sets up telemetry, signals, process limits and hot restarts, and removes a stale ready file.
async fn start_process(
    args: &GatewayArgs,
    config: &GatewayConfig,
) -> anyhow::Result<ServerProcess> {
    let telemetry = Telemetry::start(TelemetryOptions {
        log_filter: &config.log.filter,
        log_format: config.log.format,
        log_buffer: None,
        limits_log_rate: false,
        has_metrics: config.metrics.is_some(),
        data_dir: &config.data_dir,
    })?;
    let signals = ShutdownSignals::listen()?;
    process_limits::raise_open_files();
    process_limits::keep_memory_private();

    let restart = HotRestart::start(config.data_dir.clone(), config.store.to_string()).await?;
    if args.stop_with_stdin {
        restart.stop_with_stdin(&signals)?;
    }

    let ready_file = config.ready_file.clone();
    if restart.generation().is_none() {
        remove_ready_file(ready_file.as_deref())?;
    }

    Ok(ServerProcess {
        ready_file,
        restart,
        signals,
        telemetry,
    })
}

/// Starts the metrics server, if the config has an address for it.
fn start_metrics(
    config: &GatewayConfig,
    process: &ServerProcess,
    conditions: watch::Receiver<ConditionSet>,
    probes: &ReadinessProbes,
) -> anyhow::Result<Option<MetricsServer>> {
    let Some(address) = config.metrics else {
        return Ok(None);
    };

    let state = MetricsState {
        telemetry: process.telemetry.clone(),
        conditions,
        probes: probes.clone(),
        restart: process.restart.status(),
    };
    let listeners = process.restart.listeners();
    let proxies = Some(config.trusted_proxies.clone());
    MetricsServer::start(listeners, address, state, Router::new(), proxies).map(Some)
}

/// Runs the gateway to its end, and then flushes its spans. Once it is serving, announces that and
/// accepts hot restarts.
async fn run_until_stopped(
    process: ServerProcess,
    gateway: Gateway,
    server: Server,
    conditions: watch::Sender<ConditionSet>,
    exporter: Option<otlp::SpanExporter>,
    metrics: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let ServerProcess {
        telemetry,
        signals,
        restart,
        ready_file,
    } = process;
    let stop = signals.stop.clone();

    let info = GatewayReadyFile::new(&gateway, metrics);
    let attributes = [("service.instance.id", info.id.clone())];
    let exporter = exporter.map(|exporter| exporter.start("warren-gateway", attributes));

    let mut readiness = gateway.readiness();
    let _conditions_task = AbortOnDropHandle::new(tokio::spawn(forward_conditions(
        gateway.watch_conditions(),
        conditions,
    )));

    let running = gateway.run(signals.drain.clone(), signals.stop);
    tokio::pin!(running);
    let is_serving = tokio::select! {
        _ = &mut running => false,
        _ = readiness.wait_for(|is_serving| *is_serving) => true,
    };
    if is_serving {
        restart.notify_started();
        let _restart_task = restart.serve(server, telemetry, signals.drain, stop.clone());
        run_with_ready_file(running, ready_file.as_deref(), &info).await?;
    }

    if let Some(exporter) = exporter {
        exporter.shutdown(&stop).await;
    }
    Ok(())
}

async fn run_maintenance(
    maintenance: Maintenance<'_>,
    config: &GatewayConfig,
    format: OutputFormat,
) -> anyhow::Result<()> {
    match maintenance {
        Maintenance::NewAdminToken => {
            let path = warren_gateway::setup::reset_admin_token(config).await?;
            output::print_stderr(
                "Created a new token for user `admin`. The previous token is no longer valid.",
            );
            output::print(&format!("{}\n", absolute(path).display()))?;
        }
        Maintenance::AcceptRestore => import_export::accept_restore(&config.store).await?,
        Maintenance::MoveStoreFrom(file) => {
            Box::pin(warren_gateway::setup::move_store(config, file)).await?;
            output::print_stderr("Moved the store. Restart the gateway to use the new one.");
            Box::pin(warren_gateway::setup::check_store(config)).await?;
        }
        Maintenance::CheckStore => {
            Box::pin(warren_gateway::setup::check_store(config)).await?;
        }
        Maintenance::Keys(operation) => operation.run(config, format).await?,
    }

    Ok(())
}

/// Locks the data directory until the exit. Returns `false` if a drain starts first.
async fn lock_data_dir(
    config: &GatewayConfig,
    conditions: &watch::Sender<ConditionSet>,
    drain: &CancellationToken,
) -> anyhow::Result<bool> {
    let locking = DataDirLock::acquire(&config.data_dir, config.drain_timeout, |detail| {
        conditions.send_replace(not_accepting(detail));
    });
    let Some(lock) = drain.run_until_cancelled(locking).await else {
        return Ok(false);
    };

    lock?.hold_until_exit();
    conditions.send_replace(not_accepting(STARTING));
    Ok(true)
}

fn not_accepting(detail: &str) -> ConditionSet {
    ConditionSet::from_iter([Condition::new(ConditionKind::NotAccepting, detail)])
}

/// Drives the `running` gateway to its end, and writes the ready file meanwhile.
async fn run_with_ready_file(
    mut running: impl Future + Unpin,
    path: Option<&Path>,
    info: &GatewayReadyFile,
) -> anyhow::Result<()> {
    let announce = async {
        match path {
            Some(path) => ready_file::write_when_possible(path, info).await,
            None => Ok(()),
        }
    };

    tokio::select! {
        _ = &mut running => {}
        written = announce => {
            written?;
            running.await;
        }
    }
    Ok(())
}

/// Copies the gateway's conditions to the channel of the metrics server, which started before the
/// gateway.
async fn forward_conditions(
    mut from: watch::Receiver<ConditionSet>,
    to: watch::Sender<ConditionSet>,
) {
    from.mark_changed();
    while from.changed().await.is_ok() {
        to.send_replace(from.borrow_and_update().clone());
    }
}

impl GatewayReadyFile {
    fn new(gateway: &Gateway, metrics: Option<SocketAddr>) -> Self {
        let GatewayInfo {
            id,
            listen,
            url,
            ca_path,
            token_path,
        } = gateway.info().clone();
        let id = id.to_string();
        let url = url.to_string();
        Self {
            id,
            listen,
            metrics,
            url,
            ca: absolute(ca_path),
            token: absolute(token_path),
        }
    }
}

/// Reads a secret from an environment variable, treating an empty value as unset.
fn secret_from_env(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|text| !text.is_empty())
}

/// Fails if the `--store` flag contains a password. A password in `WARREN_STORE` is allowed, so a
/// value that equals that variable is accepted.
fn reject_password_in_store_flag(args: &GatewaySettings) -> Result<(), CliError> {
    let Some(text) = args.store.as_deref() else {
        return Ok(());
    };
    if secret_from_env("WARREN_STORE").as_deref() == Some(text) {
        return Ok(());
    }

    match text.parse() {
        Ok(StoreLocation::Postgres(url)) if url.has_password() => Err(CliError::usage(
            "--store must not contain a password, because other users can see command lines; use \
             --store-password-file, WARREN_STORE_PASSWORD or WARREN_STORE instead",
        )),
        _ => Ok(()),
    }
}

/// Returns the settings from flags and environment variables.
pub fn overrides(args: &GatewaySettings) -> Result<GatewayOverrides, CliError> {
    reject_password_in_store_flag(args)?;
    Ok(GatewayOverrides {
        store_password: secret_from_env("WARREN_STORE_PASSWORD"),
        // The key has no flag, because other users can read command lines.
        operator_key: secret_from_env("WARREN_OPERATOR_KEY"),
        kubernetes_api_server: warren_net::kubernetes::api_server_from_env(),
        ..GatewayOverrides::default().with(args)
    })
}
