//! `warren agent`: runs an agent.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::Serialize;
use tokio::{sync::watch, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use warren_agent::{
    Agent, AgentConfig, Journal, Live, Overrides, ProxyUrl, Readiness as AgentReadiness, Ready, Token,
};
use warren_core::trace::OtlpOverrides;
use warren_net::dial::proxy_env;

use super::{AgentArgs, SiteArgs, clear_ready, follow, not_ready_yet, observer, variable};
use crate::{
    limits,
    observe::Readiness,
    otlp::{self, Resource},
    output, ready, runtime,
    signals::Signals,
    status_page::Site,
    telemetry::{Gauges, Telemetry},
};

/// How long an agent may have no tunnel before its ready file is removed.
const GONE_AFTER: Duration = Duration::from_secs(5);
const FILTER_DEFAULT: &str = "info";

/// The contents of the ready file. Scripts depend on these field names.
#[derive(Debug, Serialize)]
struct Facts {
    id: String,
    /// The group's name.
    group: String,
    group_id: String,
    /// The `host:port` at which other agents reach this one.
    peer: String,
    metrics: Option<SocketAddr>,
}

/// Runs an agent until it has drained or is stopped.
pub(crate) fn run(args: &AgentArgs) -> anyhow::Result<()> {
    let config = AgentConfig::load(args.config.as_deref(), overrides(args))?;
    if args.dump_config {
        return output::print(&config.dump());
    }
    runtime::serve(config.threads, serve(args, config))
}

async fn serve(args: &AgentArgs, mut config: AgentConfig) -> anyhow::Result<()> {
    let filter = config.live.log.as_deref().unwrap_or(FILTER_DEFAULT);
    let gauges = config.metrics.map(|_| Gauges::Lasting);
    let journal = Journal::default();
    let telemetry =
        Telemetry::start(filter, config.log_format, gauges, &config.data_dir, Some(journal.clone()))?;
    let signals = Signals::listen()?;
    limits::raise_open_files();
    limits::keep_memory_private();
    if args.stop_with_stdin {
        signals.stop_with_stdin();
    }
    clear_ready(args.ready_file.as_deref())?;
    let (readiness, watched) = watch::channel(not_ready_yet("the agent is starting"));
    let site = Site::default();
    let (metrics, _serving) = observer(config.metrics, &telemetry, watched, Some(site.clone())).await?;
    config.metrics_bound = metrics;

    let (tracer, exporter) = otlp::set_up(&config.otlp)?;
    let (member, stop) = (config.name.clone(), signals.stop.clone());
    let (awaited, awaits) = watch::channel(None);
    let telling = follow(awaits, readiness.clone(), |awaited: &Option<String>| {
        not_ready_yet(awaited.as_deref().unwrap_or("the agent is starting"))
    });
    let agent = tokio::select! {
        built = Agent::build_telling(config, tracer, journal, awaited) => built?,
        // The agent is still waiting for a gateway or for approval, so there is nothing to drain.
        () = signals.drain.cancelled() => return Ok(()),
    };
    drop(telling);
    // This cannot fail, because nothing else sets the cell.
    let _ = site.set(agent.sight());
    let exporting = exporter.map(|exporter| exporter.start(resource(agent.facts(), &member)));
    let _following = follow(agent.readiness(), readiness, |state| Readiness {
        against: state.reasons().into_iter().map(String::from).collect(),
    });
    let _filtering = follow_filter(agent.live(), telemetry);
    let (ready, state) = (agent.ready(), agent.readiness());
    let running = agent.run(signals.drain, signals.stop, signals.reload);
    tokio::pin!(running);
    let facts = tokio::select! {
        () = &mut running => None,
        facts = ready => Some(Facts::of(facts, metrics)),
    };
    if let Some(facts) = facts {
        tracing::info!(agent = %facts.id, group = %facts.group, peer_addr = %facts.peer, "agent ready");
        if let Some(path) = &args.ready_file {
            ready::write(path, &facts)?;
            tokio::select! {
                () = &mut running => {}
                () = keep(path, &facts, state) => running.await,
            }
        } else {
            running.await;
        }
    }
    if let Some(exporting) = exporting {
        exporting.finish(&stop).await;
    }
    Ok(())
}

/// Removes the ready file while the agent cannot serve sessions, and restores it afterward. Returns when the
/// agent stops.
async fn keep(path: &Path, facts: &Facts, mut state: watch::Receiver<AgentReadiness>) {
    let serves = |state: &AgentReadiness| state.tunnels > 0 && !state.revoked;
    // A ready file error must not stop the agent.
    let told = |done: anyhow::Result<()>| {
        if let Err(error) = done {
            tracing::warn!(error = format!("{error:#}"), "failed to update the ready file");
        }
    };
    loop {
        if state.wait_for(|state| !serves(state)).await.is_err() {
            return;
        }
        match timeout(GONE_AFTER, state.wait_for(serves)).await {
            // The tunnel came back in time.
            Ok(Ok(_)) => continue,
            Ok(Err(_)) => return,
            Err(_) => told(ready::clear(path)),
        }
        if state.wait_for(serves).await.is_err() {
            return;
        }
        told(ready::write(path, facts));
    }
}

/// Returns the OpenTelemetry resource that describes this agent.
fn resource(facts: &Ready, member: &str) -> Resource {
    Resource::new("warren-agent", &facts.id.to_string())
        .with("warren.group.name", &facts.group_name)
        .with("warren.group.id", &facts.group.to_string())
        .with("warren.agent.name", member)
}

impl Facts {
    fn of(ready: Ready, metrics: Option<SocketAddr>) -> Self {
        let Ready { id, group, group_name, peer } = ready;
        Self { id: id.to_string(), group: group_name, group_id: group.to_string(), peer, metrics }
    }
}

/// Spawns a task that applies the log filter after each config reload.
fn follow_filter(mut live: watch::Receiver<Arc<Live>>, telemetry: Telemetry) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        while live.changed().await.is_ok() {
            let filter = live.borrow_and_update().log.clone();
            let filter = filter.as_deref().unwrap_or(FILTER_DEFAULT);
            match telemetry.set_filter(filter) {
                Ok(()) => tracing::info!(filter, "log filter applied"),
                Err(error) => tracing::error!(%error, "invalid log filter; keeping the previous one"),
            }
        }
    }))
}

