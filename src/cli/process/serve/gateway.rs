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
    if args.dump_config {
        return output::print(&config.dump());
    }

    // The process runs as the user who controls the gateway's state. That is the data directory,
    // or else the SQLite store if no such user controls the directory.
    let state_path = match &config.store {
        StoreLocation::Sqlite(file) if find_owner(&config.data_dir)?.is_none() => file,
        _ => &config.data_dir,
    };
    if let Some(file) = &args.export {
        return import_export::export(&config.store, state_path, file, format);
    }
    if let Some(file) = &args.import {
        return import_export::import(&config.store, state_path, file, format);
    }

    become_owner(state_path)?;
    runtime::run_server(config.threads, serve(args, config, format))
}

fn load_config(args: &GatewayArgs) -> anyhow::Result<GatewayConfig> {
    let overrides = overrides(&args.settings)?.with(json!({
        "ready_file": args.ready_file,
        "apply.file": args.apply,
        "apply.prune": args.apply_prune.then_some(true),
    }));

    // Whoever controls the config file chooses the files that it names.
    if let Some(path) = args.config.as_deref() {
        become_owner(path)?;
    }
    Ok(GatewayConfig::load(args.config.as_deref(), &overrides)?)
}

async fn serve(
    args: &GatewayArgs,
    config: GatewayConfig,
    format: OutputFormat,
) -> anyhow::Result<()> {
    if run_maintenance(args, &config, format).await? {
        return Ok(());
    }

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

    let mut restart = HotRestart::start(config.data_dir.clone(), config.store.to_string()).await?;
    let generation = restart.generation();
    if args.stop_with_stdin {
        restart.stop_with_stdin(&signals)?;
    }

    let ready_file = config.ready_file.clone();
    if generation.is_none() {
        remove_ready_file(ready_file.as_deref())?;
    }

    let (conditions, conditions_rx) = watch::channel(not_accepting(STARTING));
    let probes = ReadinessProbes::default();
    let metrics_state = MetricsState {
        telemetry: telemetry.clone(),
        conditions: conditions_rx,
        probes: probes.clone(),
        restart: restart.status(),
    };

    let proxies = Some(config.trusted_proxies.clone());
    let metrics_server = config
        .metrics
        .map(|address| {
            MetricsServer::start(
                restart.listeners(),
                address,
                metrics_state,
                Router::new(),
                proxies,
            )
        })
        .transpose()?;
    let metrics = metrics_server.as_ref().map(|server| server.address);

    // Lock first, so that no migration changes the store under a gateway that is still draining.
    if generation.is_none() && !lock_data_dir(&config, &conditions, &signals.drain).await? {
        return Ok(());
    }

    let (tracer, exporter) = otlp::init();
    let stop = signals.stop.clone();
    let gateway = tokio::select! {
        built = Gateway::build(config, tracer, restart.listeners(), generation) => built?,
        () = signals.drain.cancelled() => return Ok(()),
    };

    telemetry.set_group_metrics(gateway.group_metrics());
    let gateway = gateway.with_readiness_probes(probes);
    let server = Server::Gateway(gateway.handover());
    restart.wait_for_release().await?;
    restart.take_over(&server).await?;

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

/// Runs the maintenance operation that the flags request. Returns `false` if they request none.
async fn run_maintenance(
    args: &GatewayArgs,
    config: &GatewayConfig,
    format: OutputFormat,
) -> anyhow::Result<bool> {
    if args.new_admin_token {
        let path = warren_gateway::setup::reset_admin_token(config).await?;
        output::print_stderr(
            "Created a new token for user `admin`. The previous token is no longer valid.",
        );
        output::print(&format!("{}\n", absolute(path).display()))?;
        return Ok(true);
    }

    if args.accept_restore {
        import_export::accept_restore(&config.store).await?;
        return Ok(true);
    }

    if let Some(file) = &args.move_from {
        Box::pin(warren_gateway::setup::move_store(config, file)).await?;
        output::print_stderr("Moved the store. Restart the gateway to use the new one.");
    }
    if args.check_store || args.move_from.is_some() {
        Box::pin(warren_gateway::setup::check_store(config)).await?;
        return Ok(true);
    }

    key_rotation::run_if_requested(&args.keys, config, format).await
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
