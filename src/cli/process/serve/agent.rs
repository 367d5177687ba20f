//! `warren agent`: runs an agent.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use serde::Serialize;
use serde_json::json;
use tokio::{sync::watch, time::timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use warren_agent::{Agent, AgentInfo, LogBuffer, ProcessHooks, StatusSource, UplinkStatus};
use warren_agent_config::{AgentConfig, ConfigOverrides, ProxyUrl, ReloadableConfig};
use warren_core::condition::ConditionKind;
use warren_fs::path_owner::become_owner;
use warren_net::{conditions::ProcessConditions, dial::proxy_env, drain::ReadinessProbes, offload};
use warren_terminal::{
    output, ready_file, runtime, signals::ShutdownSignals, value_parsers::nonempty_env_var,
};

use super::{
    AgentArgs, SiteArgs,
    data_dir_lock::DataDirLock,
    hot_restart::{self, HotRestart, Server},
    remove_ready_file,
};
use crate::{
    serve::{
        metrics_server::{MetricsServer, MetricsState},
        process_limits, status_page,
    },
    telemetry::{Telemetry, TelemetryOptions, otlp},
};

/// How long an agent may have no tunnel before its ready file is removed.
const NOT_READY_DELAY: Duration = Duration::from_secs(5);
/// The detail of the condition that an agent has until its first tunnel.
const STARTING: &str = "the agent is starting";

/// The contents of the ready file. Scripts depend on these field names.
#[derive(Debug, Serialize)]
struct AgentReadyFile {
    id: String,
    /// The group's name.
    group: String,
    group_id: String,
    /// The `host:port` at which other agents reach this one.
    peer: String,
    metrics: Option<SocketAddr>,
}

/// Runs an agent until it has drained or is stopped.
pub fn run(args: &AgentArgs) -> anyhow::Result<()> {
    let result = hot_restart::run_detached(
        || load_agent_config(args),
        |config| run_with_config(args, config),
    );

    #[cfg(target_os = "linux")]
    if let Err(error) = &result {
        super::systemd_status::publish_failure(error);
    }
    result
}

/// Loads the config, after switching to the current release and to the file's owner.
fn load_agent_config(args: &AgentArgs) -> anyhow::Result<AgentConfig> {
    hot_restart::run_current_release(args)?;

    // The config file's owner can make it name any file.
    if let Some(path) = args.config.as_deref() {
        become_owner(path)?;
    }
    Ok(AgentConfig::load(args.config.as_deref(), overrides(args))?)
}

fn run_with_config(args: &AgentArgs, config: AgentConfig) -> anyhow::Result<()> {
    if args.dump_config {
        return output::print(&config.dump());
    }
    become_owner(&config.data_dir)?;
    let swept = CancellationToken::new();
    runtime::run_server(config.threads, serve(args, config, swept.clone()))?;
    if swept.is_cancelled() {
        restart()
    } else {
        Ok(())
    }
}

/// Replaces this process with a new one, which enrolls as a new agent.
#[cfg(unix)]
fn restart() -> anyhow::Result<()> {
    use std::{env, os::unix::process::CommandExt, process::Command};
    let mut command = Command::new(env::current_exe()?);
    let error = command
        .args(env::args_os().skip(1))
        .env_remove(hot_restart::ENVIRONMENT_VARIABLE)
        .exec();
    Err(anyhow::Error::new(error)
        .context("failed to restart the agent; start it again to enroll it"))
}

/// Fails, so that the service manager starts a new process, which enrolls as a new agent.
#[cfg(not(unix))]
fn restart() -> anyhow::Result<()> {
    anyhow::bail!("this ephemeral agent was removed from its group; start it again to enroll it")
}

/// Runs the agent. Cancels `swept` if it stopped in order to enroll again.
async fn serve(
    args: &AgentArgs,
    mut config: AgentConfig,
    swept: CancellationToken,
) -> anyhow::Result<()> {
    let logs = LogBuffer::default();
    let telemetry = start_telemetry(&config, &logs)?;
    let signals = ShutdownSignals::listen_with_reload()?;
    process_limits::raise_open_files();
    process_limits::keep_memory_private();

    let mut restart = HotRestart::start(config.data_dir.clone(), String::new()).await?;
    let is_successor = restart.generation().is_some();
    if args.stop_with_stdin {
        restart.stop_with_stdin(&signals)?;
    }
    if !is_successor {
        remove_ready_file(args.ready_file.as_deref())?;
    }

    let conditions = ProcessConditions::default();
    conditions.raise(ConditionKind::NoTunnel, STARTING);
    let site = StatusSource::new(&config, conditions.subscribe());
    let metrics_state = MetricsState {
        telemetry: telemetry.clone(),
        conditions: conditions.subscribe(),
        probes: ReadinessProbes::default(),
        restart: restart.status(),
    };

    let metrics_server = start_metrics(config.metrics, &restart, &metrics_state, &site)?;
    let metrics = metrics_server.as_ref().map(|server| server.address);
    config.metrics_bound = metrics;
    config.update_obstacle = restart.update_obstacle();

    if !is_successor && !lock_data_dir(&config, &conditions, &signals.drain).await? {
        return Ok(());
    }

    #[cfg(target_os = "linux")]
    let _diagnostics_task = crate::serve::metrics_server::diagnostics::serve(
        &config.data_dir,
        metrics_state,
        site.clone(),
        logs.clone(),
    )?;
    #[cfg(target_os = "linux")]
    let _systemd_status_task = super::systemd_status::publish(site.clone(), restart.status());

    // Enrollment may wait for a gateway or an approval for as long as it takes, which must not hold
    // up a boot.
    restart.notify_started();

    let (tracer, exporter) = otlp::init();
    let agent_name = config.name.clone();
    let stop = signals.stop.clone();
    let hooks = ProcessHooks {
        log_buffer: logs,
        conditions,
        listeners: restart.listeners().clone(),
        takeover: restart.wait_for_release().await?,
    };
    let agent = tokio::select! {
        built = Agent::build_with_hooks(config, tracer, hooks) => built?,
        // The agent is still waiting for a gateway or for approval, so there is nothing to drain.
        () = signals.drain.cancelled() => return Ok(()),
    };

    let _swept_task = stop_when_swept(&agent, swept, stop.clone());

    site.attach(agent.status_reader());
    let exporter = exporter
        .map(|exporter| exporter.start("warren-agent", otlp_attributes(agent.info(), &agent_name)));
    let _filter_task =
        reload_log_filter_on_change(agent.watch_reloadable_config(), telemetry.clone());

    let ready = agent.wait_until_ready();
    let state = agent.watch_uplink();
    let server = Server::Agent(agent.handover());
    let mut running = agent.run(signals.drain.clone(), signals.stop, signals.reload);
    tokio::select! {
        biased;
        taken_over = restart.take_over(&server) => taken_over?,
        () = &mut running => return Ok(()),
    }

    let _restart_task = restart.serve(server, telemetry, signals.drain, stop.clone());
    let info = tokio::select! {
        () = &mut running => None,
        info = ready => Some(AgentReadyFile::new(info, metrics)),
    };
    if let Some(info) = info {
        announce_and_run(&mut running, &info, args.ready_file.as_deref(), state).await?;
    }

    if let Some(exporter) = exporter {
        exporter.shutdown(&stop).await;
    }
    Ok(())
}

fn start_telemetry(config: &AgentConfig, logs: &LogBuffer) -> anyhow::Result<Telemetry> {
    // The diagnostics socket serves metrics too.
    let has_metrics = config.metrics.is_some() || cfg!(target_os = "linux");
    let telemetry = Telemetry::start(TelemetryOptions {
        log_filter: &config.reloadable.log_filter,
        log_format: config.log.format,
        log_buffer: Some(logs.clone()),
        limits_log_rate: true,
        has_metrics,
        data_dir: &config.data_dir,
    })?;
    Ok(telemetry)
}

/// Serves the metrics and the status page, if there is an `address` for them.
fn start_metrics(
    address: Option<SocketAddr>,
    restart: &HotRestart,
    state: &MetricsState,
    site: &StatusSource,
) -> anyhow::Result<Option<MetricsServer>> {
    let Some(address) = address else {
        return Ok(None);
    };

    let pages = status_page::router(site.clone());
    let server = MetricsServer::start(restart.listeners(), address, state.clone(), pages, None)?;
    Ok(Some(server))
}

/// Locks the data directory until the exit. Returns `false` if a drain starts first.
async fn lock_data_dir(
    config: &AgentConfig,
    conditions: &ProcessConditions,
    drain: &CancellationToken,
) -> anyhow::Result<bool> {
    let locking = DataDirLock::acquire(
        &config.data_dir,
        config.reloadable.drain_timeout,
        |detail| conditions.raise(ConditionKind::NoTunnel, detail),
    );
    let Some(lock) = drain.run_until_cancelled(locking).await else {
        return Ok(false);
    };

    lock?.hold_until_exit();
    conditions.raise(ConditionKind::NoTunnel, STARTING);
    Ok(true)
}

/// Cancels `swept` and then `stop` once the agent has to enroll again.
fn stop_when_swept(
    agent: &Agent,
    swept: CancellationToken,
    stop: CancellationToken,
) -> AbortOnDropHandle<()> {
    let until_swept = agent.wait_until_swept();
    AbortOnDropHandle::new(tokio::spawn(async move {
        until_swept.await;
        swept.cancel();
        stop.cancel();
    }))
}

/// Announces that the `running` agent is ready, and drives it to its end. Keeps the ready file at
/// `path` current meanwhile.
async fn announce_and_run(
    mut running: impl Future<Output = ()> + Unpin,
    info: &AgentReadyFile,
    path: Option<&Path>,
    state: watch::Receiver<UplinkStatus>,
) -> anyhow::Result<()> {
    tracing::info!(agent = %info.id, group = %info.group, peer_addr = %info.peer, "agent ready");
    let Some(path) = path else {
        running.await;
        return Ok(());
    };

    let announce = async {
        ready_file::write_when_possible(path, info).await?;
        maintain_ready_file(path, info, state).await;
        anyhow::Ok(())
    };

    tokio::select! {
        () = &mut running => {}
        written = announce => {
            written?;
            running.await;
        }
    }
    Ok(())
}

/// Removes the ready file while the agent cannot serve sessions, and restores it afterward. Returns
/// when the agent stops.
async fn maintain_ready_file(
    path: &Path,
    info: &AgentReadyFile,
    mut state: watch::Receiver<UplinkStatus>,
) {
    loop {
        if state.wait_for(|state| !is_serving(state)).await.is_err() {
            return;
        }

        match timeout(NOT_READY_DELAY, state.wait_for(is_serving)).await {
            // The tunnel came back in time.
            Ok(Ok(_)) => continue,
            Ok(Err(_)) => return,
            Err(_) => {
                let path = path.to_owned();
                log_ready_file_error(offload!(ready_file::remove(&path)).await);
            }
        }

        if state.wait_for(is_serving).await.is_err() {
            return;
        }
        log_ready_file_error(ready_file::write_when_possible(path, info).await);
    }
}

fn is_serving(state: &UplinkStatus) -> bool {
    state.verified > 0 && !state.revoked
}

/// Only logs the error, because the ready file must not stop the agent.
fn log_ready_file_error(result: anyhow::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to update the ready file"
        );
    }
}