fn overrides(args: &AgentArgs) -> Overrides {
    Overrides {
        tunnels: args.tunnels.clone(),
        raft_profile: args.raft_profile.clone(),
        drain_timeout: args.drain_timeout.clone(),
        threads: args.threads.clone(),
        log: args.log.filter.clone(),
        log_format: args.log.format.clone(),
        otlp: args.otlp.overrides(),
        pod: args.pod.clone(),
        ..site_overrides(&args.site)
    }
}

/// Returns the agent's overrides for commands such as `doctor`, which have only the site flags.
pub(crate) fn overrides_beside(site: &SiteArgs) -> Overrides {
    Overrides {
        tunnels: variable("WARREN_TUNNELS"),
        raft_profile: variable("WARREN_RAFT_PROFILE"),
        drain_timeout: variable("WARREN_DRAIN_TIMEOUT"),
        threads: variable("WARREN_THREADS"),
        log: variable("WARREN_LOG"),
        log_format: variable("WARREN_LOG_FORMAT"),
        otlp: OtlpOverrides {
            endpoint: variable("WARREN_OTLP_ENDPOINT"),
            sample_ratio: variable("WARREN_OTLP_SAMPLE_RATIO"),
            ca: variable("WARREN_OTLP_CA").map(PathBuf::from),
            headers: Vec::new(),
            environment_headers: variable("WARREN_OTLP_HEADERS"),
        },
        pod: variable("WARREN_POD"),
        ..site_overrides(site)
    }
}

fn site_overrides(site: &SiteArgs) -> Overrides {
    Overrides {
        data_dir: site.data_dir.clone(),
        gateways: site.gateways.iter().filter(|url| !url.trim().is_empty()).cloned().collect(),
        ca: site.ca.clone(),
        site_key: site.site_key.clone(),
        token: site.token.clone().map(Token::from),
        name: site.name.clone(),
        peer_listen: site.peer_listen.clone(),
        peer_advertise: site.peer_advertise.clone(),
        metrics: site.metrics.clone(),
        proxy: site.proxy.clone().filter(|url| !url.is_empty()).map(|url| ProxyUrl {
            // clap does not say which was used, and `hide_secrets` turns the flag into the variable.
            from: "--proxy or WARREN_PROXY",
            url,
        }),
        environment_proxy: proxy_env::proxy_url().map(|(from, url)| ProxyUrl { from, url }),
        environment_no_proxy: proxy_env::no_proxy(),
        app_host: site.app_host.clone(),
        app_port: site.app_port.clone(),
        kubernetes_host: variable("KUBERNETES_SERVICE_HOST"),
        kubernetes_port: variable("KUBERNETES_SERVICE_PORT"),
        ..Overrides::default()
    }
}
