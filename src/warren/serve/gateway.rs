//! `warren gateway`: runs a gateway, or one of its maintenance operations.

use std::{net::SocketAddr, path::PathBuf};

use serde::Serialize;
use tokio::sync::watch;
use warren_gateway::{
    Gateway, GatewayConfig, Ready,
    config::{Overrides, StoreLocation},
};

use super::{GatewayArgs, GatewaySettings, absolute, clear_ready, follow, not_ready_yet, observer};
use crate::{
    exit::Failure,
    limits,
    observe::Readiness,
    otlp::{self, Resource},
    output::{self, Format},
    ready, runtime,
    signals::Signals,
    telemetry::{Gauges, Telemetry},
};

mod carry;
mod keys;

/// The contents of the ready file. Scripts depend on these field names.
#[derive(Debug, Serialize)]
struct Facts {
    id: String,
    listen: SocketAddr,
    metrics: Option<SocketAddr>,
    url: String,
    ca: PathBuf,
    token: PathBuf,
}

/// Runs a gateway until it has drained or is stopped.
pub(crate) fn run(args: &GatewayArgs, format: Format) -> anyhow::Result<()> {
    let overrides = Overrides { ready_file: args.ready_file.clone(), ..overrides(&args.settings)? };
    let config = GatewayConfig::load(args.config.as_deref(), &overrides)?;
    if args.dump_config {
        return output::print(&config.dump());
    }
    runtime::serve(config.threads, serve(args, config, format))
}

async fn serve(args: &GatewayArgs, config: GatewayConfig, format: Format) -> anyhow::Result<()> {
    if args.new_admin_token {
        let path = warren_gateway::setup::new_admin_token(&config).await?;
        output::talk("Created a new token for user `admin`. The previous token is no longer valid.");
        return output::print(&format!("{}\n", absolute(path).display()));
    }
    if let Some(file) = &args.export {
        return carry::export(&config.store, file, format).await;
    }
    if let Some(file) = &args.import {
        return carry::import(&config.store, file, format).await;
    }
    if keys::change(&args.keys, &config, format).await? {
        return Ok(());
    }
    let gauges = config.metrics.map(|_| Gauges::Renewed);
    let telemetry = Telemetry::start(&config.log.filter, config.log.format, gauges, &config.data_dir, None)?;
    let signals = Signals::listen()?;
    limits::raise_open_files();
    limits::keep_memory_private();
    if args.stop_with_stdin {
        signals.stop_with_stdin();
    }
    let ready_file = config.ready_file.clone();
    clear_ready(ready_file.as_deref())?;
    let (readiness, watched) = watch::channel(not_ready_yet("the gateway is starting"));
    let (metrics, _serving) = observer(config.metrics, &telemetry, watched, None).await?;

    let (tracer, exporter) = otlp::set_up(&config.otlp)?;
    let stop = signals.stop.clone();
    let gateway = tokio::select! {
        built = Gateway::build(config, tracer) => built?,
        () = signals.drain.cancelled() => return Ok(()),
    };
    let facts = Facts::of(&gateway, metrics);
    let exporting = exporter.map(|exporter| exporter.start(Resource::new("warren-gateway", &facts.id)));
    let (mut serves, state) = (gateway.readiness(), gateway.readiness());
    let _following = follow(state, readiness, |serves| match serves {
        true => Readiness::default(),
        false => not_ready_yet("the gateway is not accepting connections"),
    });
    let running = gateway.run(signals.drain, signals.stop);
    tokio::pin!(running);
    let serves = tokio::select! {
        _ = &mut running => false,
        _ = serves.wait_for(|serves| *serves) => true,
    };
    if serves {
        if let Some(path) = &ready_file {
            ready::write(path, &facts)?;
        }
        running.await;
    }
    if let Some(exporting) = exporting {
        exporting.finish(&stop).await;
    }
    Ok(())
}

impl Facts {
    fn of(gateway: &Gateway, metrics: Option<SocketAddr>) -> Self {
        let Ready { id, listen, url, ca, token } = gateway.ready().clone();
        let (id, url) = (id.to_string(), url.to_string());
        Self { id, listen, metrics, url, ca: absolute(ca), token: absolute(token) }
    }
}

/// Reads a secret from an environment variable, treating an empty value as unset.
fn secret(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|text| !text.is_empty())
}

/// Fails if `--store` has a password. `WARREN_STORE` may have one, but clap does not distinguish the two.
fn no_password_in_flags(args: &GatewaySettings) -> Result<(), Failure> {
    let Some(text) = args.store.as_deref().filter(|text| secret("WARREN_STORE").as_deref() != Some(text))
    else {
        return Ok(());
    };
    match text.parse() {
        Ok(StoreLocation::Postgres(url)) if url.has_password() => Err(Failure::usage(
            "--store must not contain a password, because other users can see command lines; use \
             --store-password-file, WARREN_STORE_PASSWORD or WARREN_STORE instead",
        )),
        _ => Ok(()),
    }
}

/// Returns the settings from flags and environment variables.
pub(crate) fn overrides(args: &GatewaySettings) -> Result<Overrides, Failure> {
    no_password_in_flags(args)?;
    Ok(Overrides {
        data_dir: args.data_dir.clone(),
        listen: args.listen.clone(),
        public_url: args.public_url.clone(),
        aliases: args.aliases.clone(),
        domain: args.domain.clone(),
        caller_cert: args.caller_cert.clone(),
        caller_key: args.caller_key.clone(),
        internal_url: args.internal_url.clone(),
        metrics: args.metrics.clone(),
        ready_file: None,
        store: args.store.clone(),
        store_password_file: args.store_password_file.clone(),
        store_password: secret("WARREN_STORE_PASSWORD"),
        ingress_host: args.ingress_host.clone(),
        ingress_ports: args.ingress_ports.clone(),
        operator_key_file: args.operator_key_file.clone(),
        // The key has no flag, because other users can read command lines.
        operator_key: secret("WARREN_OPERATOR_KEY"),
        drain_timeout: args.drain_timeout.clone(),
        threads: args.threads.clone(),
        log_filter: args.log.filter.clone(),
        log_format: args.log.format.clone(),
        otlp: args.otlp.overrides(),
    })
}