/// Returns the OpenTelemetry resource attributes that describe this agent.
fn otlp_attributes(info: &AgentInfo, agent_name: &str) -> [(&'static str, String); 4] {
    [
        ("service.instance.id", info.id.to_string()),
        ("warren.group.name", info.group_name.clone()),
        ("warren.group.id", info.group.to_string()),
        ("warren.agent.name", agent_name.to_owned()),
    ]
}

impl AgentReadyFile {
    fn new(ready: AgentInfo, metrics: Option<SocketAddr>) -> Self {
        let AgentInfo {
            id,
            group,
            group_name,
            peer_address,
        } = ready;
        let id = id.to_string();
        let group_id = group.to_string();
        Self {
            id,
            group: group_name,
            group_id,
            peer: peer_address,
            metrics,
        }
    }
}

/// Spawns a task that applies the log filter after each config reload.
fn reload_log_filter_on_change(
    mut live: watch::Receiver<Arc<ReloadableConfig>>,
    telemetry: Telemetry,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        while live.changed().await.is_ok() {
            let filter = live.borrow_and_update().log_filter.clone();
            match telemetry.set_log_filter(&filter) {
                Ok(()) => tracing::info!(filter, "log filter applied"),
                Err(error) => {
                    tracing::error!(%error, "invalid log filter; keeping the previous one")
                }
            }
        }
    }))
}

