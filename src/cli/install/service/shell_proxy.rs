//! Offers the proxy of the admin's shell to the service, which does not inherit it.

use std::io::{self, IsTerminal};

use serde_json::Value;
use warren_agent_config::GatewayUrl;
use warren_agent_doctor::is_gateway_reachable;
use warren_net::dial::{Direct, Proxy, ViaProxy, proxy_env};
use warren_terminal::{
    exit::CliError,
    output::{confirm, print_stderr},
};

use super::settings::parse_mapping;
use crate::installed_unit::unit_environment;

/// Returns the URL of the shell's proxy if only that leads to the gateway, and the user accepts it.
/// `settings` is the config file that `unit` would get. Fails if no user can answer.
pub(super) async fn offer(settings: &str, unit: &str) -> anyhow::Result<Option<String>> {
    let settings = Value::Object(parse_mapping("config", settings)?);
    if !settings["proxy"].is_null() {
        return Ok(None);
    }

    let first = settings["gateways"][0]
        .as_str()
        .or(settings["gateways"].as_str());
    let Some(Ok(gateway)) = first.map(str::parse::<GatewayUrl>) else {
        return Ok(None);
    };
    let Some((variable, url)) = proxy_env::proxy_url_for(gateway.host(), gateway.port()) else {
        return Ok(None);
    };
    let Ok(proxy) = Proxy::parse(&url, None) else {
        return Ok(None);
    };
    if has_own_proxy_variable(unit).await {
        return Ok(None);
    }

    print_stderr(format_args!(
        "Checking whether the agent needs the proxy in {variable}"
    ));
    if is_gateway_reachable(&gateway, &Direct).await {
        return Ok(None);
    }
    // If neither route works, the gateway may be down, and the service will keep retrying.
    if !is_gateway_reachable(&gateway, &ViaProxy::new(proxy.clone(), Vec::new())).await {
        return Ok(None);
    }

    let finding = format!(
        "this host reaches {gateway} only through the proxy {proxy}, and a service does not inherit {variable}"
    );
    if !io::stdin().is_terminal() {
        let message = format!(
            "{finding}; add --proxy \"${variable}\" to the end of the install command (inside its script, if it is in one), and run it again"
        );
        return Err(CliError::unreachable(message).into());
    }
    let is_accepted = confirm(
        format_args!("note: {finding}\nUse this proxy for the agent? [y/N]"),
        false,
    )?;
    Ok(is_accepted.then_some(url))
}

async fn has_own_proxy_variable(unit: &str) -> bool {
    let variables = unit_environment(unit).await.unwrap_or_default();
    let mut names = variables.keys().map(|name| name.to_ascii_uppercase());
    names.any(|name| matches!(&*name, "HTTPS_PROXY" | "ALL_PROXY" | "WARREN_PROXY"))
}