fn overrides(args: &AgentArgs) -> ConfigOverrides {
    let overrides = ConfigOverrides {
        require_egress_policy: !args.dump_config,
        ..site_overrides(&args.site)
    };
    overrides.with(&args.log).with(json!({
        "tunnels": args.tunnels,
        "raft_profile": args.raft_profile,
        "drain_timeout": args.drain_timeout,
        "threads": args.threads,
        "kubernetes.pod": args.pod,
    }))
}

/// Builds the agent's config overrides from `site` and the environment, for commands such as
/// `warren doctor` that do not accept all of the agent's flags.
pub fn overrides_from_site_and_env(site: &SiteArgs) -> ConfigOverrides {
    site_overrides(site).with(json!({
        "tunnels": nonempty_env_var("WARREN_TUNNELS"),
        "raft_profile": nonempty_env_var("WARREN_RAFT_PROFILE"),
        "drain_timeout": nonempty_env_var("WARREN_DRAIN_TIMEOUT"),
        "threads": nonempty_env_var("WARREN_THREADS"),
        "log.filter": nonempty_env_var("WARREN_LOG"),
        "log.format": nonempty_env_var("WARREN_LOG_FORMAT"),
        "kubernetes.pod": nonempty_env_var("WARREN_POD"),
    }))
}

fn site_overrides(site: &SiteArgs) -> ConfigOverrides {
    ConfigOverrides {
        keys: site.keys(),
        site_key: site.site_key.clone(),
        proxy: site
            .proxy
            .clone()
            .filter(|url| !url.is_empty())
            .map(|url| ProxyUrl {
                // clap does not say which was used, and `hide_secrets` turns the flag into the
                // variable.
                source: "--proxy or WARREN_PROXY",
                url,
            }),
        environment_proxy: proxy_env::proxy_url().map(|(source, url)| ProxyUrl { source, url }),
        environment_no_proxy: proxy_env::no_proxy(),
        kubernetes_api_server: warren_net::kubernetes::api_server_from_env(),
        ..ConfigOverrides::default()
    }
}
